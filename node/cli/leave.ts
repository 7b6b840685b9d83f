/**
 * `sojourn leave`: tells the cluster that this host leaves, so that the other hosts do not take its silence for a
 * failure.
 */

import type { Command } from "commander";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatCount } from "./format.ts";
import { printable } from "./output.ts";

export function addLeave(program: Command): void {
  addApiCommand(program, "leave", {
    summary:
      "tell the cluster that this host leaves, and stop its daemon; it stays a member, and `sojourn up` brings it back",
    example: "sojourn leave",
  }).action((options: ApiOptions) =>
    withClient(options, async (client) => {
      printResult(options, await client.call("leave", {}), ({ hostName, domains, notes = [] }) => {
        const left = `${hostName} has left; \`sojourn up\`, or \`systemctl start sojourn\`, brings it back\n`;
        const networks = notes.map((note) => `${printable(note)}\n`).join("");
        if (domains === 0) return `${left}${networks}`;
        return `${left}${formatCount(domains, "VM")} stays here; the cluster cannot reach it until then\n${networks}`;
      });
    }),
  );
}
