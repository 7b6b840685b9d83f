/** Keeps a comparison by hashes from copying damage of a live disk over the other host's sound blocks (CHECKS.md §24.7). */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { DIGEST_SIZE_BYTES } from "../../../protocol/limits.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import { type BlockIndex, byteRangeOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { digestOf } from "../../../storage/blocks/digests.ts";
import { SUM_UNKNOWN, sumsOf } from "../../../storage/sums/block-sum.ts";
import type { SumFile } from "../../../storage/sums/sum-file.ts";
import type { DataDeps } from "../deps.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { ComparedDigests, Comparison, ComparisonGuard } from "../transfer/block-reader.ts";
import type { CheckLinks } from "./check-links.ts";
import { type KeepingDeps, keepBlocks } from "./kept-blocks.ts";
import { fetchMatching } from "./matching-blocks.ts";

type Deps = KeepingDeps & DataDeps<"log"> & { domains: HostDomains };
type Damage = { block: BlockIndex; sum: number; liveSum: number };

export class SoundBlocksGuard implements ComparisonGuard {
  readonly #deps: Deps;
  readonly #comparison: Comparison;
  readonly #links: CheckLinks;
  readonly #sums = new Map<VbdIndex, Promise<SumFile>>();
  #written: readonly BlockBitmap[] | undefined;
  #isClosed = false;

  constructor(deps: Deps, comparison: Comparison, links: CheckLinks) {
    this.#deps = deps;
    this.#comparison = comparison;
    this.#links = links;
  }

  async toSend(
    store: BlockStore,
    { vbd, level, start, digests, differing }: ComparedDigests,
  ): Promise<number[]> {
    if (level !== "block" || differing.length === 0 || this.#isClosed) return differing;
    const damage = await this.#damageAmong(store, vbd, differing);
    if (damage.length === 0) return differing;
    const {
      domain: { id: domain, generation, vbds },
      host,
    } = this.#comparison;
    const { name: disk } = vbds[vbd]!;
    const wanted = new Map(damage.map(({ block, sum }) => [block, sum]));
    const matching = await fetchMatching(
      this.#links,
      { domain, generation, hosts: [host] },
      { disk, wanted },
    );
    const spared = damage.flatMap(({ block, liveSum }) => {
      const { length } = byteRangeOf({ start: block, count: 1 }, store.sizeBytes);
      const contents = matching.get(block)?.subarray(0, length);
      const at = (block - start) * DIGEST_SIZE_BYTES;
      // The bytes may have come from an older point, so only the digest shows that the copy has them now.
      const isThere =
        contents && Buffer.compare(digestOf(contents), digests.subarray(at, at + DIGEST_SIZE_BYTES)) === 0;
      return isThere ? [{ block, contents, liveSum }] : [];
    });
    this.#deps.log.error("a live disk differs from its checksums", { domain, disk, blocks: damage.length });
    await keepBlocks(this.#deps, { domain, disk, kind: "live-damaged" }, spared);
    if (spared.length < damage.length) this.#deps.domains.vbds.sums.onDamage(domain);
    const unsent = new Set(spared.map(({ block }) => block));
    return differing.filter((block) => !unsent.has(block));
  }

  async close(): Promise<void> {
    this.#isClosed = true;
    const files = [...this.#sums.values()].map(async (sums) => (await sums).close());
    await Promise.allSettled([...files, this.#links.close()]);
  }

  /** Returns the blocks that the guest has not written here, and that differ from their sums. */
  async #damageAmong(store: BlockStore, vbd: VbdIndex, blocks: readonly BlockIndex[]): Promise<Damage[]> {
    const { domain, written } = this.#comparison;
    if (!this.#sums.has(vbd))
      this.#sums.set(vbd, this.#deps.domains.vbds.sums.read(domain.id, domain.vbds[vbd]!.name));
    const sums = await this.#sums.get(vbd)!;
    this.#written ??= written();
    const damage: Damage[] = [];
    for (const block of blocks) {
      if (sums.unknown.has(block) || this.#written[vbd]!.has(block)) continue;
      const run = { start: block, count: 1 };
      const { offset, length } = byteRangeOf(run, store.sizeBytes);
      const contents = Buffer.allocUnsafe(length);
      await store.read(offset, contents, "bulk");
      const [sum, liveSum] = [sums.get(run)[0]!, sumsOf(contents)[0]!];
      if (sum !== SUM_UNKNOWN && sum !== liveSum) damage.push({ block, sum, liveSum });
    }
    // Writes are logged before they reach the disk, so the log now includes every write that the reads saw.
    if (damage.length > 0) this.#written = written();
    return damage.filter(({ block }) => !this.#written![vbd]!.has(block));
  }
}
