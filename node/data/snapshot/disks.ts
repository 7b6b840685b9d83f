/** Opens the disks of one of this host's VMs for snapshots, whether the VM runs or is stopped. */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { assert } from "../../../protocol/errors.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import { type BlockRun, blockCountOf } from "../../../protocol/units.ts";
import type { BlockStore, Completion, Extent } from "../../../storage/blocks/block-store.ts";
import type { Aside } from "../../../storage/blocks/cut.ts";
import { type FileIdentity, isUncounted, lastChangeOf } from "../../../storage/files/file-identity.ts";
import { dropDeviceCaches } from "../../../storage/files/page-cache.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import { isOff } from "../../hypervisors/hypervisor.ts";
import type { Attachment } from "../attachment/attachment.ts";
import { openCopy } from "../attachment/copy-attachment.ts";
import type { PassReader } from "../attachment/pass-reader.ts";
import { WritesSince } from "../attachment/writes-since.ts";
import { changeOf, identified } from "../domains/disks/vbd-identity.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { SpoolPace } from "./pass-plan.ts";
import { WriteTracking } from "./write-tracking.ts";

/** A snapshot of all disks. See `DomainCut`. */
export type DisksView = {
  read(vbd: VbdIndex, offset: number, target: Uint8Array): Completion;
  extents(vbd: VbdIndex, offset: number, length: number): Promise<readonly Extent[] | undefined>;
  drop(vbd: VbdIndex, run: BlockRun): void;
  end(): Promise<void>;
};

export type Disks = {
  readonly isRunning: boolean;
  readonly writes: WriteTracking;
  /** Snapshots are taken one after the other, but any number of them may be read at a time. */
  readonly queue: SerialQueue;
  readonly pace: SpoolPace;
  /** The disk as it is now. Readers must not write to it. */
  store(vbd: VbdIndex): BlockStore;
  /** See `LiveReading.written`. It lacks the latest writes while the guest uses its disks directly. */
  written(vbd: VbdIndex): BlockBitmap | undefined;
  /** Runs `work` while all I/O of the guest goes through this process. Several readers may hold the disks at once. */
  hold<T>(work: () => Promise<T>): Promise<T>;
  /**
   * Runs `work` while the guest uses its disks directly, after a harvest. If they cannot be read that way, `work` gets
   * no reader, and runs within `hold`.
   */
  read<T>(work: (reader: PassReader | undefined) => Promise<T>): Promise<T>;
  /** See `PointAccess.cut`. Only `takeSnapshot` calls this. */
  view(blocks: () => readonly BlockBitmap[], asideOf: (vbd: VbdIndex) => Aside): Promise<DisksView>;
  /** Rejects if the VM may have got a new guest, or a stopped VM's files were written to, since they were opened. */
  refuseChanged(): Promise<void>;
  close(): Promise<void>;
};

export type StoppedDeps = Pick<HostDomains, "vbds" | "hypervisor">;

export type StoppedOptions = {
  /** Fail each read after a change, not only `refuseChanged`. For readers that hand blocks on at once. */
  checksEachRead?: boolean;
  /** Count changes since the daemon last closed the files, instead of since now. */
  isSinceClosed?: boolean;
  /** The VM's earlier writes: see `ClosedWrites.atRest`. */
  since?: WritesSince;
  /** Returns `Disks.written`. Called when the files are open, so that `refuseChanged` notices all later writes. */
  writes?: (() => Promise<Disks["written"] | undefined> | undefined) | undefined;
};

const running = new WeakMap<Attachment, Disks>();

/** Returns the disks of a running VM. All readers get the same object. `attachment.points` must be set. */
export function runningDisks(attachment: Attachment): Disks {
  const known = running.get(attachment);
  if (known !== undefined) return known;
  const points = attachment.points!;
  assert(points.since !== undefined, "disks that are read in snapshots collect their writes");
  const vbds = [...attachment.untrusted().keys()];
  const disks: Disks = {
    isRunning: true,
    writes: WriteTracking.of(points.since, () =>
      vbds.map((vbd) => blockCountOf(attachment.store(vbd).sizeBytes)),
    ),
    queue: new SerialQueue(),
    pace: new SpoolPace(),
    store: (vbd) => attachment.store(vbd),
    written: (vbd) => attachment.writtenOf?.(vbd),
    hold: async (work) => {
      await points.begin();
      try {
        attachment.refuseOutdated?.();
        return await work();
      } finally {
        await points.end();
      }
    },
    read: async (work) => {
      const reader = await attachment.openPassReader?.();
      if (reader === undefined) return disks.hold(() => work(undefined));
      try {
        return await work(reader);
      } finally {
        await reader.close();
      }
    },
    view: (blocks, asideOf) => points.cut(blocks, asideOf),
    refuseChanged: async () => attachment.refuseOutdated?.(),
    close: async () => undefined,
  };
  running.set(attachment, disks);
  return disks;
}

function refuseUncounted({ path, identity }: Pick<VbdRecord, "path" | "identity">): void {
  if (!isUncounted(identity as unknown as FileIdentity | undefined)) return;
  throw new Error(`the kernel does not count writes to ${path}: set its queue/iostats to 1, or start the VM`);
}

/** Opens the files of a stopped VM read-only. No guest writes, so the files are their own snapshot. */
export async function stoppedDisks(
  domains: StoppedDeps,
  domain: DomainRecord,
  { checksEachRead = false, isSinceClosed = false, since = new WritesSince(), writes }: StoppedOptions = {},
): Promise<Disks> {
  const files = await domains.vbds.filesOf(domain);
  await domains.vbds.gate.refuseForeignDevices(files);
  await dropDeviceCaches(files.map(({ path }) => path));
  const asOpened = await Promise.all(
    files.map((file) => (isSinceClosed && file.identity !== undefined ? file : identified(file))),
  );
  const lastChanges = checksEachRead ? await Promise.all(files.map(({ path }) => lastChangeOf(path))) : [];
  const stores: BlockStore[] = [];
  const close = async (): Promise<void> => void (await Promise.all(stores.map((store) => store.close())));
  let written: Disks["written"] | undefined;
  try {
    for (const file of files) stores.push(openCopy(file));
    written = await writes?.();
  } catch (error) {
    await close();
    throw error;
  }
  const checked = async <T>(vbd: VbdIndex, asked: T | Promise<T>): Promise<T> => {
    const answer = await asked;
    const { path } = files[vbd]!;
    if (!checksEachRead || (await lastChangeOf(path)) === lastChanges[vbd]) return answer;
    refuseUncounted(asOpened[vbd]!);
    throw new Error(`the VM was started, or another program has written to ${path}`);
  };
  const view: DisksView = {
    read: (vbd, offset, target) => checked(vbd, stores[vbd]!.read(offset, target, "bulk")),
    extents: (vbd, offset, length) => checked(vbd, stores[vbd]!.extents(offset, length)),
    drop: () => undefined,
    end: async () => undefined,
  };
  return {
    isRunning: false,
    writes: WriteTracking.of(since, () => files.map(({ sizeBytes }) => blockCountOf(sizeBytes))),
    queue: new SerialQueue(),
    pace: new SpoolPace(),
    store: (vbd) => stores[vbd]!,
    written: (vbd) => written?.(vbd),
    hold: (work) => work(),
    read: (work) => work(undefined),
    view: async (blocks) => {
      blocks();
      return view;
    },
    refuseChanged: async () => {
      const { state } = await domains.hypervisor(domain.hypervisor).status(domain.id);
      if (!isOff(state)) throw new Error("the VM was started while its disks were read");
      for (const file of asOpened) {
        refuseUncounted(file);
        const change = await changeOf(file);
        if (change !== undefined) throw new Error(`${file.path} was written to meanwhile: ${change}`);
      }
    },
    close,
  };
}
