/**
 * The `nbd` attachment: the VM always uses its disks through our NBD export, and our server tracks every write. It
 * works everywhere and without root; the price is the extra NBD hop.
 *
 * The stack of one disk, from the guest down:
 *
 *     export ── SpaceWaitingStore ── TrackedBlockStore ── CutStore ── (MissingBlockStore, post-copy) ── FileBlockStore
 *               waits for space      written blocks       snapshots    blocks not received yet          bytes
 *
 * In post-copy into a replica, an `UndoStore` lies just above the file.
 * A `FirstRequestStore` above these acts only when a guest boots, or comes from direct I/O.
 *
 * Backup tools read the disk through a second, read-only export. An export's name holds a random token and the
 * generation, so a client that knows the name from an earlier generation cannot reach the disk in a later one.
 */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import { type BlockRun, blockCountOf, type Generation } from "../../../protocol/units.ts";
import type { BlockStore, Completion } from "../../../storage/blocks/block-store.ts";
import type { Aside } from "../../../storage/blocks/cut.ts";
import { CutStore } from "../../../storage/blocks/cut-store.ts";
import type { FdBlockStore } from "../../../storage/blocks/fd-block-store.ts";
import { SpaceWaitingStore } from "../../../storage/blocks/space-waiting-store.ts";
import { FdByteFile } from "../../../storage/files/byte-file.ts";
import { lastChangeOf } from "../../../storage/files/file-identity.ts";
import { type HeldFile, usedPath } from "../../../storage/files/held-file.ts";
import { dropDeviceCaches } from "../../../storage/files/page-cache.ts";
import type { DirtyLogOptions } from "../../../storage/logs/dirty-log.ts";
import { DirtyLog } from "../../../storage/logs/dirty-log.ts";
import { MissingBlockStore } from "../../../storage/logs/missing-block-store.ts";
import { PresenceLog } from "../../../storage/logs/presence-log.ts";
import { TrackedBlockStore } from "../../../storage/logs/tracked-block-store.ts";
import type { VbdRecord } from "../../../storage/metadata/records.ts";
import type { ExportRegistry } from "../../../storage/nbd/export-registry.ts";
import type { MetadataContext } from "../../../storage/nbd/metadata-contexts.ts";
import { type Clock, systemClock } from "../../system/clock.ts";
import type {
  ArrivalCounts,
  ArrivedBlocks,
  Attachment,
  FencedWrites,
  GuestBond,
  WrittenBlocks,
} from "./attachment.ts";
import { openUngated } from "./copy-attachment.ts";
import { DomainCut, type PointAccess } from "./domain-cut.ts";
import { FirstRequestStore } from "./first-request-store.ts";
import { growWritesSince } from "./grown-log.ts";
import { SupersedingStore } from "./superseding-store.ts";
import type { VbdHolder } from "./vbd-holder.ts";
import { ThrottledStore, WriteThrottle } from "./write-throttle.ts";
import { WriteWitness } from "./write-witness.ts";
import type { WritesSince } from "./writes-since.ts";

export type NbdVbd = {
  name: string;
  /** Only a name: it may lead to another file by now. Use `openCopy` or `usedPath` to reach the disk. */
  path: string;
  held?: HeldFile;
  /**
   * The disk's size. Only an attachment's `grow` changes it. All users of the disk share this object, so they see the
   * new size.
   */
  sizeBytes: number;
  /** The file is a qcow2 image, and may be shorter than the disk. */
  isQcow2?: true;
  /** The name of the image's backing file. */
  layer?: string;
  /** The file as it was when it was last closed, if it was closed cleanly. */
  identity?: VbdRecord["identity"];
  exportName: string;
  dirtyLogPath: string;
  presenceLogPath: string;
};

export type NbdAttachmentOptions = {
  vbds: readonly NbdVbd[];
  generation: Generation;
  bootId: string;
  exports: ExportRegistry;
  guest?: GuestBond;
  /** The clock by which the VM's writes are slowed. */
  clock?: Clock;
  /**
   * True if the disks are exported before this host owns the VM, during a handover. If the guest writes nevertheless,
   * the write waits until `unfence` is called, or fails at `close`. This only happens if an operator resumes the guest
   * too early; an immediate error would break the guest's file systems.
   */
  held?: boolean;
  /**
   * The ids of the trackers, in QEMU or in the kernel, that can still report which blocks the guest wrote while it used
   * its disks directly. `any`: the trackers are not known yet, because QEMU does not answer. Every tracker that a
   * disk's log names is then assumed to exist.
   */
  trackers?: readonly string[] | "any";
  /**
   * Per disk: why it may have been written to without a record in its log; undefined if there is no such reason. With a
   * reason, every block counts as written.
   */
  untrustedReasons?: readonly (string | undefined)[];
  /**
   * True if the hypervisor handles a full file system by itself. It then gets the error at once. If the write waited in
   * our server instead, the hypervisor could not switch the disk to another file or export.
   */
  tellsOfFullDisk?: boolean;
  /** Called when the file system with the disk's file has become full, and again when it has space. */
  onFullDisk?(vbd: NbdVbd, isFull: boolean): void;
  /** Only set in post-copy, that is, while the VM runs here and the source still has to send some of its blocks. */
  incoming?: {
    migration: string;
    /**
     * Returns the disk's log of missing blocks if the log is open already. The attachment then uses this open log, and
     * closes it at the end.
     */
    presence?(vbd: VbdIndex): PresenceLog | undefined;
    /** Returns a store in front of the disk's file, which keeps the replica's recovery point. */
    undo?(vbd: VbdIndex, file: BlockStore): Promise<BlockStore>;
    pull(vbd: VbdIndex, runs: readonly BlockRun[]): void;
    /** Called with received blocks, also with those that the guest has overwritten already. */
    received?(vbd: VbdIndex, blocks: ArrivedBlocks): void;
    complete(): void;
    /** For tests: called when a guest's write over a missing block was issued but not acknowledged yet. */
    superseding?(): Promise<void> | undefined;
  };
  /** Collects the blocks that the VM has written since its last recovery point. */
  since?: WritesSince;
  /** The NBD metadata contexts that a disk's export offers besides `base:allocation`. */
  contexts?: (vbd: VbdIndex, written: () => BlockBitmap) => readonly MetadataContext[];
};

type Stack = {
  vbd: NbdVbd;
  file: FdBlockStore;
  cuts: CutStore;
  tracked: TrackedBlockStore;
  missing: MissingBlockStore | undefined;
  log: DirtyLog;
  untrusted: string | undefined;
  /** The last change of the disk's file or device, as `lastChangeOf` returned it when the disk was opened. */
  asOpened: string;
  witness: WriteWitness;
};

/** The parts of the stacks that only the guest's requests pass. */
type GuestStores = {
  throttle: WriteThrottle;
  waiting: readonly SpaceWaitingStore[];
  doors: readonly FirstRequestStore[];
};

export class NbdAttachment implements Attachment {
  readonly generation: Generation;
  readonly way = "nbd";
  readonly #exports: ExportRegistry;
  readonly #stacks: readonly Stack[];
  /** Per disk: the store in which writes wait while the file system is full. */
  readonly #waiting: readonly SpaceWaitingStore[];
  readonly #doors: readonly FirstRequestStore[];
  readonly #throttle: WriteThrottle;
  readonly #since: WritesSince | undefined;
  readonly #incoming: NbdAttachmentOptions["incoming"];
  /** True until the handover, if the disks were exported before it. */
  #isStaged: boolean;
  /** How many calls of `whileStill` hold the writes back. */
  #stillCount = 0;
  #closing: Promise<void> | undefined;

  private constructor(
    { generation, exports, since, incoming, held = false }: NbdAttachmentOptions,
    stacks: readonly Stack[],
    { throttle, waiting, doors }: GuestStores,
  ) {
    this.generation = generation;
    this.#throttle = throttle;
    this.#waiting = waiting;
    this.#doors = doors;
    this.#exports = exports;
    this.#stacks = stacks;
    this.#since = since;
    this.#incoming = incoming;
    this.#isStaged = held;
    for (const { vbd, untrusted } of stacks)
      if (untrusted !== undefined) since?.lose(`the disk ${vbd.name} may have changed: ${untrusted}`);
  }

  /** Opens and exports all disks. If one fails, the others are closed again. */
  static async open(options: NbdAttachmentOptions): Promise<NbdAttachment> {
    // Open the disks in parallel: the guest is frozen meanwhile if it is being migrated, and each disk may have to wait
    // for its storage.
    const opened = await Promise.allSettled(
      options.vbds.map((vbd, index) => openStack(index, vbd, options, () => arrived())),
    );
    const stacks = opened.flatMap((result) => (result.status === "fulfilled" ? [result.value] : []));
    const failure = opened.find((result) => result.status === "rejected");
    if (failure !== undefined) {
      for (const stack of stacks) await closeStack(stack);
      throw failure.reason;
    }
    const throttle = new WriteThrottle(options.clock ?? systemClock);
    const isWhole = (): boolean =>
      stacks.every(({ missing }) => missing === undefined || missing.missing.population === 0);
    const arrived = (): void => {
      if (!isWhole()) return;
      coverEach(stacks);
      options.incoming?.complete();
    };
    if (isWhole()) coverEach(stacks);
    const waiting: SpaceWaitingStore[] = [];
    const doors: FirstRequestStore[] = [];
    for (const [index, { vbd, tracked, log, witness }] of stacks.entries()) {
      if (options.held === true) tracked.hold();
      const contexts = options.contexts;
      const both = {
        ...exportFacts(vbd, options.generation),
        ...(contexts === undefined ? {} : { contexts: () => contexts(index, () => log.written) }),
      };
      const { exports, tellsOfFullDisk = false, onFullDisk } = options;
      const name = vbd.exportName;
      const flush = (): Completion => tracked.flushWritten();
      // A guest that is being frozen must not wait for the note: `fence` takes it.
      const throttled = new ThrottledStore(tracked, throttle, () =>
        tracked.round === undefined ? witness.afterFlush(flush) : flush(),
      );
      const patient = new SpaceWaitingStore(throttled, (isFull) => {
        onFullDisk?.(vbd, isFull);
        // While the file system was full, the log may have given up its exact list of written blocks on disk. There is
        // space now, so store the list again. Ignore an error, because the log also works without the list.
        if (!isFull) log.storeMapAgain().catch(() => undefined);
      });
      waiting.push(patient);
      const store = new FirstRequestStore(tellsOfFullDisk ? throttled : patient);
      doors.push(store);
      // A guest that is killed, or ignores flushes, ends without one.
      const onDisconnect = (): void => void witness.note();
      exports.add({ ...both, name, store, readOnly: false, onDisconnect });
      exports.add({ ...both, name: readersNameOf(name), store: tracked, readOnly: true });
    }
    return new NbdAttachment(options, stacks, { throttle, waiting, doors });
  }

  store(vbd: VbdIndex): BlockStore {
    return this.#stacks[vbd]!.tracked;
  }

  get points(): PointAccess {
    return {
      begin: async () => undefined,
      end: async () => undefined,
      since: this.#since,
      addWritten: (blocks) => this.addWritten(blocks),
      writeIfUnwritten: (vbd, offset, data) => this.#stacks[vbd]!.tracked.writeIfUnwritten(offset, data),
      cut: (blocks, asideOf) => this.#cut(blocks, asideOf),
    };
  }

  #cut(blocks: () => readonly BlockBitmap[], asideOf: (vbd: VbdIndex) => Aside): Promise<DomainCut> {
    const stores = this.#stacks.map(({ cuts }) => cuts);
    return this.whileStill(() => DomainCut.of(stores, blocks(), asideOf));
  }

  /** Holds new writes back, waits until none is in flight on any disk, and calls `work`, which must be synchronous. */
  async whileStill<T>(work: () => T): Promise<T> {
    this.#stillCount += 1;
    try {
      await Promise.all(this.#stacks.map(({ tracked }) => tracked.still()));
      return work();
    } finally {
      this.#stillCount -= 1;
      if (this.#stillCount === 0) for (const { tracked } of this.#stacks) tracked.goOn();
    }
  }

  // The next three methods do nothing: with this attachment, the guest's I/O always goes through our exports.

  async beginWindow(): Promise<void> {}

  async endWindow(): Promise<void> {}

  async harvest(): Promise<void> {}

  startRounds(): readonly WrittenBlocks[] {
    this.#throttle.startMeasuring();
    return this.#stacks.map(({ tracked, untrusted }) => {
      tracked.startRound();
      const written = tracked.written.clone();
      return untrusted === undefined ? { written } : { written, untrusted };
    });
  }

  takeRound(): readonly BlockBitmap[] {
    return this.#stacks.map(({ tracked }) => tracked.takeRound());
  }

  roundOf(vbd: VbdIndex): BlockBitmap | undefined {
    return this.#stacks[vbd]!.tracked.round;
  }

  throttleWrites(share: number): void {
    if (share < 1) this.#throttle.limitTo(share);
    else this.#throttle.lift();
  }

  async expectFreeze(): Promise<void> {
    await Promise.all(this.#stacks.map(({ log }) => log.coverAll()));
  }

  stopRounds(): void {
    this.#throttle.lift();
    for (const { tracked } of this.#stacks) tracked.stopRound();
    coverEach(this.#stacks);
  }

  async fence(): Promise<FencedWrites> {
    await Promise.all(this.#stacks.map(({ tracked }) => tracked.fence()));
    const durable = this.flush();
    // This line only avoids an unhandled rejection. The caller handles the error when it awaits `durable`.
    durable.catch(() => undefined);
    for (const { witness } of this.#stacks) witness.afterFlush(() => durable).catch(() => undefined);
    return { dirty: this.takeRound(), written: this.written(), durable };
  }

  unfence(): void {
    this.#isStaged = false;
    for (const { tracked } of this.#stacks) tracked.unfence();
  }

  async flush(): Promise<void> {
    await Promise.all(this.#stacks.map(({ tracked }) => tracked.flush()));
  }

  written(): readonly BlockBitmap[] {
    return this.#stacks.map(({ tracked }) => tracked.written.clone());
  }

  writtenOf(vbd: VbdIndex): BlockBitmap {
    return this.#stacks[vbd]!.tracked.written;
  }

  untrusted(): readonly (string | undefined)[] {
    return this.#stacks.map(({ untrusted }) => untrusted);
  }

  async distrustChanged(): Promise<void> {
    // Flush first: `lastChangeOf` does not notice writes that are still in the page cache and have not reached the
    // device.
    await this.flush();
    const reason =
      "its VM stopped outside Sojourn's control, and another process may have written to it since";
    const changed = new Set<Stack>();
    for (const stack of this.#stacks) {
      const isWritten = await stack.witness.takeOthers();
      if (isWritten || (await lastChangeOf(usedPath(stack.vbd))) !== stack.asOpened) changed.add(stack);
    }
    await this.#distrustWritten(changed, reason);
  }

  async whileBooting(boot: () => Promise<void>): Promise<void> {
    const reason = "another program wrote to it while its VM was being started";
    for (const [vbd, stack] of this.#stacks.entries()) {
      // In post-copy, arriving blocks change the file all the time.
      if ((stack.missing?.missing.population ?? 0) > 0) continue;
      await stack.witness.note();
      let isWritten = false;
      // The guest's first request comes after the hypervisor's hooks, and before any write of this process.
      this.#doors[vbd]!.expect(async () => {
        isWritten ||= await stack.witness.takeOthers();
        if (isWritten) await this.#distrustWritten(new Set([stack]), reason);
      });
    }
    await boot();
    await Promise.all(this.#doors.map((door) => door.catchUp()));
  }

  get witnesses(): readonly WriteWitness[] {
    return this.#stacks.map(({ witness }) => witness);
  }

  async #distrustWritten(changed: ReadonlySet<Stack>, reason: string): Promise<void> {
    await dropDeviceCaches([...changed].map(({ vbd }) => usedPath(vbd)));
    // Do this even if the disk is already untrusted: a recovery point or backup may have compared it since.
    if (changed.size > 0) this.#since?.lose(reason);
    await this.distrust(reason, (stack) => stack.untrusted === undefined && changed.has(stack));
  }

  async grow(sizesBytes: readonly number[]): Promise<void> {
    for (const [index, { vbd, tracked, witness }] of this.#stacks.entries()) {
      const sizeBytes = sizesBytes[index]!;
      if (sizeBytes === vbd.sizeBytes) continue;
      await tracked.grow(sizeBytes);
      growWritesSince(this.#since, vbd, { index, sizeBytes });
      vbd.sizeBytes = sizeBytes;
      await witness.renew();
    }
  }

  // The next methods are for `WindowedAttachment`, which uses this object only while the guest is on our exports.

  /**
   * Moves the guest to these exports. Afterwards the host's page cache has no old pages of the disks that the guest has
   * written with direct I/O (page-cache.ts): it would read them, and its write to a part of such a page would put the old
   * rest back on the disk. If it rejects, the guest has not moved.
   */
  async receiveGuest(holder: Pick<VbdHolder, "directDisks" | "dropsOldPages" | "toExports">): Promise<void> {
    const direct = holder.dropsOldPages ? [] : await holder.directDisks();
    const drop = (vbd: VbdIndex): Promise<void> => this.#stacks[vbd]!.file.dropAllCached();
    // Drop the cache now too, so that the guest waits for little.
    await Promise.all(direct.map(drop));
    // QEMU completes its direct writes before it sends the export a request.
    for (const vbd of direct) this.#doors[vbd]!.expect(() => drop(vbd));
    await holder.toExports();
    await Promise.all(direct.map((vbd) => this.#doors[vbd]!.catchUp()));
    await this.renewWitnesses();
  }

  /** Call this after a change of the files that did not pass these stores, and that needs no further record. */
  async renewWitnesses(): Promise<void> {
    await Promise.all(this.witnesses.map((witness) => witness.renew()));
  }

  /** While `keepsSpace` is true, blocks that the guest discards or zeroes keep their disk space. */
  async keepSpace(keepsSpace: boolean): Promise<void> {
    await Promise.all(this.#stacks.map(({ file }) => file.keepSpace(keepsSpace)));
  }

  /** Per disk: the id of the tracker that recorded writes which bypassed our export; empty if there is none. */
  trackers(): readonly string[] {
    return this.#stacks.map(({ log }) => log.owner);
  }

  /**
   * Durably notes in each disk's log the id of the tracker that records writes which bypass our export; an empty id if
   * there is none.
   */
  async setTracker(tracker: string): Promise<void> {
    await Promise.all(this.#stacks.map(({ log }) => log.setOwner(tracker)));
  }

  /**
   * Adds blocks to the logs that the guest wrote directly, not through our exports. They are durable when this
   * resolves.
   */
  async addWritten(written: readonly BlockBitmap[]): Promise<void> {
    this.#since?.union(written);
    for (const [vbd, { log }] of this.#stacks.entries()) await log.add(written[vbd]!);
  }

  /**
   * Counts every block as written, because the guest has written directly to its disks and we do not know where.
   * Durable when it resolves.
   */
  async distrust(reason: string, which: (stack: Stack) => boolean = () => true): Promise<void> {
    const stacks = this.#stacks.filter(which);
    if (stacks.length > 0) this.#since?.lose(reason);
    // Set the reason on all disks before the first log is written: if that fails, none of the disks can be trusted.
    for (const stack of stacks) stack.untrusted = reason;
    for (const { log } of stacks) await log.add(BlockBitmap.full(log.blockCount));
  }

  missing(): readonly BlockBitmap[] {
    return this.#stacks.map(
      ({ missing, vbd }) => missing?.missing.clone() ?? new BlockBitmap(blockCountOf(vbd.sizeBytes)),
    );
  }

  counts(): ArrivalCounts {
    const counts = { pushed: 0, pulled: 0, superseded: 0, late: 0 };
    for (const { missing } of this.#stacks) {
      if (missing === undefined) continue;
      for (const name of Object.keys(counts) as (keyof ArrivalCounts)[]) counts[name] += missing.counts[name];
    }
    return counts;
  }

  async arrive(vbd: VbdIndex, { runs, zeroes, data }: ArrivedBlocks): Promise<void> {
    const { missing, witness } = this.#stacks[vbd]!;
    // No block is missing any more, so the received blocks are late. Drop them.
    if (missing === undefined) return;
    try {
      await this.#waiting[vbd]!.perform(() => missing.arrive(runs, zeroes, data));
    } finally {
      witness.add();
    }
    this.#incoming?.received?.(vbd, { runs, zeroes, data });
  }

  waitForSpace(): readonly VbdIndex[] {
    return this.#waiting.flatMap(({ isWaiting }, vbd) => (isWaiting ? [vbd] : []));
  }

  stopWaiting(): void {
    for (const waiting of this.#waiting) waiting.refuseWaiting();
    for (const { missing } of this.#stacks) missing?.refuseWaiting();
  }

  waitedFor(): readonly { vbd: VbdIndex; runs: readonly BlockRun[] }[] {
    return this.#stacks
      .map(({ missing }, vbd) => ({ vbd, runs: missing?.requestedAgain() ?? [] }))
      .filter(({ runs }) => runs.length > 0);
  }

  close(): Promise<void> {
    this.#closing ??= this.#close();
    return this.#closing;
  }

  async #close(): Promise<void> {
    // Fail the requests that still wait for disk space or for `unfence`. An export can only be closed when its last
    // request is answered.
    for (const waiting of this.#waiting) waiting.refuseWaiting();
    for (const { tracked } of this.#stacks) tracked.refuseHeld();
    // Without the handover, no missing block arrives. After it, the guest runs and must get no error.
    if (this.#isStaged) for (const { missing } of this.#stacks) missing?.refuseWaiting();
    const names = this.#stacks.flatMap(({ vbd: { exportName } }) => [exportName, readersNameOf(exportName)]);
    await Promise.all(names.map((name) => this.#exports.remove(name)));
    for (const stack of this.#stacks) await closeStack(stack);
  }
}

/**
 * Announces the exports that `NbdAttachment.open` will add later. A hypervisor can already connect to them, but its
 * requests wait until then.
 */
export function reserveExports(
  exports: ExportRegistry,
  vbds: readonly Pick<NbdVbd, "name" | "sizeBytes" | "exportName">[],
  generation: Generation,
): void {
  for (const vbd of vbds) {
    const { exportName: name, sizeBytes } = vbd;
    exports.reserve({ ...exportFacts(vbd, generation), name, sizeBytes, readOnly: false });
  }
}

function exportFacts({ name }: Pick<NbdVbd, "name">, generation: Generation) {
  return { description: `disk ${name}, generation ${generation}`, canMultiConn: true, listed: false };
}

/** The name of the disk's read-only export, for backup tools. */
export function readersNameOf(exportName: string): string {
  return `${exportName}-read`;
}

async function openStack(
  index: VbdIndex,
  vbd: NbdVbd,
  options: NbdAttachmentOptions,
  arrived: () => void,
): Promise<Stack> {
  const { generation, bootId, incoming, trackers = [], untrustedReasons = [], since } = options;
  const witness = new WriteWitness(vbd);
  const landed = (start: number, count: number): void => {
    witness.add();
    since?.add(index, start, count);
  };
  const blockCount = blockCountOf(vbd.sizeBytes);
  const file = openUngated(vbd);
  const below = await Promise.resolve(incoming?.undo?.(index, file) ?? file).catch(async (error: unknown) => {
    await file.close();
    throw error;
  });
  const asOpened = await lastChangeOf(usedPath(vbd));
  // A note flushes a device, which would hold up an arriving guest. That guest's first flush brings one.
  if (incoming === undefined) void witness.note();
  // A guest that has just arrived writes to many places of its disks at first. Mark the whole disk as being written in
  // the log now, so that these writes do not have to wait for the log.
  const coversAll = incoming !== undefined;
  const logOptions = { generation, bootId, blockCount, owners: trackers, coversAll };
  const { log, untrusted } = await openDirtyLog(vbd.dirtyLogPath, logOptions, untrustedReasons[index]);
  if (incoming === undefined) {
    const cuts = new CutStore(file);
    const tracked = new TrackedBlockStore({ store: cuts, log, landed });
    return { vbd, file, cuts, tracked, missing: undefined, log, untrusted, asOpened, witness };
  }
  const identity = { generation, bootId, blockCount, migration: incoming.migration };
  const presence =
    incoming.presence?.(index) ?? (await PresenceLog.open(FdByteFile.open(vbd.presenceLogPath), identity));
  const missing = new MissingBlockStore({
    store: below,
    presence,
    pull: (runs) => incoming.pull(index, runs),
    onComplete: arrived,
  });
  const { superseding } = incoming;
  const store = superseding === undefined ? missing : new SupersedingStore(missing, superseding);
  const cuts = new CutStore(store);
  const tracked = new TrackedBlockStore({ store: cuts, log, landed });
  return { vbd, file, cuts, tracked, missing, log, untrusted, asOpened, witness };
}

/**
 * Undoes `coverAll`, which lets writes go on without waiting for the log of written blocks. From now on, a write to
 * new blocks waits again until the log has recorded it. Ignores an error: a log that cannot be written also refuses
 * the next write.
 */
function coverEach(stacks: readonly Stack[]): void {
  for (const { log } of stacks) log.coverEach().catch(() => undefined);
}

/**
 * Opens the log of written blocks. If the log or its tracker cannot be trusted, every block counts as written, and
 * `untrusted` says why.
 */
async function openDirtyLog(
  path: string,
  options: DirtyLogOptions,
  untrustedReason: string | undefined,
): Promise<{ log: DirtyLog; untrusted: string | undefined }> {
  const file = FdByteFile.open(path);
  const opened = await DirtyLog.open(file, options);
  if (opened.trusted && untrustedReason === undefined) return { log: opened.log, untrusted: undefined };
  const log = await DirtyLog.create(file, options, BlockBitmap.full(options.blockCount));
  return { log, untrusted: opened.trusted ? untrustedReason : opened.reason };
}

async function closeStack({ tracked, log, witness }: Stack): Promise<void> {
  await witness.note();
  await tracked.close();
  await log.close({ clean: true });
}
