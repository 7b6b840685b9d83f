/**
 * Compares the blocks that a point, a migration, a backup or an export reads from a live disk with their sums
 * (CHECKS.md §24.10). Only blocks that the guest has not written here have one. A block that fails becomes a doubt, and
 * the reader gets the sound bytes if a host has them.
 */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { toType } from "../../../protocol/command-text.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import type { BlockIndex } from "../../../protocol/units.ts";
import type { BlockStore, Completion } from "../../../storage/blocks/block-store.ts";
import type { SumFile } from "../../../storage/sums/sum-file.ts";
import type { DataDeps } from "../deps.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { LiveReading, ReadChecker } from "../transfer/read-checker.ts";
import type { Reach } from "./check-runs.ts";
import { CheckedStore, type Disk, SearchedStore } from "./checked-store.ts";
import { type Damage, type Doubts, damageDoubt } from "./doubts.ts";
import { type KeepingDeps, keepBlocks } from "./kept-blocks.ts";
import { DOUBTS_MAX, type Doubt } from "./requests.ts";

type Deps = KeepingDeps &
  DataDeps<"log"> & {
    domains: HostDomains;
    doubts: Doubts;
    sharing: { introduce(domain: string, host: string): Promise<void> };
  };

export class CheckedReads implements ReadChecker {
  readonly #deps: Deps;
  readonly #reading: LiveReading;
  readonly #reach: Reach;
  readonly #sums = new Map<VbdIndex, SumFile>();
  readonly #opening = new Map<VbdIndex, Promise<void>>();
  readonly #unmended = new Map<VbdIndex, Map<BlockIndex, number>>();
  /** The doubts from after a handover. */
  readonly #late: Doubt[] = [];
  #isClosed = false;

  constructor(deps: Deps, reading: LiveReading, reach: Reach) {
    this.#deps = deps;
    this.#reading = reading;
    this.#reach = reach;
  }

  checked(vbd: VbdIndex, store: BlockStore, withheld?: BlockBitmap): BlockStore {
    return new CheckedStore(store, this.#diskOf(vbd, withheld));
  }

  searched(vbd: VbdIndex, store: BlockStore): BlockStore {
    return new SearchedStore(store, this.#diskOf(vbd));
  }

  #diskOf(vbd: VbdIndex, withheld?: BlockBitmap): Disk {
    const sums = this.#sums;
    return {
      open: () => this.#open(vbd),
      get sums() {
        return sums.get(vbd);
      },
      written: () => (this.#isClosed ? undefined : this.#reading.written(vbd)),
      treat: async (damage) => {
        if (withheld === undefined) return this.#treat(vbd, damage);
        for (const { block } of damage) withheld.add(block);
        return new Map();
      },
    };
  }

  unmended(vbd: VbdIndex): ReadonlyMap<BlockIndex, number> {
    return this.#unmended.get(vbd) ?? new Map();
  }

  async close(): Promise<void> {
    this.#isClosed = true;
    // Only now: the VM's host would end the doubt about a block that it does not have yet.
    void this.#reach.raise(this.#late.splice(0));
    await Promise.allSettled(this.#opening.values());
    await Promise.allSettled([...this.#sums.values().map((sums) => sums.close()), this.#reach.links.close()]);
  }

  #open(vbd: VbdIndex): Completion {
    if (this.#sums.has(vbd)) return;
    const { id, vbds, generation } = this.#reading.domain;
    const open = async (): Promise<void> =>
      void this.#sums.set(vbd, await this.#deps.domains.vbds.sums.read(id, vbds[vbd]!.name, { generation }));
    if (!this.#opening.has(vbd)) this.#opening.set(vbd, open());
    return this.#opening.get(vbd);
  }

  async #treat(vbd: VbdIndex, damage: readonly Damage[]): Promise<Map<BlockIndex, Uint8Array>> {
    const { doubts, domains, sharing, log } = this.#deps;
    const { domain: record, host, refuseChanged } = this.#reading;
    const [domain, disk] = [record.id, record.vbds[vbd]!.name];
    const isLate = (): boolean => this.#reading.isHandedOver?.() === true;
    if (!isLate()) await refuseChanged?.();
    log.error("a live disk differs from its checksums", { domain, disk, blocks: damage.length });
    const wanted = new Map(damage.map(({ block, sum }) => [block, sum]));
    const sound = await this.#reach.fetch({ disk, wanted }).catch((error: unknown) => {
      if (!isLate()) throw error;
      return new Map<BlockIndex, Uint8Array>();
    });
    const raised = damage.map(({ block, sum, liveSum }) =>
      damageDoubt({ disk, block, liveSum, otherSum: sum }),
    );
    if (isLate()) {
      this.#late.push(...raised.slice(0, DOUBTS_MAX - this.#late.length));
      return sound;
    }
    // Each new doubt has all the VM's doubts read again, so do not offer any to a full list.
    if (doubts.of(domain).length < DOUBTS_MAX) await this.#reach.raise(raised);
    const hasRoom = doubts.hasRoom(domain, raised);
    const kept = damage.flatMap(({ block, liveSum }) => {
      const contents = sound.get(block);
      return contents === undefined ? [] : [{ block, contents, liveSum }];
    });
    // Go on without spare space: the reader gets the sound bytes all the same, and a later check keeps them.
    await keepBlocks(this.#deps, { domain, disk, kind: "live-damaged" }, kept).catch((error: unknown) =>
      log.warn("sound blocks could not be kept aside", { domain, disk, error }),
    );
    if (kept.length === damage.length) return sound;
    domains.vbds.sums.onDamage(domain);
    if (!hasRoom)
      throw new Error(
        `the disk ${disk} has more damaged blocks than can be in doubt, and no host that answers has their right bytes; restore a backup, or take the disk as it is with ${toType`sojourn check ${record.name}`} and then ${toType`sojourn check ${record.name} --accept`}`,
      );
    const unmended = this.#unmended.get(vbd) ?? new Map<BlockIndex, number>();
    for (const [block, sum] of wanted) if (!sound.has(block)) unmended.set(block, sum);
    this.#unmended.set(vbd, unmended);
    // The receiver has to hear of the doubt before it has the block, because this host may be lost next.
    if (host !== undefined) await sharing.introduce(domain, host);
    return sound;
  }
}
