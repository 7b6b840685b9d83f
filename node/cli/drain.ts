/**
 * `sojourn drain`: empties this host before its shutdown, or another host that allows this one to command it.
 * `contract/drain.ts` does the work.
 */

import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { MigrationSummary } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { type DrainedVm, type DrainPlan, HostDrain, setMaintenance } from "../contract/drain.ts";
import { namedHost } from "../contract/named-host.ts";
import { dependingOn } from "../contract/network-dependence.ts";
import { NodeError } from "../errors/errors.ts";
import { type BusyCliOptions, busyParamsOf, withBusyOptions } from "./busy-options.ts";
import { type ApiOptions, addApiCommand, withClient } from "./command.ts";
import { formatMoves, plannedMoves } from "./drain-plan.ts";
import {
  attempt,
  type DrainedHost,
  drainedHost,
  isUnitStopping,
  printNoted,
  printRows,
} from "./drained-host.ts";
import { tellingWhatGoesOn } from "./interrupted.ts";
import { replicatedTo } from "./kept-replicas.ts";
import { UsageError } from "./output.ts";
import { printNotice } from "./selection.ts";

export type DrainOptions = ApiOptions &
  BusyCliOptions & {
    to?: string;
    nearest?: boolean;
    all?: boolean;
    dryRun?: boolean;
    measure?: boolean;
    allOrNone?: boolean;
  };

/**
 * Maximum number of concurrent migration requests. These and the shutdown requests together stay below the daemon's
 * limit per connection.
 */
const MOVES_AT_ONCE = 40;
const LINK_NAMED_MS = 10_000;

export function addDrain(program: Command): void {
  const command = addApiCommand(program, "drain", {
    summary: "shut down all VMs of a host, or move them away; `undrain` starts them again",
    example: "sojourn drain --to beta",
  })
    .argument("[host]", "name or id (default: this host)")
    .option("--to <host>", "move them to this host; a VM that cannot move is shut down")
    .option("--nearest", "move each to the host that lacks least of it; one that cannot move is shut down")
    .option(
      "--all",
      "also move the VMs that are off, which stay off, and those that are shut down because they cannot move",
    )
    .option(
      "--dry-run",
      "only print where each VM would go, and at what cost; exit code 1 if one cannot move",
    )
    .option("--measure", "with --dry-run: first measure the links, for 2 s each")
    .option("--all-or-none", "change nothing unless every VM can move, and shut none down");
  withBusyOptions(command).action((host: string | undefined, options: DrainOptions) =>
    withClient(options, async (client) => drain(await planned(client, host, options))),
  );
}

type Plan = {
  client: ControlClient;
  from: DrainedHost;
  to?: DrainPlan["to"];
  options: DrainOptions;
};

/**
 * Finds the hosts that the user has named, and changes nothing. Throws HOST_UNKNOWN, HOST_AMBIGUOUS, and UsageError if
 * the words contradict each other.
 */
export async function planned(
  client: ControlClient,
  host: string | undefined,
  options: DrainOptions,
): Promise<Plan> {
  const { to: query, nearest, all } = options;
  if (nearest && query !== undefined) throw new UsageError("use either --nearest or --to, not both");
  if (all && !nearest && query === undefined)
    throw new UsageError("--all moves every VM: say where, with --to or --nearest");
  if (options.allOrNone && !nearest && query === undefined)
    throw new UsageError("--all-or-none moves the VMs: say where, with --to or --nearest");
  if (options.measure && !options.dryRun) throw new UsageError("--measure needs --dry-run");
  if (options.dryRun && isUnitStopping()) throw new UsageError("--dry-run would let the VMs lose power");
  const from = await drainedHost(client, host);
  if (query === undefined) return { client, from, options };
  // If the daemon cannot list the hosts, `migrate` itself will find a wrong name.
  const hosts = await client.call("hosts", {}).catch(() => []);
  if (hosts.length === 0) return { client, from, options, to: { query, hostName: query } };
  const { host: id, hostName } = namedHost(hosts, query);
  if (id === from.host)
    throw new UsageError(`${hostName} is the host to be emptied: name another one with --to`);
  return { client, from, options, to: { query, hostName } };
}

/** Throws HOST_DEAD if the VMs are to move, and every host that they could move to is known to be down. */
async function refuseLostDestination({ call, from, to, nearest }: DrainPlan): Promise<void> {
  if (to === undefined && !nearest) return;
  const members = (await call("members", {}).catch(() => [])).filter(({ state }) => state !== "revoked");
  if (members.length === 0) return;
  const destinations =
    to === undefined ? members.filter(({ host }) => host !== from.host) : [namedHost(members, to.query)];
  const [first] = destinations;
  if (first === undefined || destinations.some(({ state }) => state !== "dead" && state !== "left")) return;
  const { hostName, state, stateSeconds = 0 } = first;
  throw new NodeError("HOST_DEAD", { host: hostName, status: state, seconds: Math.round(stateSeconds) });
}

async function drain({ client, from, to, options }: Plan): Promise<void> {
  // The whole output is about the emptied host.
  client.onForwarded = undefined;
  const isHostStopping = isUnitStopping();
  // Ignore the error: the VMs must be shut down all the same.
  if (isHostStopping && from.self) await client.call("host-stopping", {}).catch(() => undefined);
  const plan: DrainPlan = {
    call: (method, params, how) => client.call(method, params, how),
    from,
    to,
    nearest: options.nearest === true,
    all: options.all === true && !(isHostStopping && (await isInTurn(client))),
    busy: busyParamsOf(options),
    // A VM that runs on while its host shuts down would lose power.
    stopsUnmovable: isHostStopping || !options.allOrNone,
    includesSuspended: true,
    isHostStopping,
    movesAtOnce: MOVES_AT_ONCE,
  };
  if (options.dryRun || !plan.stopsUnmovable) {
    const moves = await plannedMoves(plan, { own: from.own, measure: options.measure === true });
    const isStuck = moves.domains.some(({ obstacle }) => obstacle !== undefined);
    if (isStuck) process.exitCode = 1;
    if (options.dryRun || isStuck) {
      const text = moves.domains.length === 0 ? from.none : formatMoves(moves, plan);
      return printNoted(options, { ...moves, notes: await networkNotes(plan) }, text);
    }
    plan.planned = moves;
  }
  if (!isHostStopping) plan.onProgress = namingLostLinks(() => work.vms);
  const work: HostDrain = new HostDrain(plan, from.listed);
  if (!isHostStopping && work.vms.length > 0) await refuseLostDestination(plan);
  // Go on after a failure: a host with a full disk must still be emptied.
  const failure = await attempt(() => setMaintenance(plan.call, from, true));
  const unmarked = failure
    ? [`${from.hostName} is not in maintenance, and may get VMs again: ${failure.message}`]
    : [];
  const inTurn = !isHostStopping && from.self && (await isInTurn(client));
  const undone = inTurn
    ? [`a rolling maintenance is at ${from.hostName}: it ends this drain, and fetches the VMs`]
    : [];
  await tellingWhatGoesOn(
    () =>
      "the daemon goes on with the VMs that it was asked to move or to shut down, and the others stay as they are: " +
      "`sojourn list` shows them all, and the same `sojourn drain` continues with the rest",
    () => work.run(),
  );
  printRows(options, work.vms, {
    none: from.none,
    notes: [...unmarked, ...undone, ...(await replicaNotes(plan)), ...(await networkNotes(plan))],
  });
}

/** Names the replicas that stay on a host which has given all its VMs away. */
async function replicaNotes({ call, from, all, isHostStopping }: DrainPlan): Promise<string[]> {
  if (!all || isHostStopping) return [];
  const names = replicatedTo(from, await call("list", {}).catch(() => [])).map(({ name }) => name);
  if (names.length === 0) return [];
  const revoke = toType`sojourn revoke ${from.hostName}`;
  return [
    `${from.hostName} still keeps the replicas of ${names.join(", ")}. To retire it, type ${revoke}, which gives them new places`,
  ];
}

/** A migration that the operator has asked for waits for its link without a limit. This says so once for each. */
export function namingLostLinks(
  vms: () => readonly DrainedVm[],
  { nowMs = (): number => performance.now(), print = printNotice } = {},
): (progress: MigrationSummary) => void {
  const downSinceMs = new Map<string, number>();
  return ({ migration, connected, phase, toName }) => {
    if (connected || phase === "waiting") return void downSinceMs.delete(migration);
    const sinceMs = downSinceMs.get(migration) ?? nowMs();
    const name = vms().find((vm) => vm.migration === migration)?.name;
    const isDue = name !== undefined && nowMs() - sinceMs >= LINK_NAMED_MS;
    downSinceMs.set(migration, isDue ? Number.POSITIVE_INFINITY : sinceMs);
    if (isDue)
      print({
        says: `${name} waits for its link to ${toName}`,
        remedy: `restore the link, or type ${toType`sojourn cancel ${name}`}`,
      });
  };
}

/** Whether `sojourn maintain` reboots this host. It will be back soon, so the VMs that are off need not move. */
async function isInTurn(client: ControlClient): Promise<boolean> {
  const members = await client.call("members", {}).catch(() => []);
  return members.some(({ self, maintenance }) => self && maintenance?.run !== undefined);
}

/** Names the networks that suffer when the host goes down. */
async function networkNotes({ call, from }: DrainPlan): Promise<string[]> {
  const networks = await call("networks", {}).catch(() => []);
  return dependingOn(networks, from.host).map(({ says, remedy }) => (remedy ? `${says}; ${remedy}` : says));
}
