/**
 * Stores the blocks of each VM that are in doubt: a check has found two versions of them, and the operator has not
 * decided yet (CHECKS.md §24.9). A doubt names both versions by their checksums, so any host can tell which one it has.
 */

import { join } from "node:path";
import { z } from "zod";
import type { BlockIndex, Generation } from "../../../protocol/units.ts";
import type { HostPaths } from "../../config/host-paths.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { Log } from "../../system/log.ts";
import { DOUBTS_MAX, Doubt } from "./requests.ts";

/** `owner`: the VM's host that knows all these doubts. Absent while this host has to report some. */
const DoubtList = z.object({ owner: z.string().optional(), doubts: z.array(Doubt).readonly() });
export type DoubtList = z.infer<typeof DoubtList>;

/** A damaged block. `sum`: its stored checksum. `liveSum`: the checksum of the data just read. */
export type Damage = { block: BlockIndex; sum: number; liveSum: number };

type Lists = Record<string, DoubtList>;

type Stay = { id: string; generation: Generation };

export class Doubts {
  readonly #log: Log;
  readonly #file: JsonFile<Lists>;
  /** By VM: the blocks that were put back in its latest stay here, as `DISK BLOCK`. */
  readonly #putBack = new Map<string, { generation: Generation; blocks: Set<string> }>();

  constructor({ paths, log }: { paths: HostPaths; log: Log }) {
    this.#log = log;
    this.#file = new JsonFile<Lists>(join(paths.dataDir, "doubts.json"), {
      schema: z.record(z.string(), DoubtList),
      empty: {},
      onDamage: (error) => log.warn("the list of blocks in doubt is lost until the next check", { error }),
    });
  }

  get domains(): string[] {
    return Object.keys(this.#file.read());
  }

  listOf(domain: string): DoubtList | undefined {
    return this.#file.read()[domain];
  }

  of(domain: string): readonly Doubt[] {
    return this.listOf(domain)?.doubts ?? [];
  }

  /** Returns the doubts about one disk, by block. */
  ofDisk(domain: string, disk: string): Map<BlockIndex, Doubt[]> {
    return Map.groupBy(
      this.of(domain).filter((doubt) => doubt.disk === disk),
      ({ block }) => block,
    );
  }

  /** True if the VM's list has, or can take, all these doubts. */
  hasRoom(domain: string, doubts: readonly Doubt[]): boolean {
    return new Set([...this.of(domain), ...doubts].map(keyOf)).size <= DOUBTS_MAX;
  }

  /** Adds doubts that the VM's host may not know yet. */
  async add(domain: string, doubts: readonly Doubt[]): Promise<void> {
    if (doubts.length > 0) await this.change(domain, (list) => ({ doubts: joined(list?.doubts, doubts) }));
  }

  async remove(domain: string, isOver: (doubt: Doubt) => boolean): Promise<void> {
    if (this.of(domain).some(isOver))
      await this.change(
        domain,
        (list) => list && { ...list, doubts: list.doubts.filter((each) => !isOver(each)) },
      );
  }

  /** `names`: the new name of each renamed disk, by its former one. */
  async rename(domain: string, names: ReadonlyMap<string, string>): Promise<void> {
    const renamed = (doubt: Doubt): Doubt => ({ ...doubt, disk: names.get(doubt.disk) ?? doubt.disk });
    if (this.of(domain).some(({ disk }) => names.has(disk)))
      await this.change(domain, (list) => list && { ...list, doubts: list.doubts.map(renamed) });
  }

  /** Ends the doubts about these blocks, and remembers that: another host may still report a former owner's doubts. */
  async notePutBack({ id, generation }: Stay, disk: string, decided: ReadonlySet<BlockIndex>): Promise<void> {
    const known = this.#putBack.get(id);
    const blocks = known?.generation === generation ? known.blocks : new Set<string>();
    for (const block of decided) blocks.add(`${disk} ${block}`);
    this.#putBack.set(id, { generation, blocks });
    await this.remove(id, (doubt) => doubt.disk === disk && decided.has(doubt.block));
  }

  wasPutBack({ id, generation }: Stay, { disk, block }: Doubt): boolean {
    const known = this.#putBack.get(id);
    return known?.generation === generation && known.blocks.has(`${disk} ${block}`);
  }

  /** Replaces the VM's list, or deletes it. Never rejects: on a full disk the change holds until the daemon ends. */
  async change(domain: string, edit: (list: DoubtList | undefined) => DoubtList | undefined): Promise<void> {
    await this.#file
      .change(({ [domain]: list, ...others }) => {
        const next = edit(list);
        return this.#file.assume(next === undefined ? others : { ...others, [domain]: next });
      })
      .catch((error: unknown) =>
        this.#log.warn("the blocks in doubt could not be stored", { domain, error }),
      );
  }
}

/**
 * Returns both lists without repetitions. The first report of a doubt stays: a later one may take doubted bytes for
 * proven, because they have arrived on another host since.
 */
export function joined(known: readonly Doubt[] = [], added: readonly Doubt[]): Doubt[] {
  const same = Map.groupBy([...known, ...added], keyOf);
  return [...same.values()]
    .map(([first, ...later]) =>
      !first!.isKept && later.some(({ isKept }) => isKept) ? { ...first!, isKept: true } : first!,
    )
    .slice(0, DOUBTS_MAX);
}

function keyOf({ disk, block, liveSum, otherSum }: Doubt): string {
  return `${disk} ${block} ${liveSum} ${otherSum}`;
}

/** Returns the doubt about a live block that differs from its own checksum, `otherSum`. */
export function damageDoubt(versions: Omit<Doubt, "kind" | "isUnproven">): Doubt {
  return { ...versions, kind: "live-damaged", isUnproven: true };
}
