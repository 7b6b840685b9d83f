/**
 * Reads this host's copy of a VM from its records: its state, and which fingerprint of each disk counts. POINTS.md §22.3
 * has a table of the states, and of who may change them.
 */

import type { Metadata } from "./metadata.ts";
import type { Commit } from "./migration-journal.ts";
import { presentPoint } from "./point-repository.ts";
import type { DomainRecord, PointRecord, ReplicaRecord, VbdRecord } from "./records.ts";

type Identity = NonNullable<VbdRecord["identity"]>;

export type CopyState =
  "none" | "end-of-generation" | "at-point" | "receiving" | "interrupted" | "killed" | "unknown";

export type CopyDisk = {
  /** The disk's position in the VM's record. */
  index: number;
  vbd: VbdRecord;
  /** The file as this host last closed it. It has no identity while it is written, or after a kill. */
  closed: VbdRecord;
};

export type OwnCopy = {
  state: CopyState;
  known: DomainRecord | undefined;
  label: ReplicaRecord | undefined;
  point: PointRecord | undefined;
  /** Leaves out a disk that has no record. */
  disks: CopyDisk[];
};

export type OwnCopyDeps = {
  metadata: Pick<Metadata, "domains" | "vbds" | "points" | "replicas">;
  self: string;
};

/**
 * The records of a copy that is being written are those that a kill leaves. So the state is `receiving` only if the
 * caller knows of a writer, and `killed` otherwise.
 */
export async function ownCopy(
  { metadata, self }: OwnCopyDeps,
  domain: string,
  { hasWriter = false } = {},
): Promise<OwnCopy> {
  const [known, vbds, label, point] = await Promise.all([
    metadata.domains.get(domain),
    metadata.vbds.list(domain),
    metadata.replicas.get(domain, self),
    presentPoint(metadata, { domain, self }),
  ]);
  const disks = (known?.vbds ?? []).flatMap(({ name }, index): CopyDisk[] => {
    const vbd = vbds.find((each) => each.name === name);
    if (vbd === undefined) return [];
    const identity = point?.arriving === undefined ? vbd.identity : point.arriving.left?.[index];
    return [{ index, vbd, closed: { ...withoutIdentity(vbd), ...(identity && { identity }) } }];
  });
  return { state: stateOf({ known, label, point }, { self, hasWriter }), known, label, point, disks };
}

function stateOf(
  { known, label, point }: Pick<OwnCopy, "known" | "label" | "point">,
  { self, hasWriter }: { self: string; hasWriter: boolean },
): CopyState {
  if (point?.arriving?.left !== undefined) return "interrupted";
  if (label?.state === "receiving") return hasWriter ? "receiving" : "killed";
  if (known === undefined || known.owner === self || label === undefined) return "none";
  if (isBootable(label)) return "end-of-generation";
  return point?.whole?.point === undefined ? "unknown" : "at-point";
}

/** Whether a guest may boot from this host's copy: it is the end of a generation, and no newer block is mixed in. */
export function isBootable(label: ReplicaRecord | undefined): label is ReplicaRecord {
  return label?.state === "whole" && label.generation > 0 && label.dirtySince === undefined;
}

/**
 * Whether the host has rebooted since an incomplete point was written. A loss of power changes such files too, so a
 * fingerprint that differs then shows no other program's write. One that matches still proves that nothing has changed.
 */
export function mayHaveLostPower({ point }: Pick<OwnCopy, "point">, bootId: string): boolean {
  return point?.arriving !== undefined && point.arriving.bootId !== bootId;
}

/** Returns the records that give a closed disk of the copy a new fingerprint. They include `point`, if there is one. */
export function withIdentity(
  point: PointRecord | undefined,
  { vbd, index }: Pick<CopyDisk, "vbd" | "index">,
  identity: Identity,
): Commit {
  if (point?.arriving?.left === undefined) return { vbds: [{ ...vbd, identity }], ...(point && { point }) };
  return {
    point: { ...point, arriving: { ...point.arriving, left: point.arriving.left.with(index, identity) } },
  };
}

export function withoutIdentity({ identity: _identity, ...vbd }: VbdRecord): VbdRecord {
  return vbd;
}
