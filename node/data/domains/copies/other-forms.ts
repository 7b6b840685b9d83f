/**
 * Gives a disk a new file when this host's copy has another form than the disk has now: another format, another base
 * image or a larger size. That happens to a libvirt VM with each external snapshot, and with its commit.
 *
 *     before the snapshot   web.raw                      the copy is the start of the new layer
 *     with the snapshot     layer ◀── overlay
 *     after the commit      web.raw                      the layer is the start of the new copy
 *
 * Until the new file takes the copy's place, its record has the name `DISK~next`, so `purge` finds it after a crash.
 */

import { randomBytes } from "node:crypto";
import { statSync } from "node:fs";
import { open } from "node:fs/promises";
import { basename, dirname, join } from "node:path";
import { baseNameOf, diskLayersOf, formatOfLayerName, layerName } from "../../../../protocol/layers.ts";
import type { DomainDescription, VbdDescription } from "../../../../protocol/messages.ts";
import { qcow2Names } from "../../../../protocol/qcow2-names.ts";
import { isZero } from "../../../../storage/blocks/digests.ts";
import { piecesOf } from "../../../../storage/blocks/layer-file.ts";
import { isPresent } from "../../../../storage/files/missing.ts";
import { occupiedBytes, sizeOfPath } from "../../../../storage/files/path-size.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { DomainRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import type { HostPaths } from "../../../config/host-paths.ts";
import type { Hypervisor } from "../../../hypervisors/hypervisor.ts";
import type { ReceptionRoom } from "../../transfer/reception-room.ts";
import type { WithGate } from "../disks/gate/gate.ts";
import { newFileOf } from "./arriving-places.ts";
import { freePath } from "./kept-copies.ts";

export type OtherFormsHost = WithGate & { metadata: Metadata; paths: HostPaths; hypervisor: Hypervisor };

/** Returns the disks of the arriving VM that cannot be written to the files that this host has for them. */
export async function disksOfOtherForm(
  host: OtherFormsHost,
  domain: DomainDescription,
): Promise<VbdDescription[]> {
  const { metadata, hypervisor } = host;
  const known = hypervisor.manager && (await metadata.domains.get(domain.id));
  if (known === undefined) return [];
  const copies = await metadata.vbds.list(domain.id);
  return domain.vbds.filter(({ name, sizeBytes }) => {
    const copy = copies.find((each) => each.name === name);
    if (copy === undefined) return false;
    const isOther = known.vbds.some((vbd) => vbd.name === name)
      ? formOf(known, name) !== formOf(domain, name)
      : !isOurs(host, copy) || (qcow2Names(domain).includes(name) && isDevice(copy.path));
    return isOther || copy.sizeBytes > sizeBytes;
  });
}

/**
 * Returns the file of this host that has probably most blocks in common with a file of the disk's chain. `depth`: how
 * many files lie below that one.
 */
export async function fileAtDepth(
  metadata: Pick<Metadata, "vbds">,
  known: DomainRecord,
  { disk, depth, format }: { disk: string; depth: number; format: string },
): Promise<string | undefined> {
  const copy = await metadata.vbds.get(known.id, disk);
  if (copy === undefined) return undefined;
  const chain = [
    { path: copy.path, format: formatOf(known, disk) },
    ...diskLayersOf(known, disk).map((layer) => ({
      ...layer,
      path: join(dirname(copy.path), layerName(layer)),
    })),
  ];
  const file = chain.toReversed()[depth];
  return file?.format === format && isPresent(file.path) ? file.path : undefined;
}

/**
 * Returns the disk's future record, with a new file or the one of an interrupted attempt. The present copy stays as it
 * is. Throws DESTINATION_FULL.
 */
export async function nextCopy(
  host: OtherFormsHost & { room: Pick<ReceptionRoom, "demand"> },
  domain: DomainDescription,
  { name, sizeBytes }: VbdDescription,
): Promise<VbdRecord> {
  const { metadata, room } = host;
  const { gate } = host.domains.vbds;
  const { id } = domain;
  const origin = formOf(domain, name);
  const begun = await metadata.vbds.get(id, `${name}~next`);
  const isResumed = begun?.origin === origin && isPresent(begun.path) && sizeOfPath(begun.path) === sizeBytes;
  if (begun !== undefined && !isResumed) await gate.remove(begun, { isLeftOver: true });
  const { kept } = (await metadata.vbds.get(id, name)) ?? {};
  const path = isResumed ? begun.path : freePath(newFileOf(host, domain, name), 1);
  const file = { domain: id, path, sizeBytes, exportToken: randomBytes(16).toString("hex") };
  const next = { ...file, name, ...(kept && { kept }) };
  if (isResumed) return next;
  const wanted = { disk: name, depth: diskLayersOf(domain, name).length, format: formatOf(domain, name) };
  const similar = await fileAtDepth(metadata, (await metadata.domains.get(id))!, wanted);
  const start = similar !== undefined && sizeOfPath(similar) <= sizeBytes ? similar : undefined;
  if (start !== undefined) await room.demand(occupiedBytes(start), { folder: dirname(path) });
  await metadata.vbds.put({ ...file, name: `${name}~next`, origin }, { sync: true });
  await gate.create(next);
  if (start !== undefined) await gate.writing(next, ({ link }) => copyData(start, link), { isRoutine: true });
  return next;
}

/**
 * Lets `commit` store the records that `nextCopy` has returned, together with `changes`. Then deletes the former copies.
 * A file of the user's stays, as does one that the gate keeps, and `purge` lists it.
 */
export async function replaceCopies(
  host: OtherFormsHost,
  next: readonly VbdRecord[],
  commit: (changes: { vbds: VbdRecord[]; vbdsRemoved: VbdRecord[] }) => Promise<void>,
): Promise<void> {
  const { metadata } = host;
  const former: VbdRecord[] = [];
  const vbdsRemoved = next.map((copy) => ({ ...copy, name: `${copy.name}~next` }));
  for (const copy of next.length === 0 ? [] : await metadata.vbds.list(next[0]!.domain)) {
    const isReplaced = next.some(({ name }) => name === copy.name);
    // A renamed disk keeps its file, and only the record of its former name goes.
    const staysInUse = next.some(({ path }) => path === copy.path);
    if (isReplaced && !staysInUse) former.push(copy);
    if (!isReplaced && staysInUse && !copy.name.endsWith("~next")) vbdsRemoved.push(copy);
  }
  await removeFormer(host, former, (vbds) => commit({ vbds, vbdsRemoved }));
}

/** Lets `commit` store records under which `purge` finds these copies, and then deletes those that it may. */
export async function removeFormer(
  host: OtherFormsHost,
  former: readonly VbdRecord[],
  commit: (vbds: VbdRecord[]) => Promise<void>,
): Promise<void> {
  const { metadata } = host;
  await commit(former.map(({ kept: _kept, ...copy }) => ({ ...copy, name: formerName(host, copy) })));
  for (const copy of former.filter((each) => isOurs(host, each))) {
    // The replacement is committed and must not fail now. `purge` tries again, and reports the error.
    const isDeleted = await host.domains.vbds.gate
      .remove(copy, { isLeftOver: true, isOwn: true })
      .catch(() => false);
    if (isDeleted) await metadata.vbds.remove(copy.domain, formerName(host, copy), { sync: true });
  }
}

function formerName(host: OtherFormsHost, copy: VbdRecord): string {
  return `${copy.name}~${isOurs(host, copy) ? "replaced" : "former"}`;
}

/** Whether Sojourn created the file. This includes a layer's file that a block commit has turned into the disk. */
function isOurs({ domains }: OtherFormsHost, copy: VbdRecord): boolean {
  return domains.vbds.gate.isOwn(copy) || formatOfLayerName(basename(copy.path)) !== undefined;
}

function isDevice(path: string): boolean {
  return statSync(path, { throwIfNoEntry: false })?.isBlockDevice() ?? false;
}

function formatOf(domain: { config: string }, disk: string): string {
  return qcow2Names(domain).includes(disk) ? "qcow2" : "raw";
}

/** Returns the name of the disk's base image, or else its format. */
export function formOf(domain: { config: string }, disk: string): string {
  return baseNameOf(domain, disk) ?? formatOf(domain, disk);
}

/** Copies into an empty file, and leaves holes for zeroes. */
async function copyData(from: string, to: string): Promise<void> {
  const file = await open(to, "r+");
  try {
    let offset = 0;
    for await (const piece of piecesOf({ path: from })) {
      // A short write does no harm: the source compares every block.
      if (!isZero(piece)) await file.write(piece, 0, piece.length, offset);
      offset += piece.length;
    }
    await file.datasync();
  } finally {
    await file.close();
  }
}
