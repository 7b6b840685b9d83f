/** `sojourn logs`: what a guest has written to its console. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { Transform } from "node:stream";
import { StringDecoder } from "node:string_decoder";
import type { Command } from "commander";
import type { ControlClient } from "../contract/client.ts";
import { DAEMONS_LOG, logArguments } from "../hypervisors/guest-console.ts";
import { printableLines } from "../system/printable.ts";
import { integer } from "./arguments.ts";
import { type ApiOptions, addCommand, addressOption, withClient } from "./command.ts";
import { openFarStream } from "./far-stream.ts";
import { UsageError } from "./output.ts";

type LogsOptions = ApiOptions & { follow?: boolean; tail?: number };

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
      await withClient(options, (client) => printLog(client, domain, options));
    });
}

async function printLog(client: ControlClient, domain: string, { tail, follow }: LogsOptions): Promise<void> {
  const part = { ...(tail !== undefined && { tail }), ...(follow && { follow }) };
  const { hostName, dataDir } = await client.call("info", {});
  const shown = await client.call("show", { domain });
  // A guest must not control the terminal. A pipe or a file gets its bytes unchanged.
  const { isTTY } = process.stdout;
  if (shown.hostName !== hostName) {
    const { stream, ended } = await openFarStream(client, "logs", { domain: shown.id, ...part });
    const output = isTTY ? stream.pipe(guestText()) : stream;
    output.pipe(process.stdout);
    // The reader of a pipe may end first, as `head` does.
    await Promise.race([Promise.all([ended, once(stream, "close")]), once(process.stdout, "error")]);
    return;
  }
  const args = await logArguments(shown, { dataDir, ...part });
  const child = spawn("tail", args, { stdio: ["inherit", isTTY ? "pipe" : "inherit", "inherit"] });
  child.stdout?.pipe(guestText()).pipe(process.stdout);
  const [code] = (await once(child, "close")) as [number | null];
  process.exitCode = code ?? 0;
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
