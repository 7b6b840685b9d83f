/**
 * Keeps the bytes that a mend replaces, and a copy's side of a conflict. A file has up to 128 neighbouring blocks:
 *
 *    vbds/kept-blocks/<the VM's id>/DISK.FIRST.MASK.CRC.KIND
 *
 * Bit n of MASK says that the file has block FIRST + n. The blocks are followed by one sum for each: that of the live
 * disk's block at the time. The files are the only record of a conflict, so that a crash cannot lose one.
 */

import { mkdir, readdir, readFile, rename, rm, rmdir } from "node:fs/promises";
import { dirname, join } from "node:path";
import { BLOCK_SIZE_BYTES, type BlockIndex } from "../../../protocol/units.ts";
import { errnoOf } from "../../../storage/errors.ts";
import { syncDirectoryOf } from "../../../storage/files/byte-file.ts";
import { crc32, decodeSums, encodeSums, SUM_UNKNOWN, sumOf } from "../../../storage/sums/block-sum.ts";
import type { HostPaths } from "../../config/host-paths.ts";
import type { Finding } from "../../contract/schemas/checks.ts";
import { replaceFile } from "../../system/replace-file.ts";
import type { DataDeps } from "../deps.ts";
import type { LeftOverItem } from "../domains/copies/left-over-items.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";
import { addFinding } from "./findings.ts";
import { CONTENTS_MAX, DOUBTS_MAX, type Doubt } from "./requests.ts";

/** `unverified`: a conflict in which no checksum shows that the copy's side is sound. */
export type ConflictKind = "conflict" | "live-damaged" | "unverified";
/** Why blocks were saved. `replaced` blocks need no decision by the operator, and `sojourn purge` deletes them. */
type Kind = "replaced" | ConflictKind;

export type KeptBlock = { block: BlockIndex; contents: Uint8Array; liveSum?: number };
export type KeptFile = { name: string; disk: string; kind: Kind; blocks: BlockIndex[]; crc: number };
export type KeepingDeps = { paths: HostPaths; room: Pick<ReceptionRoom, "meter"> };
type PurgingDeps = DataDeps<"paths" | "metadata">;

const NAME =
  /^([\w.-]+)\.(\d{10})\.([0-9a-f]{1,32})\.([0-9a-f]{1,8})\.(replaced|conflict|live-damaged|unverified)$/;

/** Stores the blocks durably. Keeping the same ones again changes nothing. Throws if there is no spare space. */
export async function keepBlocks(
  { paths, room }: KeepingDeps,
  { domain, disk, kind }: { domain: string; disk: string; kind: Kind },
  blocks: readonly KeptBlock[],
): Promise<void> {
  if (blocks.length === 0) return;
  if (!room.meter().take(blocks.length * BLOCK_SIZE_BYTES))
    throw new Error("this host has no spare disk space for the blocks that it has to keep aside");
  const folder = folderOf(paths, domain);
  if ((await mkdir(folder, { recursive: true, mode: 0o700 })) !== undefined)
    for (const made of [folder, dirname(folder)]) syncDirectoryOf(made);
  const sorted = blocks.toSorted((a, b) => a.block - b.block);
  for (const [first, group] of Map.groupBy(sorted, ({ block }) => block - (block % CONTENTS_MAX))) {
    const mask = group.reduce((bits, { block }) => bits | (1n << BigInt(block - first)), 0n);
    const bytes = Buffer.concat([
      ...group.map(({ contents }) => Buffer.concat([contents], BLOCK_SIZE_BYTES)),
      encodeSums(Uint32Array.from(group, ({ liveSum = SUM_UNKNOWN }) => liveSum)),
    ]);
    const name = [disk, String(first).padStart(10, "0"), mask.toString(16), crc32(bytes).toString(16), kind];
    await replaceFile(join(folder, name.join(".")), bytes);
  }
}

/** Returns undefined if this is not the name of such a file. */
export function keptFileOf(name: string): KeptFile | undefined {
  const [, disk, first, mask, crc, kind] = NAME.exec(name) ?? [];
  if (disk === undefined) return undefined;
  const bits = [...BigInt(`0x${mask}`).toString(2)].reverse();
  const blocks = bits.flatMap((bit, index) => (bit === "1" ? [Number(first) + index] : []));
  return { name, disk, kind: kind as Kind, blocks, crc: Number.parseInt(crc!, 16) };
}

/** Returns undefined if the file is damaged. */
export function blocksIn({ blocks, crc }: KeptFile, bytes: Uint8Array): KeptBlock[] | undefined {
  if (bytes.length !== blocks.length * (BLOCK_SIZE_BYTES + 4) || crc32(bytes) !== crc) return undefined;
  const sums = decodeSums(bytes.subarray(blocks.length * BLOCK_SIZE_BYTES));
  return blocks.map((block, index) => {
    const contents = bytes.subarray(index * BLOCK_SIZE_BYTES, (index + 1) * BLOCK_SIZE_BYTES);
    return { block, contents, liveSum: sums[index]! };
  });
}

export function domainsWithKeptBlocks(paths: HostPaths): Promise<string[]> {
  return namesIn(folderOf(paths, ""));
}

export async function conflictsOf(paths: HostPaths, domain: string): Promise<Finding[]> {
  const findings: Finding[] = [];
  // Several checks may have kept the same block.
  const neighbours = Map.groupBy(await conflictNames(paths, domain), (name) =>
    name.replace(NAME, "$1.$2.$5"),
  );
  for (const names of neighbours.values()) {
    const files = names.map((name) => keptFileOf(name)!);
    const { kind, disk } = files[0]!;
    const blocks = [...new Set(files.flatMap((file) => file.blocks))].sort((a, b) => a - b);
    if (kind !== "replaced") addFinding(findings, { ...subjectOf(kind), disk }, blocks);
  }
  return findings;
}

/** Returns the doubts that the files show. Leaves `unverified` out: the check may have found the live side right. */
export async function doubtsOfKept(paths: HostPaths, domain: string): Promise<Doubt[]> {
  const doubts: Doubt[] = [];
  for (const name of await conflictNames(paths, domain)) {
    const file = keptFileOf(name)!;
    const { disk, kind } = file;
    if (kind === "replaced" || kind === "unverified" || doubts.length >= DOUBTS_MAX) continue;
    for (const { block, contents, liveSum } of blocksIn(file, await readKept(paths, domain, name)) ?? [])
      doubts.push({ disk, block, liveSum: liveSum!, otherSum: sumOf(contents), kind, isKept: true });
  }
  return doubts;
}

export function subjectOf(kind: ConflictKind): Pick<Finding, "kind" | "isUnverified"> {
  return kind === "unverified" ? { kind: "conflict", isUnverified: true } : { kind };
}

/** Returns the name of the conflict file after `resolved`. Ends that one's conflict unless it `stays`, keeping its data. */
export async function nextConflict(
  paths: HostPaths,
  domain: string,
  resolved: string | undefined,
  { stays = false } = {},
): Promise<string | undefined> {
  const names = await conflictNames(paths, domain);
  if (resolved !== undefined && !stays && names.includes(resolved)) {
    const path = join(folderOf(paths, domain), resolved);
    await rename(path, path.replace(/[^.]+$/, "replaced"));
    syncDirectoryOf(path);
  }
  return names.find((name) => name > (resolved ?? ""));
}

export function readKept(paths: HostPaths, domain: string, name: string): Promise<Buffer> {
  return readFile(join(folderOf(paths, domain), name));
}

/** Lists the replaced bytes on this host, for `sojourn purge`. */
export async function replacedBlocks(deps: PurgingDeps): Promise<LeftOverItem[]> {
  const { paths } = deps;
  const found: LeftOverItem[] = [];
  for (const domain of await domainsWithKeptBlocks(paths)) {
    const path = folderOf(paths, domain);
    const names = await unneededNames(deps, domain);
    const bytes =
      names.reduce((sum, name) => sum + (keptFileOf(name)?.blocks.length ?? 0), 0) * BLOCK_SIZE_BYTES;
    const files =
      bytes === 0 ? [] : [{ path, bytes, generation: 0, reason: "blocks that a check has replaced" }];
    const remove = async (): Promise<[]> => {
      for (const name of names) await rm(join(path, name), { force: true });
      // Ignore the error: the folder has conflicts.
      await rmdir(path).catch(() => undefined);
      return [];
    };
    found.push({ kind: "replaced-blocks", domain, files, remove });
  }
  return found;
}

/** The blocks of an open conflict are needed as long as this host knows the VM. */
async function unneededNames({ paths, metadata }: PurgingDeps, domain: string): Promise<string[]> {
  const { state = "gone" } = (await metadata.domains.get(domain)) ?? {};
  return (await namesIn(folderOf(paths, domain))).filter((name) => state === "gone" || !isConflict(name));
}

async function conflictNames(paths: HostPaths, domain: string): Promise<string[]> {
  return (await namesIn(folderOf(paths, domain))).filter(isConflict);
}

function isConflict(name: string): boolean {
  return NAME.test(name) && !name.endsWith(".replaced");
}

function folderOf(paths: HostPaths, domain: string): string {
  return join(paths.vbds, "kept-blocks", domain);
}

async function namesIn(folder: string): Promise<string[]> {
  try {
    return (await readdir(folder)).sort();
  } catch (error) {
    if (errnoOf(error) === "ENOENT") return [];
    throw error;
  }
}
