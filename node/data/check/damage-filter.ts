/**
 * Keeps a comparison by hashes from copying damaged or doubted blocks of a live disk over the other host's version
 * (CHECKS.md §24.7).
 */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { DIGEST_SIZE_BYTES } from "../../../protocol/limits.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import { type BlockIndex, type BlockRun, blockCountOf, byteRangeOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { digestOf } from "../../../storage/blocks/digests.ts";
import { SUM_UNKNOWN, sumsOf } from "../../../storage/sums/block-sum.ts";
import type { SumFile } from "../../../storage/sums/sum-file.ts";
import type { DataDeps } from "../deps.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { ComparedDigests, Comparison, DamageFilter } from "../transfer/block-reader.ts";
import type { Reach } from "./check-runs.ts";
import { type Damage, type Doubts, damageDoubt } from "./doubts.ts";
import { type KeepingDeps, keepBlocks } from "./kept-blocks.ts";
import { fetchMatching } from "./matching-blocks.ts";

type Deps = KeepingDeps & DataDeps<"log"> & { domains: HostDomains; doubts: Doubts };

export class SoundBlocksFilter implements DamageFilter {
  readonly #deps: Deps;
  readonly #comparison: Comparison;
  readonly #reach: Reach;
  readonly #sums = new Map<VbdIndex, Promise<SumFile>>();
  #written: readonly BlockBitmap[] | undefined;
  #isClosed = false;

  constructor(deps: Deps, comparison: Comparison, reach: Reach) {
    this.#deps = deps;
    this.#comparison = comparison;
    this.#reach = reach;
  }

  async toSend(store: BlockStore, compared: ComparedDigests): Promise<number[]> {
    const { level, differing } = compared;
    if (level !== "block" || differing.length === 0 || this.#isClosed) return differing;
    const unsent = new Set([
      ...(await this.#spareDamaged(store, compared)),
      ...(await this.#spareDoubted(store, compared)),
    ]);
    return differing.filter((block) => !unsent.has(block));
  }

  hasDoubts(vbd: VbdIndex): boolean {
    const { id, vbds } = this.#comparison.domain;
    return this.#deps.doubts.ofDisk(id, vbds[vbd]!.name).size > 0;
  }

  undecided(): { vbd: VbdIndex; runs: BlockRun[] }[] {
    const { id, vbds } = this.#comparison.domain;
    const doubts = this.#deps.doubts.of(id).filter(({ kind, isKept }) => isKept && kind !== "live-damaged");
    return vbds.flatMap(({ name, sizeBytes }, vbd) => {
      const some = doubts.filter(({ disk, block }) => disk === name && block < blockCountOf(sizeBytes));
      return some.length === 0 ? [] : [{ vbd, runs: some.map(({ block }) => ({ start: block, count: 1 })) }];
    });
  }

  /** Returns the blocks that differ from their sums here, and match them on the other host. Keeps that host's bytes. */
  async #spareDamaged(store: BlockStore, compared: ComparedDigests): Promise<BlockIndex[]> {
    const damage = await this.#damageAmong(store, compared.vbd, compared.differing);
    if (damage.length === 0) return [];
    const { id: domain, vbds } = this.#comparison.domain;
    const { name: disk } = vbds[compared.vbd]!;
    const there = await this.#foundThere(
      store,
      compared,
      new Map(damage.map(({ block, sum }) => [block, sum])),
    );
    const spared = damage.flatMap(({ block, liveSum }) => {
      const contents = there.get(block);
      return contents === undefined ? [] : [{ block, contents, liveSum }];
    });
    this.#deps.log.error("a live disk differs from its checksums", { domain, disk, blocks: damage.length });
    await this.#reach.raise(
      damage.map(({ block, sum, liveSum }) => damageDoubt({ disk, block, liveSum, otherSum: sum })),
    );
    await keepBlocks(this.#deps, { domain, disk, kind: "live-damaged" }, spared);
    if (spared.length < damage.length) this.#deps.domains.vbds.sums.onDamage(domain);
    return [...there.keys()];
  }

  /** Returns the blocks in doubt of which the other host has the other side. */
  async #spareDoubted(store: BlockStore, compared: ComparedDigests): Promise<BlockIndex[]> {
    const { domain } = this.#comparison;
    const doubts = this.#deps.doubts.ofDisk(domain.id, domain.vbds[compared.vbd]!.name);
    const wanted = new Map<BlockIndex, number>();
    for (const block of compared.differing.filter((each) => doubts.has(each))) {
      const sum = await sumIn(store, block);
      for (const { kind, liveSum, otherSum } of doubts.get(block)!) {
        if (sum === liveSum && otherSum !== SUM_UNKNOWN) wanted.set(block, otherSum);
        // The VM was adopted from the copy that nothing proves.
        else if (sum === otherSum && kind === "unverified") wanted.set(block, liveSum);
      }
    }
    return [...(await this.#foundThere(store, compared, wanted)).keys()];
  }

  /** Returns the contents of those blocks that have the wanted sums in the other host's copy. */
  async #foundThere(
    { sizeBytes }: BlockStore,
    { vbd, start, digests }: ComparedDigests,
    wanted: ReadonlyMap<BlockIndex, number>,
  ): Promise<Map<BlockIndex, Uint8Array>> {
    const { domain, host } = this.#comparison;
    const sources = { domain: domain.id, generation: domain.generation, hosts: [host] };
    const matching = await fetchMatching(this.#reach.links, sources, {
      disk: domain.vbds[vbd]!.name,
      wanted,
    });
    const found = new Map<BlockIndex, Uint8Array>();
    for (const [block, whole] of matching) {
      const contents = whole.subarray(0, byteRangeOf({ start: block, count: 1 }, sizeBytes).length);
      const at = (block - start) * DIGEST_SIZE_BYTES;
      // The bytes may have come from an older point, so only the digest shows that the copy has them now.
      if (Buffer.compare(digestOf(contents), digests.subarray(at, at + DIGEST_SIZE_BYTES)) === 0)
        found.set(block, contents);
    }
    return found;
  }

  async close(): Promise<void> {
    this.#isClosed = true;
    const files = [...this.#sums.values()].map(async (sums) => (await sums).close());
    await Promise.allSettled([...files, this.#reach.links.close()]);
  }

  /** Returns the blocks that the guest has not written here, and that differ from their sums. */
  async #damageAmong(store: BlockStore, vbd: VbdIndex, blocks: readonly BlockIndex[]): Promise<Damage[]> {
    const { domain, written, reader, refuseChanged } = this.#comparison;
    if (!this.#sums.has(vbd))
      this.#sums.set(vbd, this.#deps.domains.vbds.sums.read(domain.id, domain.vbds[vbd]!.name));
    const sums = await this.#sums.get(vbd)!;
    this.#written ??= written();
    let damage: Damage[] = [];
    for (const block of blocks) {
      if (sums.unknown.has(block) || this.#written[vbd]!.has(block)) continue;
      const [sum, liveSum] = [sums.get({ start: block, count: 1 })[0]!, await sumIn(store, block)];
      if (sum !== SUM_UNKNOWN && sum !== liveSum) damage.push({ block, sum, liveSum });
    }
    // A harvest lacks the writes in flight. In NBD mode, the log includes every write that the reads saw.
    for (const learnWrites of [() => reader?.harvest(), () => reader?.takeOver()]) {
      if (damage.length === 0) break;
      await learnWrites();
      this.#written = written();
      damage = damage.filter(({ block }) => !this.#written![vbd]!.has(block));
    }
    if (damage.length > 0) await refuseChanged?.();
    return damage;
  }
}

async function sumIn(store: BlockStore, block: BlockIndex): Promise<number> {
  const { offset, length } = byteRangeOf({ start: block, count: 1 }, store.sizeBytes);
  const contents = Buffer.allocUnsafe(length);
  await store.read(offset, contents, "bulk");
  return sumsOf(contents)[0]!;
}
