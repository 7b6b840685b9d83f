/**
 * Writes for the guest. The VM runs the embedded guest with nothing to do, and this process writes through that guest's
 * own NBD exports. So the model knows every byte, and when it was written.
 */

import { DomainFolder } from "../../node/hypervisors/domain-folder.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { NbdClient } from "../../storage/nbd/client.ts";
import { pause, within } from "../waiting.ts";
import { bytesOf } from "./contents.ts";
import type { Dice } from "./dice.ts";
import type { Model } from "./model.ts";
import type { Site } from "./site.ts";

export const IDLE_GUEST: string = JSON.stringify({
  fillBytes: 0,
  opsPerSecond: 0,
  memoryPagesPerSecond: 0,
  touchedMemoryBytes: 0,
});

const RUN_BLOCKS_MAX = 32;
const WRITE_TIMEOUT_MS = 30_000;
const BUSY_PAUSE_MS = 40;

export type GuestParts = { site: Site; model: Model; dice: Dice; domain: string };

export class Guest {
  readonly #deps: GuestParts;
  #stamp = 0;

  constructor(deps: GuestParts) {
    this.#deps = deps;
  }

  /** Writes once to each disk. */
  write(): Promise<void> {
    return this.#connected((round) => round());
  }

  /** Writes again and again while `work` runs. */
  async writeDuring<T>(work: Promise<T>): Promise<T> {
    let isOver = false;
    const writing = this.#connected(async (round) => {
      while (!isOver) await Promise.all([round(), pause(BUSY_PAUSE_MS)]);
    });
    const [result] = await Promise.all([work.finally(() => (isOver = true)), writing]);
    return result;
  }

  /** Does nothing while the VM is off, or its host's disk is full: its writes would wait there. */
  async #connected(use: (round: () => Promise<void>) => Promise<void>): Promise<void> {
    const { site, model, domain } = this.#deps;
    const { owner } = model.vm;
    if (!model.isRunning || model.full.has(owner)) return;
    const { spec } = (await new DomainFolder({ runDir: site.path(owner, "run"), id: domain }).domain())!;
    const clients = new Map<string, NbdClient>();
    try {
      for (const { name, socketPath, exportName } of spec.vbds)
        clients.set(name, await NbdClient.connect({ unixPath: socketPath }, { exportName }));
      await use(async () => {
        for (const [name, client] of clients)
          await within(`a write to ${name}`, this.#writeRun(name, client), WRITE_TIMEOUT_MS);
      });
    } finally {
      for (const client of clients.values()) client.destroy();
    }
  }

  async #writeRun(disk: string, client: NbdClient): Promise<void> {
    const { model, dice } = this.#deps;
    const { contents } = model.history.present;
    const stamps = new Uint32Array(model.vm.disks.get(disk)! / BLOCK_SIZE_BYTES);
    stamps.set(contents.get(disk)?.subarray(0, stamps.length) ?? []);
    const count = 1 + dice.below(RUN_BLOCKS_MAX);
    const first = dice.below(stamps.length - count + 1);
    const run = stamps.subarray(first, first + count);
    const isZeroing = dice.chance(0.15) && run.some((stamp) => stamp !== 0);
    for (const block of run.keys()) run[block] = isZeroing ? 0 : ++this.#stamp;
    const sinceMs = Date.now();
    const offset = first * BLOCK_SIZE_BYTES;
    if (isZeroing) await client.writeZeroes(offset, count * BLOCK_SIZE_BYTES, { fua: true });
    else await client.write(offset, bytesOf(run), { fua: true });
    model.history.wrote(new Map([...contents, [disk, stamps]]), sinceMs);
  }
}
