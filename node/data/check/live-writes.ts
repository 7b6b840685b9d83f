/** Reads and extends the record of the written blocks of one live disk, whether its VM runs or is off. */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import { type BlockIndex, blockCountOf } from "../../../protocol/units.ts";
import { FdByteFile } from "../../../storage/files/byte-file.ts";
import { DirtyLog } from "../../../storage/logs/dirty-log.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { SUM_UNKNOWN } from "../../../storage/sums/block-sum.ts";
import type { Attachment } from "../attachment/attachment.ts";
import type { DataDeps } from "../deps.ts";
import { showsWrite } from "../domains/disks/vbd-identity.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { refuseMissingDisk } from "../layers/layer-check.ts";
import type { Replication } from "../replication/replication.ts";
import { runningDisks } from "../snapshot/disks.ts";
import { type SnapshotDeps, takeSnapshot } from "../snapshot/take.ts";
import type { Doubts } from "./doubts.ts";

export type LiveDeps = SnapshotDeps &
  DataDeps<"metadata"> & {
    domains: HostDomains;
    doubts: Doubts;
    replication: Pick<Replication, "since" | "noteWrites">;
  };

/** `sum`: unknown if the guest has written the block. `isProven`: the block matches the sum that it got on arrival. */
export type OwnSum = { sum: number; isProven: boolean };

export class LiveWrites {
  readonly vbd: VbdIndex;
  readonly #deps: LiveDeps;
  readonly #record: DomainRecord;
  /** Undefined if the VM is off. */
  readonly #attachment: Attachment | undefined;

  constructor(deps: LiveDeps, record: DomainRecord, vbd: VbdIndex) {
    this.vbd = vbd;
    this.#deps = deps;
    this.#record = record;
    this.#attachment = deps.domains.vbds.attachment(record.id);
  }

  /** False if the VM's disks were opened or closed since this object was made. */
  get isCurrent(): boolean {
    return this.#deps.domains.vbds.attachment(this.#record.id) === this.#attachment;
  }

  /** Asks QEMU or the kernel for the guest's writes. Those in flight may be missing. */
  async harvest(): Promise<void> {
    await this.#attachment?.harvest();
  }

  /** When this resolves, every write that began before the call is recorded. */
  async settle(): Promise<void> {
    if (this.#attachment === undefined || !this.isCurrent) return;
    const disks = runningDisks(this.#attachment);
    await disks.hold(async () => {
      const snapshot = await takeSnapshot(this.#deps, disks, {
        domain: this.#record,
        atInstant: () => this.#sets([]),
      });
      await snapshot.end();
    });
    await disks.refuseChanged();
  }

  /**
   * Returns the blocks that the present generation has written, or why they are not known. `isLocked`: the caller holds
   * the VM's lock. Throws if the file of a closed disk is missing.
   */
  async ofGeneration({ isLocked = false } = {}): Promise<BlockBitmap | string> {
    const { domains } = this.#deps;
    const attachment = this.#attachment;
    const unknown = "some writes of the VM were not tracked";
    if (!this.isCurrent) return unknown;
    if (attachment !== undefined)
      return attachment.untrusted()[this.vbd] === undefined ? attachment.written()[this.vbd]! : unknown;
    const ofClosed = async (): Promise<BlockBitmap | string> => {
      const file = (await domains.vbds.vbdsOf(this.#record))[this.vbd]!;
      await refuseMissingDisk(file.path);
      if (!this.isCurrent || (await showsWrite(file)) || (await this.#isOtherData(file)))
        return `another program may have written to ${file.path}`;
      return (await this.#withClosedLog(async (log) => log.written.clone())) ?? unknown;
    };
    return isLocked ? ofClosed() : domains.exclusive(this.#record.id, ofClosed);
  }

  /** Takes live blocks with their present sums, and returns what this host has stored for each. */
  async ownSums(
    blocks: readonly { block: BlockIndex; sum: number }[],
    { isLocked = false } = {},
  ): Promise<OwnSum[]> {
    if (blocks.length === 0) return [];
    const { id, vbds } = this.#record;
    const doubts = this.#deps.doubts.ofDisk(id, vbds[this.vbd]!.name);
    const written = await this.ofGeneration({ isLocked });
    const sums = await this.#deps.domains.vbds.sums.read(id, vbds[this.vbd]!.name);
    try {
      return blocks.map(({ block, sum: present }) => {
        if (typeof written === "string" || written.has(block)) return { sum: SUM_UNKNOWN, isProven: false };
        const sum = sums.get({ start: block, count: 1 })[0]!;
        const arrivedInDoubt = doubts
          .get(block)
          ?.some(({ liveSum, isUnproven }) => isUnproven && liveSum === sum);
        return { sum, isProven: sum === present && sums.isProof(block) && !arrivedInDoubt };
      });
    } finally {
      await sums.close();
    }
  }

  /**
   * Counts the blocks as written, durably, so that every copy and backup gets them next time. If the VM is off, the
   * caller holds its lock, and no point is being sent.
   */
  async add(blocks: readonly BlockIndex[]): Promise<void> {
    const attachment = this.#attachment;
    if (attachment !== undefined)
      return runningDisks(attachment).hold(() => attachment.points!.addWritten(this.#sets(blocks)));
    // A log that is not trusted counts every block as written.
    await this.#withClosedLog((log) => log.add(this.#sets(blocks)[this.vbd]!));
    await this.#deps.replication.noteWrites(this.#record);
  }

  /** After a reboot, only its samples show that a device was written, or that its name leads to another one. */
  async #isOtherData(file: VbdRecord): Promise<boolean> {
    const { foreign, isWritten = false } = await this.#deps.domains.vbds.gate.examine(file);
    return foreign !== undefined || isWritten;
  }

  /** Returns a set for each disk: `blocks` for this one, and none for the others. */
  #sets(blocks: readonly BlockIndex[]): BlockBitmap[] {
    return this.#record.vbds.map((disk, vbd) => {
      const count = blockCountOf((this.#attachment?.store(vbd) ?? disk).sizeBytes);
      return BlockBitmap.of(count, vbd === this.vbd ? blocks.filter((block) => block < count) : []);
    });
  }

  /** Returns undefined if the log is not trusted. */
  async #withClosedLog<T>(work: (log: DirtyLog) => Promise<T>): Promise<T | undefined> {
    const { paths, domains } = this.#deps;
    const { id, generation, vbds } = this.#record;
    const { name, sizeBytes } = vbds[this.vbd]!;
    const file = FdByteFile.open(paths.dirtyLog(id, name));
    const opened = await DirtyLog.open(file, {
      generation,
      bootId: domains.vbds.bootId,
      blockCount: blockCountOf(sizeBytes),
    });
    if (opened.trusted) return work(opened.log).finally(() => opened.log.close({ clean: true }));
    await file.close();
    return undefined;
  }
}
