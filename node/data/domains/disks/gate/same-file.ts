/**
 * The gate's first question: does a path still lead to the file or device that this host has used? That takes two
 * proofs: its id, and its contents. "The same" is not "unchanged": a few blocks may be damaged or written.
 */

import { hash } from "node:crypto";
import { stat } from "node:fs/promises";
import { BLOCK_SIZE_BYTES, type BlockIndex, blockCountOf } from "../../../../../protocol/units.ts";
import { LABEL_BYTES } from "../../../../../storage/blocks/volume-label.ts";
import { currentBootId } from "../../../../../storage/files/boot-id.ts";
import {
  type FileIdentity,
  fingerprint,
  isSameTime,
  lastChangeOf,
} from "../../../../../storage/files/file-identity.ts";
import { lastingIdOf } from "../../../../../storage/files/lasting-id.ts";
import { SUM_UNKNOWN, SUM_ZERO } from "../../../../../storage/sums/block-sum.ts";
import { type Sample, SampleReader } from "../../../../../storage/sums/samples.ts";
import type { FileNote } from "./file-notes.ts";

export type SeenNote = Extract<FileNote, { kind: "seen" }>;

/**
 * `foreign`: why the path leads to other data; undefined if it does not. `isAlike`: only the id differs, as after `cp`.
 * `isWritten`: more samples differ than damage would explain. `mayBeOwnWrites`: this host does not know what it has written
 * since the note, and nothing else speaks against the file.
 */
export type Verdict = { foreign?: string; isAlike?: boolean; isWritten?: boolean; mayBeOwnWrites?: true };

/** The blocks that this host may have written since it took the samples. */
type OwnWrites = { has(block: BlockIndex): boolean } | "unknown";

/** `identity`: the one that the file had when this host closed it, if it has not opened it since. `source`: a file that this host may have begun to copy onto it. */
export type History = { writes: OwnWrites; identity: FileIdentity | undefined; source?: string };

export const NO_WRITES: OwnWrites = new Set();

type Count = { same: number; all: number };
type Tally = { data: Count; empty: Count };

/** If this host's writes are not known, one in this many samples with data must have outlasted them. */
const OUTLASTING_SHARE = 8;
/** Damage changes at most one in this many samples. */
const DAMAGED_SHARE = 16;
const OTHER_NAME = "another file or device has this name now";
const ZERO_SPOT = hash("sha256", Buffer.alloc(BLOCK_SIZE_BYTES)).slice(0, 32);

/** Returns a note of the file or device as it is now. */
export async function noteOf(path: string, before: readonly Sample[] = []): Promise<SeenNote> {
  const [id, stamp] = [lastingIdOf(path), await stampOf(path)];
  return SampleReader.with(path, async (reader) => {
    return { kind: "seen", id, stamp, label: await reader.label(), samples: await reader.take(before) };
  });
}

/** Returns a text that changes with each write to the file or device, and with its owner, mode and links. */
export async function stampOf(path: string): Promise<string> {
  const isDevice = (await stat(path)).isBlockDevice();
  return `${isDevice ? currentBootId() : "file"} ${await lastChangeOf(path)}`;
}

/** True if it is the noted file, and unchanged. Only a file's time proves that: a device's data may change below it. */
export async function isAsNoted(path: string, note: SeenNote): Promise<boolean> {
  return lastingIdOf(path) === note.id && (await stat(path)).isFile() && (await stampOf(path)) === note.stamp;
}

/** Throws if the file or device cannot be read. */
export async function compareWithNote(path: string, note: SeenNote, history: History): Promise<Verdict> {
  if (await isAsNoted(path, note)) return {};
  const { writes, source } = history;
  const presentId = lastingIdOf(path);
  const isSameId = presentId === note.id;
  const isFile = (await stat(path)).isFile();
  const id = !isSameId ? "other" : note.id === undefined ? "none" : "same";
  const excused = (verdict: Verdict): Verdict =>
    writes === "unknown" && (id === "same" || (id === "none" && verdict.isAlike))
      ? { ...verdict, mayBeOwnWrites: true }
      : verdict;
  const samples = note.samples.filter(([block]) => writes === "unknown" || !writes.has(block));
  const head = Array.from({ length: blockCountOf(LABEL_BYTES) }, (_, block) => block);
  if (writes === "unknown" ? note.label !== undefined : !head.some((block) => writes.has(block))) {
    // `mkfs` leaves most blocks as they were. A label that is merely gone may be damaged.
    const label = await SampleReader.with(path, (reader) => reader.label());
    const known = [
      undefined,
      note.label,
      source && (await SampleReader.with(source, (reader) => reader.label())),
    ];
    if (!known.includes(label)) return excused({ foreign: "it was formatted anew" });
  }
  const verdict = await judge(
    path,
    await tallyOf(path, source === undefined ? samples : await asCopied(samples, { path, source })),
    { ...history, id },
  );
  // Clones of one template have the same samples, and a device has no time that would tell them apart.
  const isOtherDevice = !isFile && !isSameId && presentId !== undefined && note.id !== undefined;
  if (verdict.foreign !== undefined) return excused(verdict);
  return isOtherDevice ? { foreign: OTHER_NAME, isAlike: true } : verdict;
}

/** For a copy of an earlier version, which took no notes: compares the identity in its record. */
export async function compareWithIdentity(path: string, identity: FileIdentity): Promise<Verdict> {
  const now = await fingerprint(path, { seed: identity.seed, sizeBytes: identity.sizeBytes });
  const isFile = identity.ctimeNs !== undefined;
  if (isFile && now.inode === identity.inode && now.ctimeNs === identity.ctimeNs) return {};
  const pairs = identity.spotHashes.map((spot, index) => ({
    isEmpty: spot === ZERO_SPOT,
    isSame: spot === now.spotHashes[index],
  }));
  const id = now.inode !== identity.inode ? "other" : isFile ? "same" : "none";
  return judge(path, tallied(pairs), { writes: NO_WRITES, identity, id });
}

/** For a copy that an earlier version has left open: compares samples of its stored checksums. */
export async function compareWithSums(path: string, samples: readonly Sample[]): Promise<Verdict> {
  return judge(path, await tallyOf(path, samples), { writes: NO_WRITES, identity: undefined, id: "none" });
}

/** Returns the samples with the sums of `source`, for those blocks that have its contents already. */
async function asCopied(
  samples: readonly Sample[],
  files: { path: string; source: string },
): Promise<Sample[]> {
  const [now, copied] = [await sumsAt(files.path, samples), await sumsAt(files.source, samples)];
  return samples.map(([block, sum]) => [
    block,
    now.get(block) === (copied.get(block) ?? SUM_ZERO) ? now.get(block)! : sum,
  ]);
}

async function sumsAt(path: string, samples: readonly Sample[]): Promise<Map<BlockIndex, number>> {
  return new Map(await SampleReader.with(path, (reader) => reader.read(samples.map(([block]) => block))));
}

async function tallyOf(path: string, samples: readonly Sample[]): Promise<Tally> {
  const now = await sumsAt(path, samples);
  // A truncated file is judged by what is left of it, if anything is.
  const left = samples.some(([block]) => now.has(block))
    ? samples.filter(([block]) => now.has(block))
    : samples;
  const readable = left.filter(([block]) => now.get(block) !== SUM_UNKNOWN);
  if (2 * readable.length < left.length) throw new Error("most of its sampled blocks cannot be read");
  return tallied(
    readable.map(([block, sum]) => ({ isEmpty: sum === SUM_ZERO, isSame: now.get(block) === sum })),
  );
}

function tallied(pairs: readonly { isEmpty: boolean; isSame: boolean }[]): Tally {
  const countOf = (some: typeof pairs): Count => ({
    same: some.filter(({ isSame }) => isSame).length,
    all: some.length,
  });
  return {
    data: countOf(pairs.filter(({ isEmpty }) => !isEmpty)),
    empty: countOf(pairs.filter(({ isEmpty }) => isEmpty)),
  };
}

/** `id`: how the id compares; `none` for a device that has none. */
async function judge(
  path: string,
  { data, empty }: Tally,
  { writes, identity, id }: History & { id: "same" | "other" | "none" },
): Promise<Verdict> {
  const all = data.all + empty.all;
  const differing = all - data.same - empty.same;
  const isAlike =
    writes === "unknown"
      ? data.same * OUTLASTING_SHARE >= data.all
      : (data.all === 0 || 2 * data.same > data.all) && 2 * empty.same >= empty.all;
  if (!isAlike) return { foreign: `it holds other data now (${differing} of ${all} sampled blocks differ)` };
  const hasProof = data.all > 0 || (writes !== "unknown" && empty.all > 0);
  if (id === "none" && !hasProof) return { foreign: "nothing shows that it still holds this disk", isAlike };
  // Blank files are all alike, and those that were made together have the same time.
  if (id === "other" && !(data.all > 0 && differing === 0 && (await hasSameTime(path, identity))))
    return { foreign: OTHER_NAME, isAlike };
  return { isWritten: writes !== "unknown" && differing > Math.max(2, all / DAMAGED_SHARE) };
}

/**
 * Whether a file has the modification time of the one that was closed, as after `cp -a`. Samples alone would not tell an
 * exact copy from a clone that has become another VM's disk. A device has no such time.
 */
async function hasSameTime(path: string, identity: FileIdentity | undefined): Promise<boolean> {
  const info = await stat(path, { bigint: true });
  return (
    info.isBlockDevice() || (identity !== undefined && isSameTime(BigInt(identity.mtimeNs), info.mtimeNs))
  );
}
