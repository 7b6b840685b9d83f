/**
 * Finds the tables of a qcow2 image, as far as that is needed to move its file. Only QEMU interprets the guest's
 * data. The file may come from another host, so no number in it is trusted. All integers are big-endian.
 *
 *     0        8              20             24     32           36        40         48         56
 *    | magic, | backing file | cluster bits | size | encryption | L1 size | L1 table | refcount | clusters of
 *    | version|              |              |      |            |         |          | table    | that table
 *     60          64               72             88           96               100
 *    | snapshots | snapshot table | incompatible | autoclear  | refcount order | header length | extensions …
 */

import { closeSync, fstatSync, ftruncateSync } from "node:fs";
import { open } from "node:fs/promises";
import { openFile, readFully } from "../files/byte-file.ts";
import { linuxCalls } from "../files/linux.ts";
import { sizeOfPathLater } from "../files/path-size.ts";
import type { ByteRange } from "./fd-block-store.ts";
import { layerIn } from "./qcow2-backing.ts";

/** libvirt and QEMU find the names of other files in this many bytes at the beginning of an image. */
export const HEAD_BYTES = 64 << 10;

const MAGIC = 0x514649fb;
const HEADER_BYTES = 104;
const V2_HEADER_BYTES = 72;
const FEATURE_DIRTY = 1n;
const FEATURE_DATA_FILE = 1n << 2n;
const EXTENSION_DATA_FILE = 0x44415441;
/** QEMU's own limits. */
const CLUSTER_BITS = { min: 9, max: 21 } as const;
const REFCOUNT_ORDER_MAX = 6;
const REFCOUNT_TABLE_BYTES_MAX = 8 << 20;
const SNAPSHOT_BYTES_MAX = 132 << 10;
const ENTRY_BYTES = 8;
/**
 * Upper bound of the metadata per data cluster: its L2 entry, its refcount, and its share of the L1 and refcount
 * tables.
 */
const TABLE_BYTES_PER_CLUSTER = 32;
const SPARE_CLUSTERS = 16;
const MIB = 1 << 20;

export type Qcow2Layout = {
  /** Size of the disk that a guest sees. */
  diskBytes: number;
  clusterBytes: number;
  refcountBits: number;
  l1Table: ByteRange;
  refcountTable: ByteRange;
  /** An upper bound: the table's entries vary in length, so the range may be longer than the table. */
  snapshotTable: ByteRange;
  /**
   * True if QEMU reads more than these tables when it opens the image, and writes to it: the image has persistent
   * bitmaps, or refcounts that QEMU has to repair.
   */
  isWrittenAtOpen: boolean;
};

/** Reads where a qcow2 image has its tables; undefined if the file is not a qcow2 image. */
export function readLayout(path: string): Qcow2Layout | undefined {
  return withFile(path, "r", (fd) => layoutOf(headOf(fd)));
}

/** Returns the size of the disk that the image's guest sees, without blocking; undefined if the file is not a qcow2 image. */
export async function readDiskBytes(path: string): Promise<number | undefined> {
  return (await layoutLater(path))?.diskBytes;
}

async function layoutLater(path: string): Promise<Qcow2Layout | undefined> {
  const file = await open(path, "r");
  try {
    const { buffer } = await file.read(Buffer.alloc(HEADER_BYTES), 0, HEADER_BYTES, 0);
    return layoutOf(buffer);
  } finally {
    await file.close();
  }
}

/**
 * Says which other file QEMU or libvirt would open for this image; undefined if there is none. `layer`: the name of the one
 * backing file that the image may have.
 */
export function otherFileOf(path: string, layer?: string): "backing file" | "data file" | undefined {
  return otherFileIn(readHead(path), layer);
}

/** Returns the file's first `HEAD_BYTES`. */
export function readHead(path: string): Buffer {
  return withFile(path, "r", headOf);
}

/**
 * Like `otherFileOf`, for a file's first `HEAD_BYTES`. Also checks bytes without qcow2's magic number: a sender could write
 * a backing file's name first, and the magic number afterwards.
 */
export function otherFileIn(head: Buffer, layer?: string): "backing file" | "data file" | undefined {
  if (head.readBigUInt64BE(8) !== 0n && (layer === undefined || layerIn(head) !== layer))
    return "backing file";
  const isV2 = head.readUInt32BE(4) === 2;
  if (!isV2 && (head.readBigUInt64BE(72) & FEATURE_DATA_FILE) !== 0n) return "data file";
  for (let at = isV2 ? V2_HEADER_BYTES : head.readUInt32BE(100); at > 0 && at + 8 <= head.length; ) {
    const type = head.readUInt32BE(at);
    if (type === 0) break;
    if (type === EXTENSION_DATA_FILE) return "data file";
    at += 8 + roundUp(head.readUInt32BE(at + 4), 8);
  }
  return undefined;
}

export function headOf(fd: number): Buffer {
  return read(fd, { offset: 0, length: HEAD_BYTES });
}

/** Returns the parts of the file that QEMU reads when it opens the image. With `isWrittenAtOpen`, it reads others too. */
export function openingRanges(layout: Qcow2Layout): ByteRange[] {
  const { clusterBytes, l1Table, refcountTable, snapshotTable } = layout;
  return [{ offset: 0, length: clusterBytes }, l1Table, refcountTable, snapshotTable];
}

/**
 * Returns the size that a qcow2 file can reach if its guest overwrites the whole disk and no snapshot is taken;
 * undefined if the file is not qcow2. Every cluster may need new space, because the old cluster may be compressed or
 * belong to a snapshot. The result is at least `sizeBytes`, the present size of the store over the file, and is rounded
 * up so that it seldom changes.
 */
export function roomOf(path: string, sizeBytes = 0): number | undefined {
  return withFile(path, "r", (fd) => {
    const layout = layoutOf(headOf(fd));
    if (layout === undefined) return undefined;
    const { size } = fstatSync(fd);
    const ownBytes = size === sizeBytes ? Math.min(size, countedEnd(fd, layout)) : size;
    return Math.max(sizeBytes, roomBeyond(ownBytes, layout));
  });
}

/** Whether `roomOf` may be more than `sizeBytes`. Reads on a thread. It always may for a padded image. */
export async function mayNeedRoom(path: string, sizeBytes: number): Promise<boolean> {
  const layout = await layoutLater(path);
  return layout !== undefined && roomBeyond(await sizeOfPathLater(path), layout) > sizeBytes;
}

function roomBeyond(ownBytes: number, { diskBytes, clusterBytes }: Qcow2Layout): number {
  const clusters = Math.ceil(diskBytes / clusterBytes) + SPARE_CLUSTERS;
  const step = Math.max(MIB, 2 ** Math.floor(Math.log2(diskBytes / 16)));
  return roundUp(ownBytes + clusters * (clusterBytes + TABLE_BYTES_PER_CLUSTER), step);
}

/**
 * Truncates an image that was padded to its store's size. Only a hole after the last cluster is cut off, so the store's
 * contents stay the same. The caller must make sure that no other process writes to the file meanwhile.
 */
export function shorten(path: string, sizeBytes: number): void {
  const calls = linuxCalls();
  withFile(path, "r+", (fd) => {
    const layout = layoutOf(headOf(fd));
    if (calls === undefined || layout === undefined || fstatSync(fd).size !== sizeBytes) return;
    // Data may follow the last counted cluster, because QEMU writes refcounts late. Find its end by binary search.
    const { clusterBytes } = layout;
    let [low, high] = [countedEnd(fd, layout) / clusterBytes, Math.ceil(sizeBytes / clusterBytes)];
    for (let middle = low; low < high; middle = Math.floor((low + high) / 2)) {
      if (calls.seekData(fd, middle * clusterBytes) === undefined) high = middle;
      else low = middle + 1;
    }
    if (low * clusterBytes < sizeBytes) ftruncateSync(fd, low * clusterBytes);
  });
}

/** Pads a copied image to the end of its last cluster, at most to `sizeBytes`. Copies may lack trailing zeroes. */
export function coverClusters(path: string, sizeBytes: number): void {
  withFile(path, "r+", (fd) => {
    const layout = layoutOf(headOf(fd));
    if (layout === undefined) return;
    const { size } = fstatSync(fd);
    const end = Math.min(sizeBytes, Math.max(roundUp(size, layout.clusterBytes), countedEnd(fd, layout)));
    if (end > size) ftruncateSync(fd, end);
  });
}

/** Returns the end offset of the last cluster that has a refcount. */
function countedEnd(fd: number, { refcountTable, clusterBytes, refcountBits }: Qcow2Layout): number {
  const table = read(fd, refcountTable);
  const entry = Math.floor(table.findLastIndex((byte) => byte !== 0) / ENTRY_BYTES);
  if (entry < 0) return 0;
  const counts = read(fd, { offset: offsetAt(table, entry * ENTRY_BYTES), length: clusterBytes });
  const usedBits = (counts.findLastIndex((byte) => byte !== 0) + 1) * 8;
  return (entry * ((clusterBytes * 8) / refcountBits) + Math.ceil(usedBits / refcountBits)) * clusterBytes;
}

function layoutOf(head: Buffer): Qcow2Layout | undefined {
  const [version, clusterBits] = [head.readUInt32BE(4), head.readUInt32BE(20)];
  if (head.readUInt32BE(0) !== MAGIC || (version !== 2 && version !== 3)) return undefined;
  const order = version === 2 ? 4 : head.readUInt32BE(96);
  const clusterBytes = 2 ** clusterBits;
  const refcountTable = { offset: offsetAt(head, 48), length: head.readUInt32BE(56) * clusterBytes };
  if (clusterBits < CLUSTER_BITS.min || clusterBits > CLUSTER_BITS.max) return undefined;
  if (order > REFCOUNT_ORDER_MAX || refcountTable.length > REFCOUNT_TABLE_BYTES_MAX) return undefined;
  return {
    diskBytes: offsetAt(head, 24),
    clusterBytes,
    refcountBits: 2 ** order,
    refcountTable,
    l1Table: { offset: offsetAt(head, 40), length: head.readUInt32BE(36) * ENTRY_BYTES },
    snapshotTable: { offset: offsetAt(head, 64), length: head.readUInt32BE(60) * SNAPSHOT_BYTES_MAX },
    isWrittenAtOpen:
      version === 3 && ((head.readBigUInt64BE(72) & FEATURE_DIRTY) !== 0n || head.readBigUInt64BE(88) !== 0n),
  };
}

/** Reads a 64-bit number. One that is larger than any file becomes 2^52, so that sums of such numbers stay exact. */
function offsetAt(bytes: Buffer, at: number): number {
  return Math.min(Number(bytes.readBigUInt64BE(at)), 2 ** 52);
}

/** Reads a range of the file. Bytes beyond the file's end read as zeroes. */
function read(fd: number, { offset, length }: ByteRange): Buffer {
  const bytes = Buffer.alloc(length);
  readFully(fd, offset, bytes);
  return bytes;
}

function roundUp(value: number, step: number): number {
  return Math.ceil(value / step) * step;
}

function withFile<Result>(path: string, flags: string, work: (fd: number) => Result): Result {
  const fd = openFile(path, flags);
  try {
    return work(fd);
  } finally {
    closeSync(fd);
  }
}
