/** Changes the files and sums of this host's replica or old copy for a check, between two arriving points. */

import { randomUUID } from "node:crypto";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { lastChangeOf } from "../../../storage/files/file-identity.ts";
import {
  mayHaveLostPower,
  ownCopy,
  withIdentity,
  withoutIdentity,
} from "../../../storage/metadata/own-copy.ts";
import type { DomainRecord, PointRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { untilAborted } from "../../../storage/queues.ts";
import type { DataDeps } from "../deps.ts";
import type { DiskSums } from "../domains/disks/disk-sums.ts";
import { withFormats } from "../domains/disks/qcow2-vbds.ts";
import { isUnwritten, showsWrite } from "../domains/disks/vbd-identity.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { PinnedPoint } from "../replicas/point-pins.ts";
import { hasLostEnd, renewedIdentity, writeTo } from "./own-writes.ts";

type Deps = DataDeps<"self" | "metadata"> & { domains: HostDomains };

/** `closed`: the record with the file's identity when it was last closed. No identity is set while a point arrives. */
type Records = { vbd: VbdRecord; closed: VbdRecord; point: PointRecord | undefined };

export class ReplicaEdits {
  readonly #deps: Deps;
  readonly #pinned: PinnedPoint;
  readonly #index: number;
  readonly #signal: AbortSignal;

  /** Edits the disk with this index, as long as the pin lasts. */
  constructor(deps: Deps, pinned: PinnedPoint, { index, signal }: { index: number; signal: AbortSignal }) {
    this.#deps = deps;
    this.#pinned = pinned;
    this.#index = index;
    this.#signal = signal;
  }

  get #domain(): DomainRecord {
    return this.#pinned.domain;
  }

  /** Whether another program has written to the file or truncated it. Throws FILE_UNUSABLE if it holds other data. */
  isForeign(): Promise<boolean> {
    // A point takes this lock before its first write.
    return this.#deps.domains.locks.points.run(this.#domain.id, async () => {
      const { closed } = await this.#records();
      // After a reboot, only its samples show that a device was written.
      const { isWritten = false } = await this.#deps.domains.vbds.gate.refuseForeign(closed);
      return isWritten || (closed.identity !== undefined && (await showsWrite(closed)));
    });
  }

  hasLostEnd(): boolean {
    return hasLostEnd(withFormats(this.#domain, this.#pinned.vbds)[this.#index]!);
  }

  /** Lets `work` repair the file. A crash midway is safe: the repair then looks like another program's write. */
  mend(work: (file: BlockStore) => Promise<void>): Promise<void> {
    return this.#alone(async (records) => {
      const { closed } = records;
      const [isForeign, isCertain] = [await showsWrite(closed), await isUnwritten(closed)];
      let hasBegun = false;
      try {
        await writeTo(this.#deps.domains.vbds.gate, withFormats(this.#domain, [closed])[0]!, (file) => {
          hasBegun = true;
          return work(file);
        });
      } finally {
        if (hasBegun && !isForeign) await this.#renewIdentity(records, { isCertain });
      }
    });
  }

  /** Applies `edit` to the disk's checksums and stores them. Returns false if they cannot be sealed for this file. */
  editSums(edit: (sums: DiskSums, vbd: VbdRecord) => void): Promise<boolean> {
    return this.#alone(async ({ vbd, closed, point }) => {
      const sums = await this.#deps.domains.vbds.sums.edit(this.#domain.id);
      try {
        edit(sums, vbd);
        await sums.store();
        return closed.identity !== undefined || point?.arriving !== undefined;
      } finally {
        await sums.close();
      }
    });
  }

  /**
   * Trusts the file again after another program's write, because all its blocks match their sums. `lastChange`: see
   * `lastChangeOf`. Does nothing if the file has changed since.
   */
  trustAgain(lastChange: string): Promise<void> {
    return this.#alone(async (records) => {
      if ((await lastChangeOf(records.vbd.path)) === lastChange)
        await this.#renewIdentity(records, { isCertain: false });
    });
  }

  /** Stores the file's new identity. Unless `isCertain`, forces a comparison: checksums do not prove equality. */
  async #renewIdentity(
    { vbd, closed, point }: Records,
    { isCertain }: { isCertain: boolean },
  ): Promise<void> {
    const { metadata, self } = this.#deps;
    const isComparedByState = point?.whole?.point !== undefined && point.source !== self;
    if (closed.identity === undefined) return;
    const identity = await renewedIdentity(vbd.path, closed.identity, {
      isCertain: isCertain || isComparedByState,
    });
    const next = point && { ...point, ...(!isCertain && { state: randomUUID() }) };
    await metadata.journal.commit(withIdentity(next, { vbd, index: this.#index }, identity));
  }

  /** Runs `work` while no recovery point is arriving. The abort signal cancels only the wait, not `work`. */
  async #alone<T>(work: (records: Records) => Promise<T>): Promise<T> {
    const { jobs, locks } = this.#deps.domains;
    const begun = Promise.withResolvers<void>();
    const done = jobs.run(this.#domain, "mend", () =>
      locks.points.run(this.#domain.id, async () => {
        this.#signal.throwIfAborted();
        begun.resolve();
        const records = await this.#records();
        if (records.vbd.path !== this.#pinned.vbds[this.#index]!.path)
          throw new Error("the replica's files were replaced meanwhile");
        return work(records);
      }),
    );
    await untilAborted(Promise.race([begun.promise, done]), this.#signal);
    return done;
  }

  async #records(): Promise<Records> {
    const copy = await ownCopy(this.#deps, this.#domain.id);
    const { name } = this.#domain.vbds[this.#index]!;
    const disk = copy.disks.find(({ vbd }) => vbd.name === name);
    if (disk === undefined) throw new Error("the replica's files were replaced meanwhile");
    const isStale = mayHaveLostPower(copy, this.#deps.domains.vbds.bootId);
    return { vbd: disk.vbd, closed: isStale ? withoutIdentity(disk.vbd) : disk.closed, point: copy.point };
  }
}
