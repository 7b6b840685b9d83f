/** `sojourn watch`: prints each change that this host learns of, one per line, until it is interrupted. */

import type { Command } from "commander";
import type { WatchEvent } from "../contract/api.ts";
import { escapedJson } from "../system/escaped-json.ts";
import { type ApiOptions, addApiCommand, withClient } from "./command.ts";
import { formatRough } from "./format.ts";
import { printable } from "./output.ts";

export function addWatch(program: Command): void {
  addApiCommand(program, "watch", {
    summary: "print each change in the cluster when this host learns of it, until Ctrl-C",
    example: "sojourn watch",
  }).action((options: ApiOptions) =>
    withClient(options, async (client) => {
      const onEvent = (event: WatchEvent): void => {
        process.stdout.write(options.json ? `${escapedJson(event)}\n` : formatEvent(event));
      };
      // End the command when the program that reads its output has gone. Otherwise this command would run for ever.
      process.stdout.once("error", () => process.exit());
      const { hostName } = await client.call("info", {});
      if (!options.json) process.stdout.write(`as ${printable(hostName)} hears of it:\n`);
      await client.call("watch", {}, { onEvent });
    }),
  );
}

function formatEvent(event: WatchEvent): string {
  return `${event.at.slice(11, 23)}  ${printable(textOf(event))}\n`;
}

function textOf(event: WatchEvent): string {
  if (event.kind === "member") return memberText(event);
  return event.kind === "domain" ? domainText(event) : migrationText(event);
}

function migrationText(event: Extract<WatchEvent, { kind: "migration" }>): string {
  const { name, fromName, toName, state, phase, leftSeconds } = event;
  const left = leftSeconds === undefined ? "" : `, ${formatRough(leftSeconds * 1000)} left`;
  return `migration of ${name} from ${fromName} to ${toName}: ${phase ?? state}${left}`;
}

function memberText({ hostName, from, to }: Extract<WatchEvent, { kind: "member" }>): string {
  if (to === undefined) return `host ${hostName} was forgotten`;
  return `host ${hostName} is ${to}${from === undefined ? ", and new" : ` (was ${from})`}`;
}

function domainText(event: Extract<WatchEvent, { kind: "domain" }>): string {
  const { domain, name, hostName, generation, state, conflict } = event;
  if (name === undefined) return `VM ${domain} is gone`;
  const claims = conflict === undefined ? "" : `; CONFLICT: ${conflict.join(" and ")} claim it, too`;
  return `VM ${name} is ${state} on ${hostName}, generation ${generation}${claims}`;
}
