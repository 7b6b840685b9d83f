/**
 * Keeps what a VM's replicas lack when the VM moves, or its daemon is restarted (POINTS.md §22.11). A stored set is never
 * updated. It has the writes from its point up to one moment, and all later writes are added when it is used:
 *
 *    the set came with the VM               + all writes of the present generation
 *    the last daemon stored it at its stop  + all writes that this process has learnt of
 */

import { statSync } from "node:fs";
import { readFile, rm } from "node:fs/promises";
import { z } from "zod";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { Lack } from "../../../protocol/messages.ts";
import { blockCountOf } from "../../../protocol/units.ts";
import { syncDirectoryOf } from "../../../storage/files/byte-file.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import { type DomainRecord, PointName } from "../../../storage/metadata/records.ts";
import { checkedJson, parseCheckedJson } from "../../system/checked-json.ts";
import { replaceFile } from "../../system/replace-file.ts";
import { fits, WritesSince } from "../attachment/writes-since.ts";
import type { DataDeps } from "../deps.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { addTo } from "../snapshot/write-tracking.ts";

export type StoredLacksDeps = DataDeps<"metadata" | "paths" | "log"> & { domains: Pick<HostDomains, "vbds"> };

/** Stores the sets that the source of a migration has sent; none if it sends none. Only the first call counts. */
export type KeepLacks = (lacks: readonly Lack[]) => Promise<void>;

type Stay = Pick<DomainRecord, "id" | "generation" | "vbds">;

const Stored = z.object({
  /** The sets are void unless `#disksOf` still returns this. */
  disks: z.string(),
  lacks: z.array(z.object({ host: z.string(), point: PointName, blocks: z.array(z.string()) })),
});
type Stored = z.infer<typeof Stored>;

const AtStop = z.object({ domains: z.array(Stored.extend({ id: z.string(), logs: z.string() })) });

/** How long a point or a migration waits for the sets of a VM that has just arrived. */
const EXPECTED_MS = 10_000;

export class StoredLacks {
  readonly #deps: StoredLacksDeps;
  readonly #expected = new Map<string, Promise<void>>();
  readonly #resumed = new Map<string, Stored>();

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
        if (lacks.length > 0) await replaceFile(paths.lacks(id), checkedJson(encoded(disks, lacks)));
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
    const arrived = await this.#decoded(
      record,
      await read(this.#deps.paths.lacks(record.id), Stored),
      written,
    );
    return [...arrived, ...(await this.resumed(record))];
  }

  /** The VMs that have sets from the last daemon. */
  get resumedDomains(): string[] {
    return [...this.#resumed.keys()];
  }

  /** Returns the last daemon's sets plus the writes since, as far as those are known. */
  async resumed(record: DomainRecord): Promise<Lack[]> {
    const since = this.#deps.domains.vbds.followers.get(record.id)?.untaken;
    return since === undefined ? [] : this.#decoded(record, this.#resumed.get(record.id), since);
  }

  /** Call this when the VM has left, or blocks were added to its closed logs. */
  forgetResumed(id: string): void {
    this.#resumed.delete(id);
    this.#deps.domains.vbds.followers.delete(id);
  }

  /** Stores the sets for the next daemon. The disks of these VMs must be closed. */
  async save(all: readonly { record: DomainRecord; lacks: readonly Lack[] }[]): Promise<void> {
    const domains = await Promise.all(
      all.map(async ({ record, lacks }) => ({
        id: record.id,
        logs: this.#logsOf(record),
        ...encoded(await this.#disksOf(record), lacks),
      })),
    );
    if (domains.length > 0) await replaceFile(this.#deps.paths.lacksAtStop, checkedJson({ domains }));
  }

  /** Takes over the sets of the last daemon. Call this before any disk is opened. */
  async resume(): Promise<void> {
    const { paths, metadata, domains } = this.#deps;
    const saved = await read(paths.lacksAtStop, AtStop);
    if (!isPresent(paths.lacksAtStop)) return;
    // The file lacks this process's writes, so no later daemon may find it, even if this one could not read it.
    await rm(paths.lacksAtStop);
    syncDirectoryOf(paths.lacksAtStop);
    for (const { id, logs, ...stored } of saved?.domains ?? []) {
      const record = await metadata.domains.get(id);
      if (record === undefined || this.#logsOf(record) !== logs) continue;
      const since = new WritesSince();
      since.take(record.vbds.map(({ sizeBytes }) => blockCountOf(sizeBytes)));
      domains.vbds.followers.set(id, since);
      this.#resumed.set(id, stored);
    }
  }

  /** Returns the stored sets plus `later`; none if they are for another generation or other disks. */
  async #decoded(stay: Stay, stored: Stored | undefined, later: readonly BlockBitmap[]): Promise<Lack[]> {
    if (stored === undefined || stored.disks !== (await this.#disksOf(stay)) || !fits(later, stay)) return [];
    const decode = (text: string, vbd: number): BlockBitmap =>
      BlockBitmap.decode(Buffer.from(text, "base64"), later[vbd]!.blockCount);
    return stored.lacks.map((lack) => ({ ...lack, blocks: addTo(lack.blocks.map(decode), later) }));
  }

  /** Identifies the generation and its disks. A disk that is restored or replaced gets a new token. */
  async #disksOf(stay: Stay): Promise<string> {
    const files = await this.#deps.domains.vbds.vbdsOf(stay);
    const disks = stay.vbds.map(({ name, sizeBytes }, vbd) => [name, sizeBytes, files[vbd]!.exportToken]);
    return JSON.stringify([stay.generation, disks]);
  }

  /** Changes whenever a log of written blocks is opened, also by an earlier release, or is restored from a backup. */
  #logsOf({ id, vbds }: Stay): string {
    return vbds
      .map(({ name }) =>
        statSync(this.#deps.paths.dirtyLog(id, name), { bigint: true, throwIfNoEntry: false }),
      )
      .map((stats) => `${stats?.ino} ${stats?.ctimeNs}`)
      .join();
  }
}

function encoded(disks: string, lacks: readonly Lack[]): Stored {
  const encode = (blocks: BlockBitmap): string => Buffer.from(blocks.encode()).toString("base64");
  return { disks, lacks: lacks.map((lack) => ({ ...lack, blocks: lack.blocks.map(encode) })) };
}

/** Returns undefined if the file is missing, damaged or unreadable. Without the sets, the disks are compared. */
function read<T>(path: string, schema: z.ZodType<T>): Promise<T | undefined> {
  return readFile(path, "utf8")
    .then((text) => schema.parse(parseCheckedJson(text)))
    .catch(() => undefined);
}
