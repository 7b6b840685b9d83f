/** `sojourn logs`: what a guest has written to its console. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import type { Command } from "commander";
import { traitsOf } from "../hypervisors/kinds.ts";
import { integer } from "./arguments.ts";
import { type ApiOptions, addCommand, addressOption } from "./command.ts";
import { guestHere } from "./guest-here.ts";
import { guestText } from "./guest-text.ts";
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
    .argument("[domain]", "name or id")
    .option("-f, --follow", "go on printing, until Ctrl-C")
    .option("-n, --tail <lines>", "only the last lines", integer({ min: 0 }))
    .action(async (domain: string | undefined, options: LogsOptions) => {
      if (domain === undefined) throw new UsageError(`which domain? ${DAEMONS_LOG}`);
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
