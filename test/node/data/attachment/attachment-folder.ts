/**
 * A folder for tests of attachments, which connect a guest with its disks. It has two vbds in files, the logs of the
 * blocks that were written in the present generation (the domain's stay on this host), and an NBD server through
 * which a guest reaches the vbds.
 */

import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { join } from "node:path";
import type { NbdAttachmentOptions, NbdVbd } from "../../../../node/data/attachment/nbd-attachment.ts";
import { WritesSince } from "../../../../node/data/attachment/writes-since.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { blockCountOf } from "../../../../protocol/units.ts";
import { FileBlockStore } from "../../../../storage/blocks/file-block-store.ts";
import { FdByteFile } from "../../../../storage/files/byte-file.ts";
import { DirtyLog } from "../../../../storage/logs/dirty-log.ts";
import { PresenceLog } from "../../../../storage/logs/presence-log.ts";
import { ExportRegistry } from "../../../../storage/nbd/export-registry.ts";
import { NbdServer } from "../../../../storage/nbd/server.ts";
import { type Incoming, VBD_BYTES, VBD_COUNT } from "../../../contract/attachment.contract.ts";

export const GENERATION = 3;
export const MIGRATION = "m-1";
export const BOOT_ID = "boot-1";

export class AttachmentFolder {
  exports = new ExportRegistry();
  server = new NbdServer({ exports: this.exports });
  readonly nbdSocketPath: string;
  vbds: readonly NbdVbd[];
  #devices: readonly string[] = [];

  constructor(folder: string) {
    this.nbdSocketPath = join(folder, "nbd");
    this.vbds = Array.from({ length: VBD_COUNT }, (_, index) => ({
      name: `disk${index}`,
      path: join(folder, `disk${index}.raw`),
      sizeBytes: VBD_BYTES,
      exportName: `disk${index}-${GENERATION}-${randomBytes(8).toString("hex")}`,
      dirtyLogPath: join(folder, `disk${index}.written`),
      presenceLogPath: join(folder, `disk${index}.missing`),
    }));
  }

  async begin({ missing }: { missing?: readonly BlockBitmap[] } = {}): Promise<void> {
    await this.server.listen({ unixPath: this.nbdSocketPath });
    for (const [index, vbd] of this.vbds.entries()) {
      await FileBlockStore.create(vbd.path, { sizeBytes: vbd.sizeBytes }).close();
      await FdByteFile.create(vbd.dirtyLogPath).close();
      if (missing === undefined) continue;
      const options = { generation: GENERATION, bootId: BOOT_ID };
      const presence = await PresenceLog.create(FdByteFile.create(vbd.presenceLogPath), {
        ...options,
        migration: MIGRATION,
        missing: missing[index] ?? new BlockBitmap(blockCountOf(vbd.sizeBytes)),
      });
      await presence.close();
    }
    await this.beginLogs();
  }

  /** Replaces the logs with empty ones. */
  async beginLogs(): Promise<void> {
    for (const { dirtyLogPath, sizeBytes } of this.vbds) {
      const options = { generation: GENERATION, bootId: BOOT_ID, blockCount: blockCountOf(sizeBytes) };
      const log = await DirtyLog.create(FdByteFile.open(dirtyLogPath), options);
      await log.close({ clean: true });
    }
  }

  options(incoming?: Incoming): NbdAttachmentOptions {
    const { vbds, exports } = this;
    const since = new WritesSince();
    const common = { vbds, generation: GENERATION, bootId: BOOT_ID, exports, clock: systemClock, since };
    if (incoming === undefined) return common;
    const { pull, complete } = incoming;
    return { ...common, incoming: { migration: MIGRATION, pull, complete } };
  }

  /** Imitates a kill and restart of the daemon: nothing is closed in order, and every connection breaks. */
  async restart(): Promise<void> {
    await this.server.stop();
    this.exports = new ExportRegistry();
    this.server = new NbdServer({ exports: this.exports });
    await this.server.listen({ unixPath: this.nbdSocketPath });
  }

  /**
   * Puts a loop device over each disk's file. Throws if the machine has no loop devices, or this process is not root.
   */
  useDevices(): void {
    this.vbds = this.vbds.map((vbd) => {
      const device = execFileSync("losetup", ["--find", "--show", vbd.path], { stdio: "pipe" });
      this.#devices = [...this.#devices, device.toString().trim()];
      return { ...vbd, path: this.#devices.at(-1)! };
    });
  }

  async end(): Promise<void> {
    await this.server.stop();
    for (const device of this.#devices) execFileSync("losetup", ["--detach", device]);
  }
}
