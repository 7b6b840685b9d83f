/** Reads past failovers from a VM's signed ownership history, and describes them for the user. */

import { z } from "zod";
import type { CustodyReport } from "../../contract/api.ts";
import type { PastFailover } from "../../contract/schemas/failover.ts";
import { roughly } from "../words.ts";

export type Failover = PastFailover & {
  /** This host is outside the VM's failover group, so an acknowledgement here does not count elsewhere. */
  isTold?: true;
};

const Ms = z.exactOptional(z.number().min(0).max(8e15));

/**
 * The fields of a certificate's `word` (its JSON text) that say what the failover lost. Earlier versions write only
 * `from`.
 */
const FailoverFacts = z.object({
  /** The state that the new owner started from: `replica`, or the guest of an interrupted migration. */
  from: z.string(),
  pointAtMs: Ms,
  /** When the former owner's first missed lease renewal was due. */
  silentSinceMs: Ms,
  /** The former host was up, and had stopped asking for leases. */
  wasUp: z.exactOptional(z.boolean()),
  passedOver: z.exactOptional(z.string()),
});

/** Returns the failover that a certificate records; undefined if it records something else. */
export function failoverOf(certificate: CustodyReport["certificates"][number]): Failover | undefined {
  const { domain, generation, timeMs, from, fromName, toName, votedBy, word } = certificate;
  if (votedBy === undefined) return undefined;
  // `votedBy` was read from `word`, so that is JSON.
  const { from: source, ...facts } = FailoverFacts.safeParse(JSON.parse(word)).data ?? { from: "replica" };
  const isFromReplica = source === "replica";
  return { domain, generation, atMs: timeMs, from, fromName, toName, isFromReplica, ...facts };
}

/** For example: "web restarted on beta at 03:12, because alpha was lost; 5 s of writes are lost". */
export function failoverText(name: string, failover: Failover, now: Date): string {
  const { toName, fromName, atMs, wasUp, passedOver } = failover;
  const cause = wasUp ? `${fromName} could not run it` : `${fromName} was lost`;
  const damage =
    passedOver === undefined ? "" : `; the replica on ${passedOver} was damaged, and passed over`;
  return `${name} restarted on ${toName} at ${clockOf(atMs, now)}, because ${cause}; ${lossOf(failover, now)}${damage}`;
}

function lossOf({ isFromReplica, pointAtMs, silentSinceMs }: Failover, now: Date): string {
  if (!isFromReplica) return "it went on from an interrupted migration";
  if (pointAtMs === undefined) return "the writes since its replica was made are lost";
  if (silentSinceMs === undefined) return `the writes after ${clockOf(pointAtMs, now)} are lost`;
  return `${roughly(Math.max(1, (silentSinceMs - pointAtMs) / 1000))} of writes are lost`;
}

/** The time of day in this host's time zone, with the date unless it is today. */
function clockOf(ms: number, now: Date): string {
  const at = new Date(ms);
  const two = (number: number): string => String(number).padStart(2, "0");
  const time = `${two(at.getHours())}:${two(at.getMinutes())}`;
  if (at.toDateString() === now.toDateString()) return time;
  return `${time} on ${at.getFullYear()}-${two(at.getMonth() + 1)}-${two(at.getDate())}`;
}
