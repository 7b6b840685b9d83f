/**
 * Notices that this host's journal is out of date. Its data folder may come from a backup, from a snapshot or from a
 * clone, while the VM has been elsewhere since. Other hosts then have copies with later writes.
 *
 * The proof is this host's own signature: a placement record of a later generation than the journal has. No other host
 * can make one (OWNERSHIP.md §15.9).
 */

import { stat } from "node:fs/promises";
import type { PlacedReplica, Placement } from "../../../protocol/placement.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import { NodeError } from "../../errors/errors.ts";
import { timeOf } from "./copies.ts";

export type OlderStateDeps = {
  self: string;
  metadata: Pick<Metadata, "domains" | "vbds" | "replicas">;
  /** Returns this host's own placement record for the VM, if its generation is above `generation`. */
  laterStay(domain: string, generation: number): Placement | undefined;
};

export type OlderState = {
  name: string;
  /** The generation of the state that this host has; 0 if it has none. */
  generation: number;
  /** The last generation that this host is known to have had. */
  had: number;
  /** When the VM's files on this host were last written; undefined if it has devices only. */
  writtenAtMs: number | undefined;
  /** Copies on other hosts that contain later writes, the newest first. */
  copies: readonly PlacedReplica[];
};

/** Describes this host's outdated state of the VM; undefined if the journal seems up to date. */
export async function olderStateOf(
  { self, metadata, laterStay }: OlderStateDeps,
  domain: string,
): Promise<OlderState | undefined> {
  const record = await metadata.domains.get(domain);
  const later = laterStay(domain, record?.generation ?? 0);
  const isMine = record?.owner === self;
  // The journal is also up to date if it does not own the VM, and this host's last record says `gone`.
  if (later === undefined || (!isMine && later.state === "gone")) return undefined;
  const replica = isMine ? undefined : await metadata.replicas.get(domain, self);
  const generation = isMine ? record.generation : (replica?.generation ?? 0);
  const times = (await metadata.vbds.list(domain)).map(async ({ path }) => {
    // The time is only for the message.
    const info = await stat(path).catch(() => undefined);
    return info?.isFile() ? info.mtimeMs : 0;
  });
  const writtenAtMs = Math.max(0, ...(await Promise.all(times)));
  // An owner's restored disks date from the middle of their generation, so a complete copy of that generation is newer.
  // A replica already has its whole generation, so only a later generation is newer.
  const newerFrom = isMine ? generation : generation + 1;
  const copies = later.replicas
    .filter((copy) => copy.host !== self && copy.generation >= newerFrom)
    .toSorted((a, b) => b.generation - a.generation);
  const { name } = record ?? later;
  return { name, generation, had: later.generation, writtenAtMs: writtenAtMs || undefined, copies };
}

/** Throws DOMAIN_OUTDATED if this host has an older state of the VM. */
export async function refuseOlderState(
  { nameOf, ...deps }: OlderStateDeps & { nameOf(host: string): string },
  domain: string,
): Promise<void> {
  const older = await olderStateOf(deps, domain);
  if (older === undefined) return;
  throw new NodeError("DOMAIN_OUTDATED", { domain: older.name, states: describeStates(older, nameOf) });
}

/** Names this host's state and the newest copy of another host, with their times. */
export function describeStates(
  { generation, had, writtenAtMs, copies }: Omit<OlderState, "name">,
  nameOf: (host: string) => string,
): string {
  const written = writtenAtMs === undefined ? "" : `, last written ${timeOf(writtenAtMs)}`;
  const here =
    generation === 0 ? "no disk is here" : `the disk here is of generation ${generation}${written}`;
  const [newest] = copies;
  const there =
    newest === undefined
      ? "no newer replica is known"
      : `${nameOf(newest.host)} has a replica of generation ${newest.generation}, of ${timeOf(newest.atMs)}`;
  return `${here}, but this host has already run the later generation ${had}; ${there}`;
}
