/** `sojourn logs`: what a guest has written to its console. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { Transform } from "node:stream";
import { StringDecoder } from "node:string_decoder";
import type { Command } from "commander";
import { traitsOf } from "../hypervisors/kinds.ts";
import { printableLines } from "../system/printable.ts";
import { integer } from "./arguments.ts";
import { type ApiOptions, addCommand, addressOption } from "./command.ts";
import { guestHere } from "./guest-here.ts";
import { UsageError } from "./output.ts";

type LogsOptions = ApiOptions & { follow?: boolean; tail?: number };

const DAEMONS_LOG = "the daemon's own log: `journalctl -u sojourn`";

export function addLogs(program: Command): void {
  addressOption(
    addCommand(program, "logs", {
      summary: "print what a guest has written to its console",
      example: "sojourn logs web --follow",
    }),
  )
    .argument("[vm]", "name or id")
    .option("-f, --follow", "go on printing, until Ctrl-C")
    .option("-n, --tail <lines>", "only the last lines", integer({ min: 0 }))
    .action(async (domain: string | undefined, options: LogsOptions) => {
      if (domain === undefined) throw new UsageError(`which VM? ${DAEMONS_LOG}`);
      const { name, hypervisor, log } = await guestHere(options, domain);
      if (log === undefined) {
        const { consoleLog } = traitsOf(hypervisor);
        const how = consoleLog === undefined ? "" : `; ${consoleLog.remedy}`;
        throw new UsageError(`there is no log of ${name}'s console${how}; ${DAEMONS_LOG}`);
      }
      const { tail, follow } = options;
      const args = ["-n", tail === undefined ? "+1" : `${tail}`, ...(follow ? ["-F"] : []), "--", log];
      // A guest must not control the terminal. A pipe or a file gets its bytes unchanged.
      const output = process.stdout.isTTY ? "pipe" : "inherit";
      const child = spawn("tail", args, { stdio: ["inherit", output, "inherit"] });
      child.stdout?.pipe(guestText()).pipe(process.stdout);
      const [code] = (await once(child, "close")) as [number | null];
      process.exitCode = code ?? 0;
    });
}

const ESCAPE = "\x1b";
/** Matches an incomplete line ending or colour sequence at the end of a chunk. The next chunk may complete it. */
const UNFINISHED = new RegExp(`(?:\r|${ESCAPE}(?:\\[[\\d;]{0,32})?)$`);
/** Matches the escape sequences for colour, bold and underline. Removing them does not change the text. */
const COLOURS = new RegExp(`${ESCAPE}\\[[\\d;]*m`, "g");
/** All control characters of ASCII but tabs and newlines. */
const CONTROLS = /(?![\n\t])(?=\p{ASCII})\p{Cc}/gu;

/**
 * Shows on a terminal what a guest has written, without letting the guest control that terminal. Returns a stream that
 * leaves colours out, and writes other control characters as `cat -v` does: the escape character as `^[`.
 */
function guestText(): Transform {
  const decoder = new StringDecoder("utf8");
  let held = "";
  return new Transform({
    decodeStrings: true,
    transform(bytes: Buffer, _encoding, done): void {
      const text = held + decoder.write(bytes);
      held = UNFINISHED.exec(text)?.[0] ?? "";
      done(null, legible(text.slice(0, text.length - held.length)));
    },
    flush(done): void {
      done(null, legible(held + decoder.end()));
    },
  });
}

function legible(text: string): string {
  const shown = text
    .replace(/\r+\n/g, "\n")
    .replace(COLOURS, "")
    .replace(CONTROLS, (control) => `^${String.fromCharCode(control.charCodeAt(0) ^ 0x40)}`);
  return printableLines(shown);
}
