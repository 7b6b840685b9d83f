/** The way out for a VM whose source has gone silent in post-copy. Several commands print it. */

import { toType } from "../../protocol/command-text.ts";

/** Names of the VM, of the host that runs it, and of the source. `isMember` is false if either host was revoked. */
export type LostSource = { name: string; hostName: string; source: string; isMember: boolean };

export function lostSourceText({ name, source, isMember }: LostSource): string {
  const state = isMember ? "does not answer" : "is no longer in one cluster with its host";
  return `${name} is in post-copy from ${source}, which ${state}; the guest hangs when it reads a block that has not arrived`;
}

/** The remedy for those who do not know whether blocks are missing. If none is, the VM must not be given up. */
export function lostSourceHint({ name, hostName, source, isMember }: LostSource): string {
  const ask = `${toType`sojourn recover ${name}`} on ${hostName} says what to do`;
  return isMember ? `bring ${source} up. If it is lost for good, ${ask}` : ask;
}

/** `point`: the recovery point that the VM's host has kept. */
export function lostSourceRemedy({ name, hostName, source, isMember }: LostSource, point?: string): string {
  const purge = toType`sojourn destroy ${name} --purge --only-copy`;
  const adopt = toType`sojourn recover ${name} --adopt --reason TEXT`;
  const restore = toType`sojourn restore ${name} --from FOLDER`;
  const wayOut =
    point === undefined
      ? `${purge} on ${hostName} gives the VM up, and keeps its incomplete disks aside. Then type ${adopt} on a host with a replica, or ${restore}`
      : `${adopt} on ${hostName} boots the VM from point ${point}, and keeps its incomplete disks aside`;
  if (!isMember) return wayOut;
  const revoke = toType`sojourn revoke ${source} --force`;
  return `bring ${source} up. If it is lost for good, type ${revoke}; after that, ${wayOut}`;
}
