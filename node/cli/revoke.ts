/** `sojourn revoke`: excludes a host from the cluster for ever. */

import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import { quietly } from "../../protocol/errors.ts";
import type { AdmittedRow, Api, DomainRow, MemberRow } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { namedHost } from "../contract/named-host.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFittingTable } from "./fitting-table.ts";
import { formatCount } from "./format.ts";
import { replicatedTo } from "./kept-replicas.ts";
import { formatNewReplica, listWithSchedules, type NewReplica, placeAnew } from "./new-replicas.ts";
import { signRevocation } from "./operator-key.ts";
import { printable, UsageError } from "./output.ts";
import { isTerminal, isYes } from "./question.ts";

type RevokeOptions = ApiOptions & {
  reason?: string;
  withAdmitted?: boolean;
  only?: boolean;
  yes?: boolean;
  force?: boolean;
  operatorKey?: string;
};

export function addRevoke(program: Command): void {
  addApiCommand(program, "revoke", {
    summary: "exclude a host from the cluster for ever; it can join again only with a new key",
    example: 'sojourn revoke beta --reason "stolen"',
  })
    .argument("<host>", "name or id")
    .option("--reason <text>", "the reason, which `sojourn members` shows later")
    .option("--with-admitted", "also exclude the hosts that it had admitted; they can be invited again")
    .option("--only", "exclude no other host; without a terminal this is the default")
    .option("--yes", "ask no question")
    .option(
      "--force",
      "revoke it even if it has VMs: they run on there, and hosts with a replica can adopt them",
    )
    .option("--operator-key <file>", "the operator's key, if the cluster follows one")
    .action((host: string, options: RevokeOptions) =>
      withClient(options, (client) => revoke(client, host, options)),
    );
}

async function revoke(client: ControlClient, host: string, options: RevokeOptions): Promise<void> {
  const { reason, force, operatorKey } = options;
  if (options.withAdmitted && options.only)
    throw new UsageError("use either --with-admitted or --only, not both");
  // The output names each VM's hosts itself.
  client.onForwarded = undefined;
  // Ignore the errors: nothing must keep a stolen host from being revoked.
  const [members, vms] = await Promise.all([
    client.call("members", {}).catch(() => []),
    listWithSchedules(client).catch(() => []),
  ]);
  if (!options.json) announceReplicas(host, members, vms);
  const withAdmitted = await choose(client, host, options);
  const done = await client.call("revoke", {
    host,
    ...(reason === undefined ? {} : { reason }),
    ...(withAdmitted === undefined ? {} : { withAdmitted }),
    ...(force === undefined ? {} : { force }),
    ...(operatorKey === undefined ? {} : { signed: await sign(client, { host, operatorKey, withAdmitted }) }),
  });
  const replicas: NewReplica[] = [];
  const gone = members.filter((each) => each.host === done.host || done.excluded?.includes(each.hostName));
  const left = done.wasExcluded ? [] : vms.filter((vm) => gone.every((each) => each.host !== vm.host));
  for (const from of gone)
    for (const vm of replicatedTo(from, left)) replicas.push(await placeAnew(client, vm, from.hostName));
  printResult(options, { ...done, ...(replicas.length > 0 && { replicas }) }, () =>
    formatRevoked(done, replicas),
  );
}

function announceReplicas(query: string, members: readonly MemberRow[], vms: readonly DomainRow[]): void {
  const others = members.filter(({ state, self }) => state !== "revoked" && !self);
  // If the text fits no single member, the daemon says why.
  const host = quietly(() => namedHost(others, query));
  if (host === undefined) return;
  const names = replicatedTo(host, vms).map(({ name }) => name);
  if (names.length > 0)
    process.stdout.write(`${printable(`${host.hostName} keeps the replicas of ${names.join(", ")}.`)}\n`);
}

async function sign(
  client: ControlClient,
  revoked: { host: string; operatorKey: string; withAdmitted: boolean | undefined },
): Promise<string[]> {
  const members = (await client.call("members", {})).filter(({ state }) => state !== "revoked");
  // If the text fits no single member, the daemon says why: for example, that the host was revoked already.
  const ids = quietly(() => [namedHost(members, revoked.host).host]) ?? [];
  const admitted = revoked.withAdmitted ? await client.call("admitted", { host: revoked.host }) : [];
  return signRevocation(client, revoked.operatorKey, [...ids, ...admitted.map(({ host }) => host)]);
}

/**
 * Finds out whether to revoke also the hosts that `host` had admitted. On a terminal, it lists them and asks the
 * user: if someone has stolen the host's key, he may have admitted hosts of his own.
 */
async function choose(
  client: ControlClient,
  host: string,
  { withAdmitted, only, yes, json }: RevokeOptions,
): Promise<boolean | undefined> {
  if (only || yes || json || !isTerminal()) return withAdmitted;
  const admitted = await client.call("admitted", { host });
  if (admitted.length === 0) return withAdmitted;
  process.stdout.write(`${printable(host)} had admitted these hosts, directly or indirectly:\n`);
  process.stdout.write(formatAdmitted(admitted));
  const isToLeave = await isYes(`Exclude ${admitted.length === 1 ? "it" : "them"}, too?`);
  if (withAdmitted && !isToLeave) throw new UsageError("nothing was changed; --only keeps these hosts");
  return isToLeave;
}

function formatAdmitted(rows: readonly AdmittedRow[]): string {
  return formatFittingTable(
    [
      { title: "HOST", cell: ({ hostName }) => hostName },
      { title: "ID", cell: ({ host }) => host },
      { title: "ADMITTED BY", cell: ({ byName }) => byName },
      { title: "KNOWN HERE SINCE", rank: 1, cell: ({ heardAt }) => heardAt ?? "-" },
    ],
    rows,
  );
}

function formatRevoked(result: Api["revoke"]["result"], replicas: readonly NewReplica[]): string {
  const { host, hostName, members, domains, excluded = [], wasExcluded, earlier } = result;
  const byHost = [...Map.groupBy(domains, (domain) => domain.hostName ?? hostName)];
  if (wasExcluded) {
    const running = byHost.map(([owner, vms]) => mayStillRun(owner, vms)).join("; ");
    const lines = [
      `${hostName} (${host}) is revoked here, but the cluster had excluded this host, and may never hear of it: run this on a member too.`,
      `${running || `${hostName} may still run its VMs`}. A restore or an adoption here would start a second guest.`,
    ];
    return `${lines.map(printable).join("\n")}\n`;
  }
  const lines = [
    earlier === undefined
      ? `${hostName} (${host}) is revoked; the cluster has ${formatCount(members, "host")}.`
      : `${hostName} (${host}) was revoked already, by ${earlier.byName}: ${earlier.reason}`,
    ...(excluded.length === 0 ? [] : [`Excluded with it: ${excluded.join(", ")}.`]),
    "It still knows the cluster's secret, but no host admits it: `sojourn rotate-secret` makes a new secret.",
    ...replicas.map(formatNewReplica),
    ...byHost.flatMap(([owner, vms]) => [
      `${mayStillRun(owner, vms)}. Unless ${owner} is off, a restore or an adoption starts a second guest.`,
      ...vms.map(({ name, copies }) =>
        copies.length === 0
          ? `${name} was on ${owner}, and no member has a replica: ${toType`sojourn restore ${name} --from FOLDER`} brings it back from a backup.`
          : `${name} was on ${owner}: ${toType`sojourn recover ${name} --adopt --reason TEXT`} runs it on ${copies.join(" or ")}.`,
      ),
    ]),
  ];
  return `${lines.map(printable).join("\n")}\n`;
}

function mayStillRun(hostName: string, vms: readonly { name: string }[]): string {
  return `${hostName} may still run ${vms.map(({ name }) => name).join(", ")}`;
}
