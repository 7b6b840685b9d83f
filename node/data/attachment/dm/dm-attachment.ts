/**
 * The `dm` attachment: Xen's back end reaches the VM's disks through device-mapper devices of this kernel. Normally
 * these lead to the disks' own files or devices. Only in NBD mode, as during a migration, do they lead to our NBD
 * exports (see windowed-attachment.ts). The kernel tracks the writes; its record survives the end of the daemon or of
 * the guest, but not of the host.
 */

import { WriteTracker } from "../../../hypervisors/kernel/write-tracker.ts";
import { NativeVbds, refuseResized } from "../native-vbds.ts";
import { NbdAttachment } from "../nbd-attachment.ts";
import type { VbdHolder } from "../vbd-holder.ts";
import type { WindowedOptions } from "../windowed-attachment.ts";
import { type Mode, WindowedAttachment } from "../windowed-attachment.ts";
import { DmHolder } from "./dm-holder.ts";

export type DmAttachmentOptions = WindowedOptions & {
  domain: string;
  /** The socket of our NBD server. */
  nbdSocketPath: string;
};

export class DmAttachment extends WindowedAttachment {
  readonly #holder: DmHolder;

  private constructor(options: DmAttachmentOptions, { holder, mode }: { holder: DmHolder; mode: Mode }) {
    super({ ...options, allocatesFiles: true }, { holder: "the kernel", mode });
    this.#holder = holder;
  }

  /**
   * Opens the disks and exports them by NBD: all, or none if one fails. If the guest uses its disks directly and all
   * its writes were tracked, it goes on doing so. Otherwise the guest is moved to our exports, and uses its disks
   * directly again as soon as no migration needs the exports. Throws like `NbdAttachment.open`, and VBD_RESIZED.
   */
  static async open(options: DmAttachmentOptions): Promise<DmAttachment> {
    refuseResized(options.vbds);
    const holder = new DmHolder(options);
    let attachment: DmAttachment | undefined;
    const window = await NbdAttachment.open({
      ...options,
      trackers: WriteTracker.all(),
      ...WindowedAttachment.relaxedWhenComplete(options, () => attachment),
    });
    try {
      // If an earlier process of the daemon died, the guest's devices may have lost their connection to our exports.
      // Connect them before anything else: until then the guest's requests hang, and a later swap of a device would
      // wait for these requests.
      if (holder.isThere) await holder.serve();
      const native = await leftNative(options, { holder, window });
      if (native !== undefined) {
        await window.close();
        return new DmAttachment(options, { holder, mode: { kind: "native", native } });
      }
      attachment = new DmAttachment(options, { holder, mode: { kind: "window", window } });
      await attachment.#takeOver(window);
      attachment.relax();
      return attachment;
    } catch (error) {
      await window.close();
      throw error;
    }
  }

  get way(): string {
    return this.isNative ? "dm, native" : `dm, in a window${this.obstacle}`;
  }

  protected async connect(): Promise<VbdHolder | undefined> {
    return this.#holder.isThere ? this.#holder : undefined;
  }

  protected release(): void {}

  protected mayLeave(): boolean {
    return this.#holder.way === "served";
  }

  protected override async undoBypass(window: NbdAttachment): Promise<void> {
    if ((await this.#holder.bypass()) !== undefined) await this.#takeOver(window);
  }

  override unfence(): void {
    super.unfence();
    this.relax();
  }

  /**
   * Moves the guest's I/O to our exports, if it is not there yet, and adds the writes that the kernel has tracked to
   * our logs of written blocks.
   */
  async #takeOver(window: NbdAttachment): Promise<void> {
    const owners = new Set(window.trackers().filter((owner) => owner !== ""));
    if (this.#holder.isThere && this.#holder.way !== "served") {
      // No tracker has recorded the guest's writes, so count every block as written. Do this before the guest is
      // moved to our exports: if the move fails, its writes are still not recorded.
      if (owners.size === 0)
        await window.distrust("the guest used the disk directly, and its writes were not recorded");
      await window.receiveGuest(this.#holder);
    }
    for (const owner of owners) await this.settle(this.#holder, window, owner);
  }
}

/**
 * Returns the disks as `NativeVbds` if the guest can go on using its disks directly, and otherwise undefined. The guest
 * can if it uses all disks directly now, if no disk has grown or needs more disk space, and if one tracker has recorded
 * every write.
 */
async function leftNative(
  { vbds }: DmAttachmentOptions,
  { holder, window }: { holder: DmHolder; window: NbdAttachment },
): Promise<NativeVbds | undefined> {
  const [tracker = "", ...others] = new Set(window.trackers());
  if (holder.way !== "native" || tracker === "" || others.length > 0) return undefined;
  if (!holder.isWhole || !holder.isAllocated || !(await holder.isTracking(tracker))) return undefined;
  const native = new NativeVbds(vbds, tracker);
  native.written = window.written();
  for (const [vbd, written] of (await holder.written(tracker)).entries()) native.written[vbd]!.union(written);
  return native;
}
