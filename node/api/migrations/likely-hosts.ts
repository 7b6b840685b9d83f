/**
 * Sorts the other hosts by how little a migration to each would most likely send. This costs no question: the host
 * has noted who has a copy of its domain, and gossip tells who has room.
 */

import { createHash } from "node:crypto";
import type { PeerView } from "../../control/peers/peers.ts";
import type { ApiParts } from "../parts.ts";

/**
 * Returns the hosts to which the domain could go, the likeliest first: those with a copy, the newest copy first; then
 * those with room for it. Leaves out hosts that are dead or have left, unless there are no others.
 */
export async function likelyFirst(
  { metadata, membership, peers }: Pick<ApiParts, "metadata" | "membership" | "peers">,
  { id, bytesNeeded }: { id: string; bytesNeeded: number },
): Promise<PeerView[]> {
  const members = new Map(membership.views().map((view) => [view.host, view]));
  const copies = new Map(
    (await metadata.replicas.list(id)).map(({ host, generation }) => [host, generation]),
  );
  const ranked = peers.views().map((peer) => {
    const { status, freeBytes = 0 } = members.get(peer.host) ?? {};
    return {
      peer,
      isAway: status === "dead" || status === "left",
      generation: copies.get(peer.host) ?? 0,
      hasRoom: freeBytes >= bytesNeeded,
      share: shareOf(peer.host, { id, freeBytes }),
    };
  });
  const present = ranked.filter(({ isAway }) => !isAway);
  return (present.length > 0 ? present : ranked)
    .sort((a, b) => b.generation - a.generation || Number(b.hasRoom) - Number(a.hasRoom) || b.share - a.share)
    .map(({ peer }) => peer);
}

/**
 * A number that is greatest for another host with each domain, and more often for a host with more free space. So the
 * domains of a drained host do not all go to the same few hosts.
 */
function shareOf(host: string, { id, freeBytes }: { id: string; freeBytes: number }): number {
  const drawn = createHash("sha256").update(`${id} ${host}`).digest().readUInt32BE();
  return -freeBytes / Math.log((drawn + 1) / (2 ** 32 + 1));
}
