/**
 * Sorts the other hosts by how little a migration to each would probably send. No host is asked: this host's records
 * say which hosts have a copy, and gossip says which have free space.
 */

import { createHash } from "node:crypto";
import { copiesOf } from "../../../storage/metadata/known-copies.ts";
import type { PeerView } from "../../control/peers/peers.ts";
import type { ApiDeps } from "../deps.ts";

/**
 * Returns the hosts to which the VM could go, the likeliest first: those with a copy, the newest copy first; then those
 * with room for it. Leaves out hosts that are dead or have left, unless there are no others.
 */
export async function likelyFirst(
  { metadata, membership, peers }: Pick<ApiDeps, "metadata" | "membership" | "peers">,
  { id, bytesNeeded }: { id: string; bytesNeeded: number },
): Promise<PeerView[]> {
  const members = new Map(membership.views().map((view) => [view.host, view]));
  const known = copiesOf(await metadata.replicas.list(id), await metadata.replications.list(id));
  const copies = new Map(known.map(({ host, generation }) => [host, generation]));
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
 * A pseudo-random score for a host and a VM, weighted by the host's free space (rendezvous hashing). It spreads the VMs
 * of a drained host over many hosts.
 */
function shareOf(host: string, { id, freeBytes }: { id: string; freeBytes: number }): number {
  const drawn = createHash("sha256").update(`${id} ${host}`).digest().readUInt32BE();
  return -freeBytes / Math.log((drawn + 1) / (2 ** 32 + 1));
}
