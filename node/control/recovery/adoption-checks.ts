/**
 * Checks that refuse to let a user take a domain over (adopt it): the domain may still run elsewhere, or another host
 * may have a newer copy.
 */

import { setTimeout as pause } from "node:timers/promises";
import { NOBODY, type Testimony } from "../../../protocol/recovery.ts";
import { NodeError } from "../../errors/errors.ts";
import type { Clock } from "../../system/clock.ts";
import { type CopiesParts, type Copy, findCopies } from "./copies.ts";

/** Longest time until a dead host is noticed: one or two probes, of up to five seconds each. */
const DOUBTED_WITHIN_MS = 15_000;
const DOUBT_POLL_MS = 100;

export type AdoptionParts = CopiesParts & {
  clock: Clock;
  nameOf(host: string): string;
  /** Whether the host is alive according to gossip. It may be alive and still not answer this host's questions. */
  isAlive(host: string): boolean;
};

/**
 * Refuses the adoption while other hosts still receive messages from `peer`, the host that had the domain. If only
 * its data process hangs, `peer` does not answer, but its guests still run. Waits long enough for membership to
 * notice a dead host.
 */
export async function refuseAlive(parts: AdoptionParts, peer: string): Promise<void> {
  const { nameOf, isAlive } = parts;
  const deadlineMs = parts.clock.nowMs() + DOUBTED_WITHIN_MS;
  while (isAlive(peer)) {
    if (parts.clock.nowMs() > deadlineMs) {
      const host = nameOf(peer);
      const reason = `${host} does not answer this question, and is alive, as \`members\` says: the domain most likely runs there. End it on ${host} by hand; only then add --although-alive`;
      throw new NodeError("USAGE", { reason });
    }
    await pause(DOUBT_POLL_MS);
  }
}

/**
 * Refuses the adoption if another host has a newer copy of the domain. That copy contains writes that this host's
 * copy lacks, and the next migration to the other host would overwrite them.
 */
export async function refuseOlder(parts: AdoptionParts, id: string, mine: Testimony): Promise<void> {
  const newer = await newerCopy(parts, id, mine);
  if (newer === undefined) return;
  const host = parts.nameOf(newer.host);
  const own = isOlderOwner(mine) ? mine.claim?.generation : mine.replica;
  const here = own === undefined ? "there is none here" : `the one here is of ${own}`;
  const reason = `${host} has a copy of generation ${newer.generation}, and ${here}: adopt the domain on ${host}. Where this copy is to go on nevertheless, add --although-older`;
  throw new NodeError("USAGE", { reason });
}

/** Whether this host's journal owns the domain, but is older than a record that this host has published. */
function isOlderOwner({ host, claim, had }: Testimony): boolean {
  return had !== undefined && claim?.owner === host;
}

/** Finds a newer copy on another host, if this host has only an old copy of the domain or none. */
export async function newerCopy(
  parts: CopiesParts,
  domain: string,
  mine: Testimony,
): Promise<Copy | undefined> {
  const { claim, outgoing, incoming, replica = 0 } = mine;
  // A journal from a backup has a state from the middle of a generation. So a copy from that generation's end is newer.
  if (claim !== undefined && isOlderOwner(mine)) {
    const [copy] = await findCopies(parts, domain);
    return copy !== undefined && copy.generation >= claim.generation ? copy : undefined;
  }
  const hasMore = claim?.owner === mine.host || incoming !== undefined || outgoing?.phase === "handed-over";
  if (hasMore || claim?.owner === NOBODY) return undefined;
  const [newest] = await findCopies(parts, domain);
  return newest !== undefined && newest.generation > replica ? newest : undefined;
}
