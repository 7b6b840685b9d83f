/**
 * Moves a new block node into the I/O thread of the device that is going to use it. QEMU aborts if a device gets a node
 * of another thread. Before a guest has run, only the disks of a virtio-scsi controller are in such a thread.
 */

import { basename, dirname } from "node:path";
import type { QmpClient } from "./qmp-client.ts";

type Qmp = Pick<QmpClient, "execute">;
type QueueMapping = readonly { iothread: string; vqs?: readonly number[] }[];

/** `device`: the disk's `qdev` in `query-block`. */
export async function joinThreadOf(qmp: Qmp, device: string, node: string): Promise<void> {
  // Skip virtio disks, which have a path instead of a SCSI disk's id. A query could delay a frozen guest.
  if (device.startsWith("/")) return;
  const controller = dirname(String(await qmp.execute("qom-get", { path: device, property: "parent_bus" })));
  const iothread = basename(controller) === "virtio-backend" ? await threadOf(qmp, controller) : undefined;
  if (iothread !== undefined) await qmp.execute("x-blockdev-set-iothread", { "node-name": node, iothread });
}

/** A controller with several threads keeps its disks in the thread of its first queue. */
async function threadOf(qmp: Qmp, path: string): Promise<string | undefined> {
  const link = await qmp.execute("qom-get", { path, property: "iothread" });
  if (link !== "") return basename(String(link));
  // Ignore the error: QEMU has this property since version 10.
  const mapping = await qmp.execute("qom-get", { path, property: "iothread-vq-mapping" }).catch(() => []);
  return (mapping as QueueMapping).find(({ vqs }) => vqs?.includes(0) ?? true)?.iothread;
}
