/** Opens a host's vbds for its daemon, with the real stores and logs on simulated files. */
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import type { PostCopyCounts, SourceMessage } from "../../protocol/messages.ts";
import { type BlockRun, blockCountOf, byteRangeOf, type Generation } from "../../protocol/units.ts";
import type { BlockStore } from "../../storage/blocks/block-store.ts";
import type { UnflushedBlocks } from "../../storage/blocks/unflushed-blocks.ts";
import { DirtyLog } from "../../storage/logs/dirty-log.ts";
import { MissingBlockStore } from "../../storage/logs/missing-block-store.ts";
import { PresenceLog } from "../../storage/logs/presence-log.ts";
import { TrackedBlockStore } from "../../storage/logs/tracked-block-store.ts";
import { type DiskFaults, SimBlockStore, SimByteFile, SimFile, type StoreOptions } from "./disk.ts";
import { OwnDisk, type TrackerKind } from "./own-disks.ts";
import type { Process } from "./process.ts";

/** One host's files in its current boot. */
export type HostFiles = { files: Map<string, SimFile>; bootId: string };

export type VbdParts = {
  process: Process;
  host: HostFiles;
  faults: DiskFaults;
  sizes: readonly number[];
  store: StoreOptions;
  regionBlocks: number;
  activeRegionsMax: number;
};

export function imageOf(host: HostFiles, vbd: number): SimFile | undefined {
  return host.files.get(`vbd-${vbd}`);
}

export function makeImages(host: HostFiles, sizes: readonly number[]): void {
  for (const [vbd, sizeBytes] of sizes.entries()) {
    if (imageOf(host, vbd) === undefined) host.files.set(`vbd-${vbd}`, new SimFile(sizeBytes));
  }
}

/** Opens the images alone, without the logs that a guest's writes need. */
export function openImages(parts: VbdParts): SimBlockStore[] {
  const { host, process, faults, sizes, store } = parts;
  return sizes.map((_, vbd) => new SimBlockStore(imageOf(host, vbd)!, process, faults, store));
}

function openFile({ host, process, faults }: VbdParts, name: string): SimByteFile {
  let file = host.files.get(name);
  if (file === undefined) host.files.set(name, (file = new SimFile(0)));
  return new SimByteFile(file, process, faults);
}

type LogIdentity = { vbd: number; generation: Generation };

function dirtyLogOptions(parts: VbdParts, { vbd, generation }: LogIdentity) {
  const { host, regionBlocks, activeRegionsMax, sizes } = parts;
  const blockCount = blockCountOf(sizes[vbd]!);
  return { blockCount, generation, bootId: host.bootId, regionBlocks, activeRegionsMax };
}

export async function createDirtyLogs(parts: VbdParts, generation: Generation): Promise<void> {
  for (const vbd of parts.sizes.keys()) {
    const file = openFile(parts, `dirty-${vbd}`);
    const log = await DirtyLog.create(file, dirtyLogOptions(parts, { vbd, generation }));
    await log.close({ clean: false });
  }
}

export async function createPresenceLogs(
  parts: VbdParts,
  options: {
    generation: Generation;
    migration: string;
    missing: readonly BlockBitmap[];
    unflushed: readonly BlockBitmap[];
  },
): Promise<void> {
  const { generation, migration, missing, unflushed } = options;
  const { bootId } = parts.host;
  for (const [vbd, blocks] of missing.entries()) {
    const file = openFile(parts, `presence-${vbd}`);
    const identity = { generation, migration, bootId };
    const log = await PresenceLog.create(file, { ...identity, missing: blocks, unflushed: unflushed[vbd]! });
    await log.close();
  }
}

type Blocks = Extract<SourceMessage, { type: "blocks" }>;

/**
 * Writes blocks that arrive before the handover to the image. They are always newer than the image's own, because the
 * source's messages arrive in order.
 */
export async function storeArrival(
  store: BlockStore,
  { runs, zeroes, data }: Blocks,
  unflushed: UnflushedBlocks,
): Promise<void> {
  let from = 0;
  for (const run of runs) {
    const { offset, length } = byteRangeOf(run, store.sizeBytes);
    await store.write(offset, data.subarray(from, from + length));
    unflushed.add(run);
    from += length;
  }
  for (const run of zeroes) {
    const { offset, length } = byteRangeOf(run, store.sizeBytes);
    await store.writeZeroes(offset, length, { mayUnmap: true });
    unflushed.add(run);
  }
}

type Stack = {
  tracked: TrackedBlockStore;
  missing: MissingBlockStore | undefined;
  untrusted: string | undefined;
};

export type Incoming = {
  migration: string;
  pull: (vbd: number, runs: readonly BlockRun[]) => void;
  complete: () => void;
};

/** The vbds of a domain that this host owns, with all the stores and logs through which its guest reaches them. */
export class GuestVbds {
  readonly generation: Generation;
  readonly #stacks: readonly Stack[];
  #fenceCount = 0;
  #isTracking = false;
  /** Set while a migration leaves the guest on its own disks. */
  #own: readonly OwnDisk[] | undefined;

  private constructor(generation: Generation, stacks: readonly Stack[]) {
    this.generation = generation;
    this.#stacks = stacks;
  }

  static async open(
    parts: VbdParts,
    options: { generation: Generation; incoming?: Incoming },
  ): Promise<GuestVbds> {
    const { generation, incoming } = options;
    const stacks: Stack[] = [];
    for (const [vbd, image] of openImages(parts).entries()) {
      const { log, untrusted } = await openDirtyLog(parts, { vbd, generation });
      let missing: MissingBlockStore | undefined;
      if (incoming !== undefined) {
        const presence = await PresenceLog.open(openFile(parts, `presence-${vbd}`), {
          generation,
          migration: incoming.migration,
          bootId: parts.host.bootId,
          blockCount: log.blockCount,
        });
        missing = new MissingBlockStore({
          store: image,
          presence,
          pull: (runs) => incoming.pull(vbd, runs),
          onComplete: () => {
            if (stacks.every((stack) => stack.missing?.missing.population === 0)) incoming.complete();
          },
        });
      }
      const tracked = new TrackedBlockStore({ store: missing ?? image, log });
      stacks.push({ tracked, missing, untrusted });
    }
    return new GuestVbds(generation, stacks);
  }

  store(vbd: number): BlockStore {
    return this.#own?.[vbd]?.store ?? this.#stacks[vbd]!.tracked;
  }

  written(vbd: number): BlockBitmap {
    return this.#stacks[vbd]!.tracked.written;
  }

  /** With a `tracker`, the guest uses its own disks until `switchDisks`. */
  startRounds(tracker?: TrackerKind): { written: BlockBitmap; untrusted?: string }[] {
    this.#isTracking = true;
    this.#own = tracker && this.#stacks.map(({ tracked }) => new OwnDisk(tracked, tracker));
    return this.#stacks.map(({ tracked, untrusted }) => {
      tracked.startRound();
      const written = tracked.written.clone();
      return untrusted === undefined ? { written } : { written, untrusted };
    });
  }

  stopRounds(): void {
    this.#isTracking = false;
    this.#own = undefined;
    for (const { tracked } of this.#stacks) tracked.stopRound();
  }

  roundOf(vbd: number): BlockBitmap | undefined {
    return this.#own === undefined ? this.#stacks[vbd]!.tracked.round : undefined;
  }

  takeRound({ isSkipped = false } = {}): BlockBitmap[] {
    const harvested = this.#own?.map((disk) => disk.harvest({ isSkipped }));
    return harvested ?? this.#stacks.map(({ tracked }) => tracked.takeRound());
  }

  /** Waits for the writes in flight, and returns the last harvest; undefined if the rounds have ended meanwhile. */
  async switchDisks(): Promise<BlockBitmap[] | undefined> {
    const own = this.#own;
    await Promise.all(this.#stacks.map(({ tracked }) => tracked.still()));
    const blocks = own === this.#own ? own?.map((disk) => disk.last()) : undefined;
    if (blocks !== undefined) this.#own = undefined;
    for (const { tracked } of this.#stacks) tracked.goOn();
    return blocks;
  }

  /**
   * Makes the vbds refuse further writes. Returns the blocks that were written since the last round (`dirty`) and
   * since the generation began (`written`). `durable` settles when all writes before the fence are on disk. If
   * `unfence` was called meanwhile, `dirty` is empty, and the next round returns those blocks.
   */
  async fence(): Promise<{ dirty: BlockBitmap[]; written: BlockBitmap[]; durable: Promise<void> }> {
    const fence = ++this.#fenceCount;
    await Promise.all(this.#stacks.map(({ tracked }) => tracked.fence()));
    const durable = this.flush();
    // The fence belongs to the export, which knows nothing of the writes to the guest's own disks.
    const isCurrent = fence === this.#fenceCount && this.#isTracking && this.#own === undefined;
    const written = this.#stacks.map(({ tracked }) => tracked.written.clone());
    return { dirty: isCurrent ? this.takeRound() : written.map(noneOf), written, durable };
  }

  unfence(): void {
    this.#fenceCount += 1;
    for (const { tracked } of this.#stacks) tracked.unfence();
  }

  async flush(): Promise<void> {
    await Promise.all(this.#stacks.map(({ tracked }) => tracked.flush()));
  }

  missing(): BlockBitmap[] {
    return this.#stacks.map(({ tracked, missing }) => missing?.missing.clone() ?? noneOf(tracked.written));
  }

  get isNothingMissing(): boolean {
    return this.#stacks.every(({ missing }) => missing === undefined || missing.missing.population === 0);
  }

  waitedFor(): { vbd: number; runs: readonly BlockRun[] }[] {
    return this.#stacks
      .map(({ missing }, vbd) => ({ vbd, runs: missing?.requestedAgain() ?? [] }))
      .filter(({ runs }) => runs.length > 0);
  }

  async arrive(message: Blocks): Promise<void> {
    // If no block of the vbd is missing, the arriving blocks come too late and are dropped.
    await this.#stacks[message.vbd]!.missing?.arrive(message.runs, message.zeroes, message.data);
  }

  counts(): PostCopyCounts {
    const counts = { pushed: 0, pulled: 0, superseded: 0, late: 0 };
    for (const { missing } of this.#stacks) {
      if (missing === undefined) continue;
      counts.pushed += missing.counts.pushed;
      counts.pulled += missing.counts.pulled;
      counts.superseded += missing.counts.superseded;
      counts.late += missing.counts.late;
    }
    return counts;
  }
}

function noneOf({ blockCount }: BlockBitmap): BlockBitmap {
  return new BlockBitmap(blockCount);
}

/**
 * Opens the log of written blocks. If the log cannot be trusted, makes a new one that says that every block is
 * written.
 */
async function openDirtyLog(
  parts: VbdParts,
  identity: LogIdentity,
): Promise<{ log: DirtyLog; untrusted: string | undefined }> {
  const { vbd } = identity;
  const options = dirtyLogOptions(parts, identity);
  const file = openFile(parts, `dirty-${vbd}`);
  const opening = await DirtyLog.open(file, options);
  if (opening.trusted) return { log: opening.log, untrusted: undefined };
  const log = await DirtyLog.create(file, options, BlockBitmap.full(options.blockCount));
  return { log, untrusted: opening.reason };
}
