/**
 * Reads and writes for a guest that has no operating system. QEMU's `qemu-io` sends each request through the guest's own
 * device, so it takes the same way through the block graph as a real guest's.
 */

import { readFileSync, statSync, writeFileSync } from "node:fs";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { pause, within } from "../../../harness/waiting.ts";
import { bytesOf } from "../contents.ts";
import { Dice } from "../dice.ts";
import { Fault } from "../fault.ts";
import type { Disk, Model } from "./model.ts";
import { GUEST_LOG, type Site } from "./site.ts";

/** A write stays within one cluster of a qcow2 image, so that no snapshot has only a part of it. */
const CLUSTER_BLOCKS = 16;
const REQUEST_TIMEOUT_MS = 30_000;
const BUSY_PAUSE_MS = 100;

export class Guest {
  readonly #site: Site;
  readonly #model: Model;
  readonly #dice = new Dice("guest");

  constructor(site: Site, model: Model) {
    this.#site = site;
    this.#model = model;
  }

  /** Writes once to each disk, if the VM runs. */
  async write(): Promise<void> {
    if (this.#model.isActive) for (const disk of this.#model.disks) await this.#writeRun(disk);
  }

  /** Writes again and again while `work` runs. */
  async writeDuring<T>(work: Promise<T>): Promise<T> {
    let isOver = false;
    const writing = async (): Promise<void> => {
      while (!isOver) await Promise.all([this.write(), pause(BUSY_PAUSE_MS)]);
    };
    const [result] = await Promise.all([work.finally(() => (isOver = true)), writing()]);
    return result;
  }

  /** A block job may leave an image's new tables in QEMU's cache, where `qemu-img` does not see them. */
  async flush(): Promise<void> {
    if (this.#model.isActive) for (const disk of this.#model.disks) await this.#request(disk, "flush");
  }

  /** Reads each disk's newest block, its last block, and a random one. Throws if one is wrong. */
  async check(): Promise<void> {
    for (const disk of this.#model.isActive ? this.#model.disks : []) {
      const stamps = this.#model.contents.get(disk.name)!;
      const newest = stamps.indexOf(Math.max(...stamps));
      for (const block of [newest, stamps.length - 1, this.#dice.below(stamps.length)]) {
        const dump = await this.#request(disk, `read -v ${block * BLOCK_SIZE_BYTES} 4`);
        const hex = /^[0-9a-f]{8}: +((?:[0-9a-f]{2} ){4})/m.exec(dump)![1]!;
        const stamp = Buffer.from(hex.replaceAll(" ", ""), "hex").readUInt32LE();
        if (stamp === stamps[block]) continue;
        const message = `the guest reads stamp ${stamp} from block ${block} of ${disk.name}, not ${stamps[block]}`;
        throw new Fault("wrong-contents", message);
      }
    }
  }

  async #writeRun(disk: Disk): Promise<void> {
    const [model, dice] = [this.#model, this.#dice];
    const stamps = model.contents.get(disk.name)!.slice();
    const count = 1 + dice.below(CLUSTER_BLOCKS);
    // The first cluster has the boot sector.
    const cluster = 1 + dice.below(stamps.length / CLUSTER_BLOCKS - 1);
    const first = cluster * CLUSTER_BLOCKS + dice.below(CLUSTER_BLOCKS - count + 1);
    const run = stamps.subarray(first, first + count);
    const isZeroing = dice.chance(0.15) && run.some((stamp) => stamp !== 0);
    for (const block of run.keys()) run[block] = isZeroing ? 0 : model.nextNumber();
    const data = this.#site.path("written");
    writeFileSync(data, bytesOf(run));
    const range = `${first * BLOCK_SIZE_BYTES} ${count * BLOCK_SIZE_BYTES}`;
    const sinceMs = Date.now();
    await this.#request(disk, `write -q ${isZeroing ? "-z" : `-s ${data}`} ${range}`);
    await this.#request(disk, "flush");
    model.changed(disk.name, stamps, sinceMs);
  }

  /** Returns what `qemu-io` prints, which goes to QEMU's log and not to the monitor. */
  async #request({ name, device }: Disk, request: string): Promise<string> {
    const { owner, uuid } = this.#model;
    const log = this.#site.hosts.path(owner, GUEST_LOG);
    const logStart = statSync(log).size;
    const command = {
      execute: "human-monitor-command",
      arguments: { "command-line": `qemu-io -d ${device} "${request}"` },
    };
    const what = `the guest's "${request}" on ${name}`;
    const sent = this.#site.libvirt(owner).monitorCommand(uuid, JSON.stringify(command));
    const answer = await within(what, sent, REQUEST_TIMEOUT_MS);
    const printed = readFileSync(log).toString("latin1", logStart);
    if ((JSON.parse(answer) as { return?: string }).return !== "" || /^(read|write) failed/m.test(printed))
      throw new Fault("guest-error", `${what} fails: ${printed} ${answer}`);
    return printed;
  }
}
