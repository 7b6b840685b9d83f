/**
 * The `qmp` attachment: QEMU opens the VM's files or devices itself and tracks the writes in dirty bitmaps. Only in NBD
 * mode, as at the end of a migration, does the guest's I/O go through our exports (see windowed-attachment.ts). The bitmaps
 * are lost with the QEMU process. If it is killed outside NBD mode, its last writes are not known.
 */

import { setTimeout as pause } from "node:timers/promises";
import { usedPath } from "../../../../storage/files/held-file.ts";
import { dropDeviceCaches, dropPageCache } from "../../../../storage/files/page-cache.ts";
import { QmpError } from "../../../hypervisors/qmp/errors.ts";
import type { QmpClient } from "../../../hypervisors/qmp/qmp-client.ts";
import type { QmpConnections, QmpLease } from "../../../hypervisors/qmp/qmp-connections.ts";
import { refuseResized } from "../native-vbds.ts";
import { NbdAttachment } from "../nbd-attachment.ts";
import type { VbdHolder } from "../vbd-holder.ts";
import type { WindowedOptions } from "../windowed-attachment.ts";
import { WindowedAttachment } from "../windowed-attachment.ts";
import { type TrackedNode, trackersOf } from "./dirty-tracker.ts";
import { lookAtNodes, QmpHolder } from "./qmp-holder.ts";

export type QmpAttachmentOptions = WindowedOptions & {
  connections: Pick<QmpConnections, "acquire">;
  /** The path of the QMP socket of the VM's QEMU. QEMU need not be running. */
  qmpPath: string;
  /** The names of the disks' block nodes in QEMU, if they are not `vbd0`, `vbd1` and so on. */
  nodes?: readonly string[];
  /** The socket on which QEMU reaches our exports. */
  nbdSocketPath: string;
  /** Where QEMU may create a temporary socket. */
  socketFolder: string;
  /** Controls the disks in a QEMU whose block nodes another program manages. If absent, a `QmpHolder` does that. */
  holding?: Holding;
  /** True if no disk was written since it was last closed. Asked if another program has started the guest. */
  areUnwritten?(): Promise<boolean>;
};

export type Holding = {
  /** Per disk: the block node with our dirty bitmaps. Its `file` is the file or export that the guest uses now. */
  look(qmp: QmpClient): Promise<readonly TrackedNode[]>;
  hold(qmp: QmpClient): VbdHolder;
};

export class QmpAttachment extends WindowedAttachment {
  readonly #options: QmpAttachmentOptions;
  readonly #holding: Holding;
  #lease: QmpLease | undefined;

  private constructor(options: QmpAttachmentOptions, window: NbdAttachment) {
    super(options, { holder: "QEMU", mode: { kind: "window", window } });
    this.#options = options;
    this.#holding = holdingOf(options);
  }

  /**
   * Opens the disks and exports them by NBD: all, or none if one fails. If QEMU runs already, its guest is moved to our
   * exports, and the writes that QEMU has tracked are added to our logs. The guest uses its disks directly again as
   * soon as no migration needs the exports. Throws like `NbdAttachment.open`, VBD_RESIZED, and QMP_UNREACHABLE if
   * another client holds QEMU's socket.
   */
  static async open(options: QmpAttachmentOptions): Promise<QmpAttachment> {
    refuseResized(options.vbds);
    const found = await acquireAtOnce(options);
    let lease = found === "silent" ? undefined : found;
    let window: NbdAttachment | undefined;
    try {
      let queried = nodesBehind(lease, options);
      await dropOldPages(lease, options);
      window = await NbdAttachment.open({
        ...options,
        trackers: found === "silent" ? "any" : trackersOf(await queried),
        ...WindowedAttachment.relaxedWhenComplete(options, () => attachment),
      });
      const attachment = new QmpAttachment(options, window);
      if (found === "silent") {
        lease = await untilAnswered(options);
        queried = nodesBehind(lease, options);
        // QEMU has ended, and its record of the guest's writes is lost: count every block as written.
        if (lease === undefined) await attachment.settleOwed(undefined, window);
      }
      const isResumed = lease === undefined || (await attachment.#takeOver(lease, await queried));
      if (isResumed) attachment.relax();
      return attachment;
    } catch (error) {
      lease?.release();
      await window?.close();
      throw error;
    }
  }

  get way(): string {
    return this.isNative ? "qmp, native" : `qmp, in a window${this.obstacle}`;
  }

  protected override async openWindow(): Promise<void> {
    try {
      await super.openWindow();
    } catch (error) {
      // A command may be the first to find out that QEMU has ended.
      if (!this.isExpected(error) || (await this.connect()) !== undefined) throw error;
      await super.openWindow();
    }
  }

  override async endWindow(): Promise<void> {
    // A VM that has just arrived stays on our exports while blocks are missing. Watch what libvirt does to its disks.
    if (this.#options.holding !== undefined) this.later(async () => void (await this.connect()));
    await super.endWindow();
  }

  async reserveForMigration({ isEarly } = { isEarly: false }): Promise<void> {
    if (this.#options.holding === undefined) return;
    if (isEarly) return this.exclusive(async () => (await this.connect())?.refuseJobs?.());
    await this.exclusive(async () => (await this.connect())?.excludeJobs?.());
    await this.refuseBypass();
  }

  protected override async refuseBypass(): Promise<void> {
    const bypass = this.#lease && (await this.#holder(this.#lease).bypass?.());
    if (bypass !== undefined) throw bypass;
  }

  protected async connect(): Promise<VbdHolder | undefined> {
    if (this.#lease !== undefined && !this.#lease.client.isClosed) return this.#holder(this.#lease);
    const lease = await acquire(this.#options);
    if (lease === undefined) return undefined;
    try {
      if (this.isNative) this.#watch(lease);
      else await this.#takeOver(lease, await this.#holding.look(lease.client));
    } catch (error) {
      lease.release();
      throw error;
    }
    return this.#holder(lease);
  }

  protected release(): void {
    this.#lease?.release();
  }

  protected mayLeave(): boolean {
    return this.#lease !== undefined && !this.#lease.client.isClosed;
  }

  /** Do not log a warning when the connection to QEMU closes: `#lost` handles that. */
  protected override isExpected(error: unknown): boolean {
    return error instanceof QmpError && error.code === "QMP_CLOSED";
  }

  #holder({ client }: QmpLease): VbdHolder {
    return this.#holding.hold(client);
  }

  /**
   * Takes over a running QEMU to which this process has just connected: moves its guest's I/O to our exports, which
   * must exist already, and keeps the connection. If it rejects, nothing has changed. Returns false if the guest has
   * not been resumed yet after its migration: its disks may be placeholders, which the hypervisor code replaces.
   */
  async #takeOver(lease: QmpLease, nodes: readonly TrackedNode[]): Promise<boolean> {
    const window = this.window();
    const holder = this.#holder(lease);
    const children = nodes.map(({ file }) => file);
    const isOnExports = children.every((file, vbd) => file.includes(this.#options.vbds[vbd]!.exportName));
    const isPlaceholder = children.every((file) => file.includes('"null-co"'));
    if (!isOnExports && !isPlaceholder) await this.#trackIfUnwritten(holder);
    const owners = new Set(window.trackers());
    if (!isOnExports && !isPlaceholder) {
      // No tracker has recorded the guest's writes, so count every block as written. Do this before the guest is
      // moved to our exports: if the move fails, its writes are still not recorded.
      if (owners.has(""))
        await window.distrust("QEMU used the disk directly, and the guest's writes were not recorded");
      // The disk may have grown since QEMU opened it. QEMU's dirty bitmaps must cover the new blocks before the guest
      // sees them.
      await holder.grow?.();
      await window.receiveGuest(holder);
    } else await holder.guardExports?.();
    this.#watch(lease);
    // Remove the trackers that no disk's log names. Keep the others: the blocks that they have recorded must still be
    // added to the logs.
    for (const id of trackersOf(nodes)) if (!owners.has(id)) await holder.forget(id).catch(() => undefined);
    return !isPlaceholder && this.#options.held !== true;
  }

  /**
   * Begins to track a guest that another program has started, if it has not written yet. The tracker comes first: each write
   * then either shows in the file's identity, or is recorded.
   */
  async #trackIfUnwritten(holder: VbdHolder): Promise<void> {
    const { areUnwritten } = this.#options;
    const window = this.window();
    if (areUnwritten === undefined || window.trackers().some((owner) => owner !== "")) return;
    // Ignore the errors: without a tracker, every block counts as written.
    const tracker = await holder.track().catch(() => undefined);
    if (tracker === undefined) return;
    if (await areUnwritten().catch(() => false)) await window.setTracker(tracker);
    else await holder.forget(tracker).catch(() => undefined);
  }

  #watch(lease: QmpLease): void {
    this.#lease = lease;
    const { client } = lease;
    client.onEvent(({ event }) => {
      if (event === "RESUME") this.relax();
      // The guest has shut down, so QEMU may end next and lose its record of the guest's writes. Move the disks to
      // our exports now, which saves the record. From then on, other programs' writes are noticed, such as a repair
      // after a panic.
      if (event === "SHUTDOWN" || event === "GUEST_PANICKED") this.later(() => this.openWindow());
      if (event === "DEVICE_DELETED") this.later(async () => this.#holder(lease).guardExports?.());
    });
    client.onLoss(() => {
      lease.release();
      if (this.#lease === lease) this.#lease = undefined;
      this.later(() => this.#lost());
    });
  }

  /**
   * Handles a lost connection to QEMU. If QEMU has ended too, exports the disks, so that the next QEMU can start on
   * them. If the connection broke while QEMU moved the guest to our exports, the guest waits for exports that were
   * closed again: opens them, and moves the guest back.
   */
  async #lost(): Promise<void> {
    const { tracker } = this;
    if (this.isClosing) return;
    if (tracker === undefined) return this.endOwedWindow();
    const holder = await this.connect();
    if (holder === undefined) await this.windowAfterDeath();
    else if (await holder.usesExports?.()) {
      await this.openWindow();
      this.relax();
    } else if (!(await holder.isTracking(tracker))) await this.openWindow();
  }
}

/**
 * Wait at most this long for a QEMU that does not answer QMP. If the daemon died while it moved the guest to our
 * exports, QEMU hangs until it can connect to the exports again. QEMU tries that at least every 16 s.
 */
const SILENCE_MAX_MS = 60_000;
/**
 * QEMU sends its greeting within milliseconds, unless it hangs or another client uses its socket. After this time it
 * counts as silent.
 */
const GREETING_MS = 1000;

async function acquireAtOnce(options: QmpAttachmentOptions): Promise<QmpLease | "silent" | undefined> {
  const acquired = acquire(options);
  const timer = new AbortController();
  const silence = pause(GREETING_MS, "silent" as const, { signal: timer.signal });
  silence.catch(() => undefined);
  const found = await Promise.race([acquired, silence]).catch(unlessSilent);
  timer.abort();
  if (found === "silent") {
    acquired.then(
      (lease) => lease?.release(),
      () => undefined,
    );
  }
  return found;
}

async function untilAnswered(options: QmpAttachmentOptions): Promise<QmpLease | undefined> {
  const deadline = performance.now() + SILENCE_MAX_MS;
  for (;;) {
    const found = await acquire(options).catch((error: unknown) => {
      if (performance.now() > deadline) throw error;
      return unlessSilent(error);
    });
    if (found !== "silent") return found;
  }
}

function unlessSilent(error: unknown): "silent" {
  if (error instanceof QmpError && error.code === "QMP_UNREACHABLE") return "silent";
  throw error;
}

function holdingOf(options: QmpAttachmentOptions): Holding {
  const { holding } = options;
  return (
    holding ?? {
      look: (qmp) => lookAtNodes(qmp, options),
      hold: (qmp) => new QmpHolder(qmp, options),
    }
  );
}

/**
 * Drops the pages that a guest's direct I/O may have left in the host's cache. That guest may have ended since, or
 * wait for the exports of a daemon that died while it moved the guest there.
 */
async function dropOldPages(lease: QmpLease | undefined, options: QmpAttachmentOptions): Promise<void> {
  if (options.incoming !== undefined) return;
  const paths = options.vbds.map(usedPath);
  if (lease === undefined) return dropDeviceCaches(paths);
  const direct = await holdingOf(options).hold(lease.client).directDisks();
  await Promise.all(direct.map((vbd) => dropPageCache(paths[vbd]!)));
}

/**
 * Returns QEMU's block nodes of the disks. Returns none for a VM that is just arriving: its QEMU has tracked nothing
 * yet. That QEMU is loading the memory for which the frozen guest waits, and a query would delay it.
 */
function nodesBehind(
  lease: QmpLease | undefined,
  options: QmpAttachmentOptions,
): Promise<readonly TrackedNode[]> {
  const isNew = lease === undefined || options.held === true;
  const queried = isNew ? Promise.resolve([]) : holdingOf(options).look(lease.client);
  queried.catch(() => undefined);
  return queried;
}

/**
 * Connects to the VM's QEMU. Undefined if there is none. Throws QMP_UNREACHABLE if there is one that does not answer.
 */
async function acquire({ connections, qmpPath }: QmpAttachmentOptions): Promise<QmpLease | undefined> {
  try {
    return await connections.acquire(qmpPath);
  } catch (error) {
    if (error instanceof QmpError && error.detail.code === "QMP_UNREACHABLE" && error.detail.isAbsent) {
      return undefined;
    }
    throw error;
  }
}
