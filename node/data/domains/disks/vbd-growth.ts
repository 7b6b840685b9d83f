/**
 * Adapts this host's records when the file or device of a disk has been enlarged, by `lvextend`, `truncate`,
 * `block_resize` or `sojourn resize`. A disk is never made smaller. The recorded size of a qcow2 image grows with its
 * file, so that the file always has room for all that its guest can write.
 */

import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { toType } from "../../../../protocol/command-text.ts";
import { VBD_SIZE_BYTES_MAX } from "../../../../protocol/limits.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../../protocol/units.ts";
import { FdByteFile } from "../../../../storage/files/byte-file.ts";
import { isPresent } from "../../../../storage/files/missing.ts";
import { sizeOfPath } from "../../../../storage/files/path-size.ts";
import { DirtyLog } from "../../../../storage/logs/dirty-log.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { Commit } from "../../../../storage/metadata/migration-journal.ts";
import type { DomainRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import type { HostPaths } from "../../../config/host-paths.ts";
import { NodeError } from "../../../errors/errors.ts";
import { type Hypervisor, isOff } from "../../../hypervisors/hypervisor.ts";
import { formatSize } from "../../../system/sizes.ts";
import { growQcow2Log } from "../../attachment/grown-log.ts";
import type { Jobs } from "../jobs.ts";
import type { HostVbds, HostVbdsDeps } from "./host-vbds.ts";
import { qcow2SizeOf } from "./qcow2-vbds.ts";
import { readGenerationLog, storedEntries } from "./stored-log.ts";

type Host = { jobs: Jobs; vbds: HostVbds; hypervisor(kind: string): Hypervisor };

export type GrowthDeps = Pick<HostVbdsDeps, "metadata" | "paths" | "log"> & { changed(domain: string): void };

/** `acceptsDevices`: the VM's devices count as its disks even if they hold other data now. */
export type FitOptions = { acceptsDevices?: boolean };

/** Detects disks that have grown, and returns the VM's updated record: see `HostDomains.fit`. */
export async function fitRecord(
  host: Host,
  deps: GrowthDeps,
  record: DomainRecord,
  { acceptsDevices = false }: FitOptions = {},
): Promise<DomainRecord> {
  const { metadata, paths, log, changed } = deps;
  const { id } = record;
  if (host.jobs.isMoving(id)) return record;
  const vbds = await host.vbds.vbdsOf(record);
  const files = await host.vbds.guestsFilesOf(record);
  const sizesBytes = measured(files);
  const fits = (vbd: { sizeBytes: number }, index: number): boolean => vbd.sizeBytes === sizesBytes[index];
  if (vbds.every(fits) && record.vbds.every(fits)) return record;
  // A disk never shrinks again, so it must not get the size of another device that has taken its name.
  if (!acceptsDevices && host.vbds.attachment(id) === undefined)
    await host.vbds.gate.refuseOtherDevices(vbds);
  // First tell the guest the sizes that are recorded already. This changes nothing, but if the guest cannot be told
  // new sizes, the error comes here, before any change.
  await tellSizes(host, record, vbds);
  const attachment = host.vbds.attachment(id);
  // Enlarge the logs before the records: after a crash in between, the next check completes the change.
  if (attachment !== undefined) await attachment.grow(sizesBytes);
  else {
    const { bootId } = host.vbds;
    for (const [index, vbd] of files.entries()) {
      const log = { ...vbd, dirtyLogPath: paths.dirtyLog(id, vbd.name) };
      const after = { sizeBytes: sizesBytes[index]!, generation: record.generation, bootId };
      await (vbd.isQcow2 ? growQcow2Log(log, after) : markShortEnd(vbd, { record, paths, bootId }));
    }
  }
  const next = await grown(metadata, { record, vbds, sizesBytes });
  await metadata.journal.commit(next);
  log.info("a VM's disks have grown", { domain: id, vbds: next.domain.vbds });
  if (attachment !== undefined) await tellSizes(host, next.domain, next.vbds);
  changed(id);
  return next.domain;
}

/** Tells a running guest the present sizes of its disks. Throws HYPERVISOR_FAILED. */
export async function tellSizes(host: Host, record: DomainRecord, vbds: readonly VbdRecord[]): Promise<void> {
  const hypervisor = host.hypervisor(record.hypervisor);
  if (hypervisor.resizeVbds === undefined) return;
  const { state } = await hypervisor.status(record.id);
  if (isOff(state)) return;
  try {
    await hypervisor.resizeVbds(record.id, host.vbds.spec(record, vbds).vbds);
  } catch (cause) {
    const { name } = record;
    const reason = `${name}'s guest cannot be told that a disk has grown; ${toType`sojourn stop ${name}`} and ${toType`sojourn start ${name}`} let it see that`;
    throw new NodeError("HYPERVISOR_FAILED", { reason }, { cause });
  }
}

/**
 * The present size of each disk's file or device. Throws VBD_RESIZED if one has become smaller, before anything is
 * written to it.
 */
function measured(vbds: readonly (VbdRecord & { isQcow2?: true; layer?: string })[]): number[] {
  return vbds.map(({ name, path, sizeBytes, isQcow2, layer }) => {
    const foundBytes = isQcow2 ? qcow2SizeOf(path, sizeBytes, layer) : sizeOfPath(path);
    if (foundBytes < sizeBytes)
      throw new NodeError("VBD_RESIZED", { vbd: `${name} (${path})`, sizeBytes, foundBytes });
    if (foundBytes <= VBD_SIZE_BYTES_MAX) return foundBytes;
    const reason = `it has ${formatSize(foundBytes)}, and a disk has at most ${formatSize(VBD_SIZE_BYTES_MAX)}`;
    throw new NodeError("FILE_UNUSABLE", { path, reason });
  });
}

/** Returns all records that contain the VM's sizes, with the new ones, to be committed in one batch. */
async function grown(
  metadata: Metadata,
  {
    record,
    vbds,
    sizesBytes,
  }: { record: DomainRecord; vbds: readonly VbdRecord[]; sizesBytes: readonly number[] },
): Promise<Commit & { domain: DomainRecord; vbds: VbdRecord[] }> {
  const log = (await readGenerationLog(metadata, record)).grow(sizesBytes.map(blockCountOf));
  const resized = <Vbd extends { sizeBytes: number }>(vbd: Vbd, index: number): Vbd => {
    return { ...vbd, sizeBytes: sizesBytes[index]! };
  };
  return {
    domain: { ...record, vbds: record.vbds.map(resized) },
    vbds: vbds.map(resized),
    log: { domain: record.id, entries: storedEntries(log.entries) },
  };
}

/**
 * A disk's last block may be shorter than the others. If a closed disk with such a block has grown, marks the block as
 * written, because its second part is new. The blocks after it are added when the log is opened for the larger disk.
 */
async function markShortEnd(
  { name, sizeBytes }: VbdRecord,
  { record, paths, bootId }: { record: DomainRecord; paths: HostPaths; bootId: string },
): Promise<void> {
  const path = paths.dirtyLog(record.id, name);
  if (sizeBytes % BLOCK_SIZE_BYTES === 0 || !isPresent(path)) return;
  const blockCount = blockCountOf(sizeBytes);
  const file = FdByteFile.open(path);
  const opened = await DirtyLog.open(file, {
    generation: record.generation,
    bootId,
    blockCount,
    owners: "any",
  });
  // Leave an untrusted log as it is: when it is opened next, every block counts as written.
  if (!opened.trusted) return file.close();
  const last = new BlockBitmap(blockCount);
  last.add(blockCount - 1);
  try {
    await opened.log.add(last);
  } finally {
    await opened.log.close({ clean: true });
  }
}
