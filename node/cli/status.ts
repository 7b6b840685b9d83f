/**
 * `sojourn status`: says whether all is fine, and lists what needs attention. The exit code is 1 if something is
 * urgent.
 */

import type { Command } from "commander";
import type { Status } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { quotaWords } from "../contract/network-words.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatLastBackups } from "./last-backup.ts";
import { printable, UsageError } from "./output.ts";

type DomainStatus = Pick<Status, "isFine" | "sentence" | "wants" | "backups" | "relays">;
type StatusOptions = ApiOptions & { mute?: string; unmute?: string; acknowledge?: string };

export function addStatus(program: Command): void {
  addApiCommand(program, "status", {
    summary: "say whether all is fine, and what needs attention; exit code 1 if that is urgent",
    example: "sojourn status || mail -s 'look at the cluster' me",
  })
    .argument("[vm]", "name or id: say it of this VM alone")
    .option("--acknowledge <vm>", "end the notice of this VM's failover or failed migration")
    .option(
      "--mute <vm>",
      "do not remind again that this VM has no replica on a second host, or is not registered",
    )
    .option("--unmute <vm>", "remind of it again")
    .action((only: string | undefined, options: StatusOptions) => {
      const { mute, unmute, acknowledge } = options;
      if (mute !== undefined && unmute !== undefined)
        throw new UsageError("--mute and --unmute exclude each other");
      if (acknowledge !== undefined && (mute ?? unmute) !== undefined)
        throw new UsageError("--acknowledge excludes --mute and --unmute");
      const domain = mute ?? unmute ?? acknowledge;
      if (domain !== undefined && only !== undefined)
        throw new UsageError(`two VMs were given, ${only} and ${domain}: name one VM`);
      if (acknowledge !== undefined) return endNotices(options, acknowledge);
      if (domain !== undefined) return remind(options, { domain, back: unmute !== undefined });
      return withClient(options, async (client) => {
        const status = await (only === undefined ? client.call("status", {}) : statusOf(client, only));
        printResult(options, status, formatStatus);
        if (!status.isFine) process.exitCode = 1;
      });
    });
}

async function statusOf(client: ControlClient, domain: string): Promise<DomainStatus> {
  const { name, state, hostName, advice, backup } = await client.call("show", { domain });
  const wants = (await client.call("status", {})).wants.filter(
    (problem) => problem.domain === name || problem.domains?.includes(name) === true,
  );
  const sentence = `${name} is ${state} on ${hostName}: ${advice}`;
  return {
    isFine: !wants.some(({ isUrgent }) => isUrgent),
    sentence,
    wants,
    ...(backup && { backups: [backup] }),
  };
}

async function remind(options: ApiOptions, request: { domain: string; back: boolean }): Promise<void> {
  await withClient(options, async (client) => {
    printResult(options, await client.call("put-away", request), ({ name, isPutAway }) =>
      isPutAway
        ? `${printable(name)} needs no replica: this host does not remind of it again\n`
        : `this host reminds again while ${printable(name)} has no replica\n`,
    );
  });
}

async function endNotices(options: ApiOptions, domain: string): Promise<void> {
  await withClient(options, async (client) => {
    printResult(options, await client.call("acknowledge", { domain }), ({ name, acknowledged }) =>
      acknowledged.length === 0
        ? `this host reports no failover and no failed migration of ${printable(name)}\n`
        : acknowledged.map((says) => `acknowledged: ${printable(says)}\n`).join(""),
    );
  });
}

export function formatStatus({ sentence, wants, backups, relays = [] }: DomainStatus): string {
  const lines = wants.flatMap(({ isUrgent, says, remedy }) => [
    `${isUrgent ? "!" : "-"} ${printable(says)}`,
    ...(remedy === undefined ? [] : [`    ${printable(remedy)}`]),
  ]);
  const unwarned = relays.filter(
    ({ hostName }) => !wants.some(({ code, host }) => code === "RELAY_LIMIT" && host === hostName),
  );
  lines.push(...unwarned.map((quota) => printable(quotaWords(quota))));
  return `${[printable(sentence), ...(lines.length === 0 ? [] : ["", ...lines])].join("\n")}\n${formatLastBackups(backups)}`;
}
