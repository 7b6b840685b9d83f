/** `sojourn resize`: enlarges the file of a disk, or registers the new size of a device. The VM may run. */

import { closeSync, fsyncSync, ftruncateSync, openSync, statfsSync, statSync, truncateSync } from "node:fs";
import { qcow2Names } from "../../../../protocol/qcow2-names.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { reservedBytesOf } from "../../../../storage/blocks/reserved-space.ts";
import { reserveBytesOf } from "../../../../storage/files/free-space.ts";
import { FALLOC_TAKE, linuxCalls } from "../../../../storage/files/linux.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { DomainRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import { NodeError, usage } from "../../../errors/errors.ts";
import type { Resize } from "../../../ipc/data-side.ts";
import { formatSize } from "../../../system/sizes.ts";
import { changeOf, identified } from "../disks/vbd-identity.ts";
import type { HostDomains } from "../host-domains.ts";
import { guestBytesOf, resizeQcow2 } from "./resize-qcow2.ts";

/**
 * Enlarges the disk, and returns its record with the size that the guest sees. The caller holds the VM's lock, and no
 * migration needs its disks. Throws USAGE, VBD_DEVICE_SMALL, and the errors of `HostDomains.fit`.
 */
export async function resizeVbd(
  { domains, metadata }: { domains: HostDomains; metadata: Metadata },
  known: DomainRecord,
  { vbd: name, sizeBytes }: Resize,
): Promise<VbdRecord> {
  const before = vbdNamed(await domains.vbds.vbdsOf(known), { domain: known.name, name });
  const record = await domains.fit(known);
  domains.vbds.guestFiles(record.id)?.refuseDisplaced();
  const vbd = vbdNamed(await domains.vbds.vbdsOf(record), { domain: known.name, name });
  if (qcow2Names(record).includes(name)) {
    const guestBytes = guestBytesOf(vbd);
    refuseSize(record.name, { ...vbd, sizeBytes: guestBytes }, sizeBytes);
    if (sizeBytes > guestBytes)
      await domains.vbds.changeEnded(record, () => resizeQcow2(domains, record, { vbd, sizeBytes }));
    return { ...vbd, sizeBytes: guestBytesOf(vbd) };
  }
  // Accept a device that has grown beyond the requested size: LVM rounds sizes up.
  const hasGrown = vbd.sizeBytes > before.sizeBytes;
  if (hasGrown && sizeBytes > before.sizeBytes && sizeBytes < vbd.sizeBytes) return vbd;
  if (sizeBytes === vbd.sizeBytes) return vbd;
  refuseSize(record.name, vbd, sizeBytes);
  await domains.vbds.changeEnded(record, () => enlargeVbds(metadata, [{ vbd, sizeBytes }]));
  return vbdNamed(await domains.vbds.vbdsOf(await domains.fit(record)), { domain: known.name, name });
}

/** Throws USAGE or VBD_DEVICE_SMALL if the disk cannot get this size. */
export function refuseSize(domain: string, vbd: VbdRecord, sizeBytes: number): void {
  const { name, path, sizeBytes: foundBytes } = vbd;
  if (sizeBytes === foundBytes) return;
  if (sizeBytes < foundBytes) {
    const has = `${name} of ${domain} has ${formatSize(foundBytes)} (${foundBytes} bytes)`;
    throw usage(
      `${has}, and cannot be shrunk: that would cut off its end. Give the new total size, not the increase`,
    );
  }
  if (statSync(path).isBlockDevice())
    throw new NodeError("VBD_DEVICE_SMALL", { domain, vbd: name, path, sizeBytes, foundBytes });
  if (sizeBytes % BLOCK_SIZE_BYTES !== 0)
    throw usage(
      `the size of a disk file must be a multiple of ${BLOCK_SIZE_BYTES} bytes, and ${sizeBytes} is not`,
    );
}

/** Enlarges the files of disks: all of them, or none if one cannot be enlarged. Call `HostDomains.fit` afterwards. */
export async function enlargeVbds(
  { journal }: Pick<Metadata, "journal">,
  requests: readonly { vbd: VbdRecord; sizeBytes: number }[],
): Promise<void> {
  const known: VbdRecord[] = [];
  for (const { vbd } of requests)
    if (vbd.identity !== undefined && (await changeOf(vbd)) === undefined) known.push(vbd);
  try {
    for (const { vbd, sizeBytes } of requests) enlarge(vbd.path, sizeBytes);
  } catch (error) {
    for (const { vbd } of requests) truncateSync(vbd.path, vbd.sizeBytes);
    throw error;
  } finally {
    // The files in `known` are closed, and only their size has changed. Store their new identities, so they stay
    // trusted.
    if (known.length > 0) await journal.commit({ vbds: await Promise.all(known.map(identified)) });
  }
}

/** Enlarges the file with a hole at its end; a preallocated file gets that space too. Durable when it returns. */
export function enlarge(path: string, sizeBytes: number): void {
  const fd = openSync(path, "r+");
  try {
    const offset = reservedBytesOf(path);
    ftruncateSync(fd, sizeBytes);
    if (offset > 0 && sizeBytes > offset && fitsBeside(path, sizeBytes - offset))
      linuxCalls()?.fallocate(fd, { mode: FALLOC_TAKE, offset, length: sizeBytes - offset });
    fsyncSync(fd);
  } finally {
    closeSync(fd);
  }
}

/** A reservation must not fill the file system, on which other guests write. */
function fitsBeside(path: string, bytes: number): boolean {
  const space = statfsSync(path);
  return bytes <= space.bavail * space.bsize - reserveBytesOf(space, undefined);
}

export function vbdNamed(
  vbds: readonly VbdRecord[],
  { domain, name }: { domain: string; name: string },
): VbdRecord {
  const vbd = vbds.find((candidate) => candidate.name === name);
  if (vbd !== undefined) return vbd;
  throw usage(
    `${domain} has no disk ${name}; its disks are: ${vbds.map((each) => each.name).join(", ") || "none"}`,
  );
}
