/**
 * Keeps what a VM's replicas lack when the VM arrives (POINTS.md §22.11). A stored set is never updated. It has the writes
 * from its point up to the freeze, and all writes of the present generation are added when it is used.
 */

import { readFile } from "node:fs/promises";
import { z } from "zod";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { Lack } from "../../../protocol/messages.ts";
import { blockCountOf } from "../../../protocol/units.ts";
import { type DomainRecord, PointName } from "../../../storage/metadata/records.ts";
import { checkedJson, parseCheckedJson } from "../../system/checked-json.ts";
import { replaceFile } from "../../system/replace-file.ts";
import { fits } from "../attachment/writes-since.ts";
import type { DataDeps } from "../deps.ts";
import { disksOf } from "../domains/disks/closed-writes.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { addTo } from "../snapshot/write-tracking.ts";

export type StoredLacksDeps = DataDeps<"metadata" | "paths" | "log"> & { domains: Pick<HostDomains, "vbds"> };

/** Stores the sets that the source of a migration has sent; none if it sends none. Only the first call counts. */
export type KeepLacks = (lacks: readonly Lack[]) => Promise<void>;

type Stay = Pick<DomainRecord, "id" | "generation" | "vbds">;

export const Stored = z.object({
  /** The sets are void unless `disksOf` still returns this. */
  disks: z.string(),
  lacks: z.array(z.object({ host: z.string(), point: PointName, blocks: z.array(z.string()) })),
});

/** How long a point or a migration waits for the sets of a VM that has just arrived. */
const EXPECTED_MS = 10_000;

export class StoredLacks {
  readonly #deps: StoredLacksDeps;
  readonly #expected = new Map<string, Promise<void>>();

  constructor(deps: StoredLacksDeps) {
    this.#deps = deps;
  }

  /** Call this when a migration has brought all blocks of the VM. */
  expect(stay: Stay): KeepLacks {
    const { paths, log } = this.#deps;
    const { id } = stay;
    const told = Promise.withResolvers<readonly Lack[]>();
    const timer = setTimeout(() => told.resolve([]), EXPECTED_MS).unref();
    const kept = Promise.all([this.#disksOf(stay), told.promise])
      .then(async ([disks, lacks]) => {
        if (lacks.length > 0)
          await replaceFile(paths.lacks(id), checkedJson({ disks, lacks: lacks.map(encoded) }));
      })
      .catch((error: unknown) =>
        log.warn("what a VM's replicas lack could not be saved", { domain: id, error }),
      )
      .finally(() => this.#expected.delete(id));
    this.#expected.set(id, kept);
    return (lacks) => {
      clearTimeout(timer);
      told.resolve(lacks);
      return kept;
    };
  }

  /**
   * Returns what the replicas lack now. `written`: the blocks of the present generation, from disks that are open or have
   * just been. Only opening them finds the writes that were not tracked.
   */
  async of(record: DomainRecord, written: readonly BlockBitmap[]): Promise<Lack[]> {
    if (!fits(written, record)) return [];
    await this.#expected.get(record.id);
    const stored = await readSets(this.#deps.paths.lacks(record.id), Stored);
    if (stored === undefined || stored.disks !== (await this.#disksOf(record))) return [];
    return stored.lacks.map((lack) => ({ ...lack, blocks: addTo(decoded(lack, record).blocks, written) }));
  }

  /** Returns the hosts that have a stored set, valid or not. */
  async hostsOf(domain: string): Promise<string[]> {
    await this.#expected.get(domain);
    return (await readSets(this.#deps.paths.lacks(domain), Stored))?.lacks.map(({ host }) => host) ?? [];
  }

  async #disksOf(stay: Stay): Promise<string> {
    const files = await this.#deps.domains.vbds.vbdsOf(stay);
    return disksOf(
      stay,
      files.map((file, vbd) => ({ ...file, ...stay.vbds[vbd] })),
    );
  }
}

export function encoded<T extends { blocks: readonly BlockBitmap[] }>(
  sets: T,
): Omit<T, "blocks"> & { blocks: string[] } {
  return { ...sets, blocks: sets.blocks.map((blocks) => Buffer.from(blocks.encode()).toString("base64")) };
}

export function decoded<T extends { blocks: readonly string[] }>(
  sets: T,
  { vbds }: Pick<Stay, "vbds">,
): Omit<T, "blocks"> & { blocks: BlockBitmap[] } {
  const decode = ({ sizeBytes }: Stay["vbds"][number], vbd: number): BlockBitmap =>
    BlockBitmap.decode(Buffer.from(sets.blocks[vbd]!, "base64"), blockCountOf(sizeBytes));
  return { ...sets, blocks: vbds.map(decode) };
}

/** Returns undefined if the file is missing or damaged. */
export function readSets<T>(path: string, schema: z.ZodType<T>): Promise<T | undefined> {
  // Without the sets, the disks are compared.
  return readFile(path, "utf8")
    .then((text) => schema.parse(parseCheckedJson(text)))
    .catch(() => undefined);
}
