/**
 * Asks the other hosts what happened while this daemon did not run, or while the network was partitioned, and adds it
 * to this host's events. Asks each host as soon as it is reachable again.
 */

import { messageOf } from "../../../protocol/errors.ts";
import { isPlainName } from "../../../protocol/names.ts";
import { isName } from "../../../protocol/wire/fields.ts";
import type { Happening } from "../../contract/api.ts";
import { type FarReader, isShort } from "../../control/commands/far-reading.ts";
import type { HostMembership } from "../../control/membership/host-membership.ts";
import type { Peers } from "../../control/peers/peers.ts";
import type { Log } from "../../system/log.ts";
import type { Absence, EventLog } from "./event-log.ts";

export type MissedEventsDeps = {
  eventLog: Pick<EventLog, "absence" | "addTold">;
  membership: Pick<HostMembership, "views" | "onChange">;
  peers: Pick<Peers, "nameOf">;
  reader: Pick<FarReader, "read">;
  log: Pick<Log, "debug">;
  now(): number;
};

const ANSWER_TIMEOUT_MS = 10_000;
/** Most events taken from one host, so that they cannot push out the events that this host saw itself. */
const EVENTS_MAX = 250;
/** Most hosts asked about one period. All hosts see the same events, but each knows most about its own migrations. */
const HOSTS_MAX = 16;
/** Tolerance at both ends when checking whether an earlier request already covers a period. */
const SAME_MS = 2 * 60_000;
/** How many answered periods are remembered. */
const TOLD_MAX = 256;
/**
 * Most hosts asked at once. After a long partition half of a cluster comes back within seconds, and each host may
 * answer with all its events.
 */
const AT_ONCE_MAX = 4;

/** A host's death is detected with a delay, so requests for missed events start this long before the detection. */
const NOTICE_MS = 60_000;

/** Begins to ask. Call it when `eventLog` has started. */
export function learnMissedEvents(deps: MissedEventsDeps): void {
  const { eventLog, membership, now } = deps;
  const { absence } = eventLog;
  /** For each dead host: the time from which its events are missing here. */
  const lost = new Map<string, number>();
  const asked = new Set<string>();
  /** The periods that hosts have answered for (`told`), and those with a pending request (`asking`). */
  const told: Absence[] = [];
  const asking = new Set<Absence>();
  /** For each host that has yet to be asked: the period to ask about. */
  const waiting = new Map<string, Absence>();
  const askNext = async (): Promise<void> => {
    for (const [host, time] of waiting) {
      const isKnown = countOf(told, time) >= HOSTS_MAX;
      if (isKnown) waiting.delete(host);
      // Skip the host for now if enough others have answered or are being asked. It is asked if one of those fails.
      if (isKnown || countOf([...told, ...asking], time) >= HOSTS_MAX) continue;
      if (asking.size >= AT_ONCE_MAX) return;
      waiting.delete(host);
      asking.add(time);
      if (await askFor(deps, host, time)) told.push(time);
      asking.delete(time);
      if (told.length > TOLD_MAX) told.shift();
      void askNext();
      return;
    }
  };
  const learn = (host: string): void => {
    const fromMs = lost.get(host);
    lost.delete(host);
    if (fromMs !== undefined) waiting.set(host, { fromMs, toMs: now() });
    else if (absence !== undefined && !asked.has(host)) {
      asked.add(host);
      waiting.set(host, { ...absence });
    }
    void askNext();
  };
  const lose = (host: string): void => {
    // If the host is lost again before it was asked, the next request covers the earlier period, too.
    const fromMs = waiting.get(host)?.fromMs ?? now() - NOTICE_MS;
    waiting.delete(host);
    lost.set(host, fromMs);
  };
  membership.onChange(({ host, to }) => {
    if (to === "alive") learn(host);
    else if (to === "dead" && !lost.has(host)) lose(host);
    else if (to === undefined || to === "left") {
      lost.delete(host);
      waiting.delete(host);
    }
  });
  for (const { host, status } of membership.views()) if (status === "alive") learn(host);
}

/** Returns how many of the periods in `times` cover the given one. */
function countOf(times: readonly Absence[], { fromMs, toMs }: Absence): number {
  return times.filter((other) => other.fromMs <= fromMs + SAME_MS && other.toMs >= toMs - SAME_MS).length;
}

/** Asks one host for its events of the period, and adds them to this host's. Returns whether the host has answered. */
async function askFor(deps: MissedEventsDeps, host: string, time: Absence): Promise<boolean> {
  const { eventLog, peers, reader, log } = deps;
  try {
    const params = { since: new Date(time.fromMs).toISOString(), limit: EVENTS_MAX };
    const told = await reader.read(host, { method: "events", params }, ANSWER_TIMEOUT_MS);
    const toldBy = peers.nameOf(host);
    const events = told
      .slice(0, EVENTS_MAX)
      // Drop events about the reporting host's own state: this host has seen for itself when that host was silent.
      .filter(({ kind, host: about }) => kind !== "host" || about !== toldBy)
      .filter((event) => isShort(event) && hasHonestNames(event));
    eventLog.addTold(events, { toldBy, ...time });
    return true;
  } catch (error) {
    log.debug("missed events were not told", { source: host, reason: messageOf(error) });
    return false;
  }
}

/** Whether the event's host and VM names are valid. A correct host sends no other names. */
function hasHonestNames({ host, from, domain }: Happening): boolean {
  const hosts = [host, from].filter((name) => name !== undefined);
  return hosts.every(isName) && (domain === undefined || isPlainName(domain));
}
