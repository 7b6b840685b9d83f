/**
 * `sojourn drain`: empties this host before its shutdown, or another host that allows this one to command it. The
 * running domains are moved away or shut down, and the daemon notes which ones it shut down: `undrain` starts these
 * again. With `--all`, no domain stays on the host. If no destination is named, a domain that restarts by itself moves
 * to the host that would take it over: once it is shut down, no other host restarts it.
 */

import { setTimeout as pause } from "node:timers/promises";
import type { Command } from "commander";
import { Lanes } from "../../storage/turns.ts";
import type { DomainRow } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { namedHost } from "../contract/named-host.ts";
import { HOSTS_ASKED_MAX, isOfOneHost, nearestFirst } from "../contract/nearest-host.ts";
import type { ApiError } from "../errors/control-errors.ts";
import { NodeError } from "../errors/errors.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";
import { type ApiOptions, addApiCommand, withClient } from "./command.ts";
import {
  attempt,
  type DrainedHost,
  drainedHost,
  isUnitStopping,
  printRows,
  type Row,
} from "./drained-host.ts";
import { tellingWhatGoesOn } from "./interrupted.ts";
import { planNearest } from "./nearest-plan.ts";
import { UsageError } from "./output.ts";

export type DrainOptions = ApiOptions & { to?: string; nearest?: boolean; all?: boolean };

const POLL_MS = 500;
/**
 * Maximum number of migrations that are requested at a time. Together with ENDED_AT_ONCE it is less than the daemon
 * allows on one connection.
 */
const MOVED_AT_ONCE = 40;
/**
 * Maximum number of domains that are shut down at a time. One after the other, they would take longer than systemd lets a
 * shutdown of the host last. All at once, they would write to the host's disks at the same moment.
 */
const ENDED_AT_ONCE = 16;
/** `drain` stops waiting for a migration that an earlier command began if its link has been down for this long. */
const LINK_DOWN_MS_MAX = 60_000;
/** With these errors the daemon says that the domain is on another host by now. */
const HAS_LEFT = new Set(["DOMAIN_ELSEWHERE", "NOT_OWNER", "GENERATION_PASSED", "MIGRATION_TO_SELF"]);
/** With these errors the daemon says that the user has named no host that it knows. */
const NO_SUCH_HOST = new Set(["HOST_UNKNOWN", "HOST_AMBIGUOUS"]);
/**
 * Exit codes of a failed migration. 3: the domain has arrived, but still needs its old host. 4: its host is not known yet.
 */
const [EXIT_UNFINISHED, EXIT_UNDECIDED] = [3, 4];

export function addDrain(program: Command): void {
  addApiCommand(program, "drain", {
    summary: "shut down all domains of a host, or move them away; `undrain` starts them again",
    example: "sojourn drain --to beta",
  })
    .argument("[host]", "name or id (default: this host)")
    .option("--to <host>", "move them to this host; a domain that cannot move is shut down")
    .option("--nearest", "move each to the host that lacks least of it; one that cannot move is shut down")
    .option(
      "--all",
      "also move the domains that are off, which stay off, and those that are shut down because they cannot move",
    )
    .action((host: string | undefined, options: DrainOptions) =>
      withClient(options, async (client) => drain(await planned(client, host, options))),
    );
}

type Plan = {
  client: ControlClient;
  from: DrainedHost;
  /** The host to which the domains go: as the user named it, and its name. */
  to?: { query: string; hostName: string };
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
  if (nearest && (query !== undefined || host !== undefined))
    throw new UsageError("--nearest empties this host, and excludes --to");
  if (all && !nearest && query === undefined)
    throw new UsageError("--all moves every domain: say where, with --to or --nearest");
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

async function drain(plan: Plan): Promise<void> {
  const { own, none, hasQueue } = plan.from;
  const work: Work = {
    ...plan,
    given: new Map(),
    // The daemon puts the migrations into a queue. One of an earlier version has no queue, so ask it for one at a time.
    moves: new Lanes(hasQueue ? MOVED_AT_ONCE : 1),
    ends: new Lanes(ENDED_AT_ONCE),
  };
  const isMeant = (row: DomainRow): boolean =>
    row.state === "running" || row.state === "suspended" || (plan.options.all === true && isOff(row));
  const there = own.filter(isMeant);
  const rows = await tellingWhatGoesOn(
    () =>
      "the daemon goes on with the domains that it was asked to move or to shut down, and the others stay as they are: " +
      "`sojourn list` shows them all, and the same `sojourn drain` takes up the rest",
    () => Promise.all(there.map((row) => empty(work, row))),
  );
  printRows(plan.options, rows, none);
}

function isOff({ state }: DomainRow): boolean {
  return state === "shutoff" || state === "crashed";
}

/** `given` counts, for each host, how many domains of this drain were sent there. */
type Work = Plan & { given: Map<string, number>; moves: Lanes; ends: Lanes };

async function empty(work: Work, row: DomainRow): Promise<Row> {
  const { options, moves, ends } = work;
  const domain = { domain: row.id, name: row.name };
  const isMoved = options.nearest === true || destinationOf(work, row) !== undefined;
  const refusal = isMoved ? await attempt(() => moves.run(() => moveAway(work, row))) : undefined;
  if (isMoved && refusal === undefined) return { ...domain, outcome: "moved" };
  if (refusal !== undefined && (isOff(row) || !mayEnd(work, refusal)))
    return { ...domain, outcome: "failed", reason: refusal.message };
  let outcome: Row["outcome"] = "failed";
  const failure = await attempt(async () => {
    outcome = await ends.run(() => end(work, row));
  });
  let last: ApiError | undefined;
  // With `--all`, try the migration a second time, unless the host is shutting down: then there is no time.
  if (options.all && failure === undefined && !isUnitStopping()) {
    // Try again now that the domain is off: obstacles such as too little memory at the destination no longer apply.
    last = await attempt(() => moves.run(() => moveAway(work, row)));
    if (last === undefined) {
      const why = refusal === undefined ? "" : `, because it could not move while it ran: ${refusal.message}`;
      return { ...domain, outcome: "moved", reason: `it was shut down, and stays off${why}` };
    }
  }
  const reason = [
    ...new Set([refusal, failure, last].flatMap((each) => (each === undefined ? [] : [each.message]))),
  ];
  return { ...domain, outcome, ...(reason.length > 0 && { reason: reason.join("; ") }) };
}

/** Returns the host that the user has named, or else the one that would restart the domain. Undefined with `--nearest`. */
function destinationOf({ to, options }: Plan, { restart }: DomainRow): string | undefined {
  return options.nearest ? undefined : (to?.query ?? restart?.takesOver);
}

/**
 * Whether to shut down a domain whose migration failed. Never if it runs at the destination already. Unless the host is
 * shutting down, also not if the user has named a wrong destination or the domain's host is undecided.
 */
function mayEnd({ to }: Plan, { code, exitCode }: ApiError): boolean {
  if (exitCode === EXIT_UNFINISHED) return false;
  const isMistyped = to !== undefined && NO_SUCH_HOST.has(code);
  return isUnitStopping() || (exitCode !== EXIT_UNDECIDED && !isMistyped);
}

/** Moves the domain away, or waits for a migration that an earlier command has begun. */
async function moveAway(work: Work, row: DomainRow): Promise<void> {
  const { client, from, to } = work;
  // If the domain already waits for a migration to a different host, cancel that migration.
  if (to !== undefined && row.migration?.phase === "waiting" && row.migration.toName !== to.hostName)
    await client.call("cancel", from.wish(row));
  try {
    await move(work, row);
  } catch (error) {
    const { code } = nodeErrorOf(error);
    if (code !== "MIGRATION_BUSY" && !HAS_LEFT.has(code)) throw error;
    const settled = await untilSettled(client, row.id);
    if (code === "MIGRATION_BUSY" && settled.host === from.host) await move(work, settled);
  }
}

async function move(work: Work, row: DomainRow): Promise<void> {
  const { client, from } = work;
  const { id: domain, name, migration } = row;
  const to = destinationOf(work, row);
  if (to !== undefined) await client.call("migrate", { ...from.wish(row), to });
  else if (migration === undefined) await moveToNearest(work, row);
  else throw new NodeError("MIGRATION_BUSY", { domain: name, migration: migration.migration ?? domain });
}

/**
 * Waits until no migration of the domain needs this host any more, and returns where the domain is then. Throws
 * MIGRATION_BUSY or MIGRATION_UNFINISHED if the link to the destination stays down.
 */
async function untilSettled(client: ControlClient, domain: string): Promise<DomainRow> {
  let connectedAtMs = performance.now();
  for (;;) {
    const row = await client.call("show", { domain });
    const { migration, name, hostName } = row;
    if (migration === undefined) return row;
    if (migration.connected) connectedAtMs = performance.now();
    if (performance.now() - connectedAtMs > LINK_DOWN_MS_MAX) {
      if (hostName === migration.fromName)
        throw new NodeError("MIGRATION_BUSY", { domain: name, migration: migration.migration });
      throw new NodeError("MIGRATION_UNFINISHED", {
        domain: name,
        host: hostName,
        reason: "the link is down",
      });
    }
    await pause(POLL_MS);
  }
}

/** Migrates a domain to the host that already has most of its data. */
async function moveToNearest({ client, given }: Work, { id, name }: DomainRow): Promise<void> {
  let refusal: unknown = new NodeError("USAGE", { reason: `no other host would take ${name}` });
  const plan = await planNearest(client, { domain: id, nearest: HOSTS_ASKED_MAX });
  for (const { host } of nearestFirst(plan, given)) {
    given.set(host, (given.get(host) ?? 0) + 1);
    try {
      await client.call("migrate", { domain: id, to: host });
      return;
    } catch (error) {
      if (!isOfOneHost((error as { code?: string }).code)) throw error;
      refusal = error;
    }
  }
  throw refusal;
}

/** Shuts the domain down. Succeeds, too, if the domain is off by now, or has left the host. */
async function end(work: Work, row: DomainRow, isSecond = false): Promise<"stopped" | "moved"> {
  const { client, from } = work;
  try {
    await endForNow(work, row);
    return "stopped";
  } catch (error) {
    const { code, detail } = nodeErrorOf(error);
    if (code === "DOMAIN_DESTROYED") return "stopped";
    if (code === "DOMAIN_STATE" && (detail?.state === "shutoff" || detail?.state === "crashed"))
      return "stopped";
    if (HAS_LEFT.has(code)) {
      await untilSettled(client, row.id);
      return "moved";
    }
    if (code !== "MIGRATION_BUSY" || isSecond || !isUnitStopping()) throw error;
    // Cancel the migration: it may take longer than the host's shutdown allows. Blocks already sent are kept.
    await client.call("cancel", from.wish(row)).catch(() => undefined);
    return end(work, row, true);
  }
}

/**
 * Shuts a domain down, and notes that `undrain` has to start it again. Normally the daemon writes this note. A daemon
 * of an earlier version cannot do so, and then this command writes the note.
 */
async function endForNow({ client, from }: Work, row: DomainRow): Promise<void> {
  const { id: domain, name } = row;
  const wish = from.wish(row);
  try {
    await client.call("stop", { ...wish, drain: true });
  } catch (error) {
    if ((error as { code?: string }).code !== "CONTROL_BAD_PARAMS" || wish.anywhere) throw error;
    // Write the note before the shutdown, so that no domain is forgotten. If this command is interrupted in between,
    // `undrain` tries to start a domain that still runs, which does no harm.
    await from.notes.add({ domain, name });
    await client.call("stop", { domain });
  }
}
