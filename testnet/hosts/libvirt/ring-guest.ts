/** A guest that fits into a boot sector, and checks its own disk: see ring-guest.S. */

import { randomBytes } from "node:crypto";
import { open } from "node:fs/promises";
import { join } from "node:path";
import { readDomain } from "../../../node/hypervisors/libvirt/domain-xml.ts";
import { until } from "../../harness/waiting.ts";
import { assembleSector } from "../qemu/boot-sector.ts";
import type { LibvirtStage } from "./stage.ts";

/** As in `ring-guest.S`. */
const RING_BLOCKS = 64;
const REPORT_OFFSET = 512;

/** Returns a disk with the guest, its empty ring, and random data. */
export async function ringDisk(sizeBytes: number): Promise<Buffer> {
  const disk = randomBytes(sizeBytes).fill(0, 0, (1 + RING_BLOCKS) << 12);
  disk.set(await assembleSector(join(import.meta.dirname, "ring-guest.S")));
  return disk;
}

/** Waits until the guest on this disk has read its whole ring. Returns how many errors it has found since its boot. */
export async function errorsAfterRound(path: string): Promise<number> {
  await using file = await open(path);
  const figure = async (index: number): Promise<number> =>
    (await file.read(Buffer.alloc(4), 0, 4, REPORT_OFFSET + 4 * index)).buffer.readUInt32LE();
  let first = await figure(0);
  await until(`the guest on ${path} reads all that it wrote`, async () => {
    const writes = await figure(0);
    // A boot starts the count again.
    first = Math.min(first, writes);
    return writes > first + RING_BLOCKS || undefined;
  });
  return await figure(1);
}

export class RingGuest {
  readonly #stage: LibvirtStage;
  /** After a boot, the ring still has the numbers of the last one, which the guest counts as errors. */
  #errors = 0;

  constructor(stage: LibvirtStage) {
    this.#stage = stage;
  }

  /** Throws if the guest has found an error, or has booted unless `hasBooted`. */
  async verify({ hasBooted = false } = {}): Promise<void> {
    const { libvirt, at, name } = this.#stage;
    const { disks } = readDomain(await this.#stage.virsh(at, "dumpxml", "--inactive"));
    const errors = await errorsAfterRound(libvirt.path(at.name, disks[0]!.path));
    if (!hasBooted && errors !== this.#errors) throw new Error(`${name} has found errors, or has restarted`);
    this.#errors = errors;
  }

  /** The guest cannot power itself off. */
  async halt(): Promise<void> {
    await this.#stage.virsh(this.#stage.at, "destroy");
  }
}
