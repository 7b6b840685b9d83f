/**
 * A VM's disks while the guest uses their files or devices directly. This process only reads them. It learns of the
 * guest's writes by asking the tracker in QEMU or in the kernel.
 */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { blockCountOf, type Generation } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { FdByteFile } from "../../../storage/files/byte-file.ts";
import { usedPath } from "../../../storage/files/held-file.ts";
import { sizeOfPath } from "../../../storage/files/path-size.ts";
import { DirtyLog } from "../../../storage/logs/dirty-log.ts";
import { NodeError } from "../../errors/errors.ts";
import { openCopy } from "./copy-attachment.ts";
import { growQcow2Log, growWritesSince } from "./grown-log.ts";
import type { NbdAttachment, NbdAttachmentOptions, NbdVbd } from "./nbd-attachment.ts";

export class NativeVbds {
  /** The id of the tracker (in QEMU or in the kernel) that records the guest's writes. */
  readonly tracker: string;
  readonly stores: readonly BlockStore[];
  /** The blocks that the guest has written, as of the last time the tracker was asked. */
  written: readonly BlockBitmap[] = [];

  constructor(vbds: readonly NbdVbd[], tracker: string) {
    this.tracker = tracker;
    this.stores = vbds.map((vbd) => openCopy(vbd));
  }

  async flush(): Promise<void> {
    await Promise.all(this.stores.map((store) => store.flush()));
  }

  async close(): Promise<void> {
    await Promise.all(this.stores.map((store) => store.close()));
  }
}

/**
 * Durably adds the blocks that a tracker has recorded to the disk's log of written blocks, and returns all blocks in
 * the log. The log still names the tracker afterwards: the tracker goes on recording, so its later blocks have to be
 * added too.
 */
export async function addHarvest(
  vbd: NbdVbd,
  { tracker, written }: { tracker: string; written: BlockBitmap },
  { generation, bootId }: { generation: Generation; bootId: string },
): Promise<BlockBitmap> {
  const options = { generation, bootId, blockCount: blockCountOf(vbd.sizeBytes), owners: [tracker] };
  const file = FdByteFile.open(vbd.dirtyLogPath);
  const opened = await DirtyLog.open(file, options);
  if (!opened.trusted) {
    await file.close();
    throw new Error(`the log of ${vbd.name}'s writes cannot be used: ${opened.reason}`);
  }
  try {
    // With `needsMap`, `add` fails if the file system is full. Without it, `add` would succeed, but the log would lose
    // its exact list of written blocks. Nothing is lost by the failure: the tracker keeps its blocks until they can be
    // added.
    await opened.log.add(written, { needsMap: true });
    return opened.log.written.clone();
  } finally {
    await opened.log.close({ clean: true });
  }
}

/** Sets the new sizes of disks that the guest uses directly, and enlarges the (closed) logs of qcow2 images. */
export async function growNative(
  { vbds, generation, bootId, since }: Pick<NbdAttachmentOptions, "vbds" | "generation" | "bootId" | "since">,
  sizesBytes: readonly number[],
): Promise<void> {
  for (const [index, vbd] of vbds.entries()) {
    const sizeBytes = sizesBytes[index]!;
    if (vbd.isQcow2) await growQcow2Log({ ...vbd, path: usedPath(vbd) }, { sizeBytes, generation, bootId });
    growWritesSince(since, vbd, { index, sizeBytes });
    vbd.sizeBytes = sizeBytes;
  }
}

/** Throws VBD_RESIZED if a disk's size differs from the recorded one: our bitmaps would not match its blocks. */
export function refuseResized(vbds: readonly NbdVbd[]): void {
  for (const vbd of vbds) {
    const { name, path, sizeBytes, isQcow2 } = vbd;
    const foundBytes = sizeOfPath(usedPath(vbd));
    if (isQcow2 ? foundBytes > sizeBytes : foundBytes !== sizeBytes)
      throw new NodeError("VBD_RESIZED", { vbd: `${name} (${path})`, sizeBytes, foundBytes });
  }
}

export function sizesOf(vbds: readonly Pick<NbdVbd, "sizeBytes">[]): number[] {
  return vbds.map(({ sizeBytes }) => sizeBytes);
}

/**
 * Returns the ids of the trackers that the logs still name, that is, whose recorded blocks are not in the logs yet.
 */
export function ownersOf(window: Pick<NbdAttachment, "trackers">): readonly string[] {
  return [...new Set(window.trackers())].filter((owner) => owner !== "");
}
