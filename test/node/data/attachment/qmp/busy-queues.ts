/**
 * Keeps all queues of a virtio disk busy with writes, as a guest with several processors would. QEMU's test protocol (qtest)
 * takes the place of that guest, and uses the device's legacy registers.
 */

import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { connect, type Socket } from "node:net";
import { createInterface } from "node:readline";

export const QUEUES = 4;
export const SLOT = 5;
/** Each queue writes to every other block of a range of its own, so that QEMU merges no requests. */
const REQUESTS = 32;
const QUEUE_SIZE = 256;
const PORT = 0xc000;
const REGISTER = { address: PORT + 8, select: PORT + 14, notify: PORT + 16, status: PORT + 18 };
const HALT = 0xf4;

/** Returns QEMU's arguments: a firmware that only halts, and the socket for qtest. */
export function idleMachine(folder: string): string[] {
  writeFileSync(`${folder}/halt`, Buffer.alloc(1 << 16, HALT));
  return [
    "-bios",
    `${folder}/halt`,
    "-qtest",
    `unix:${folder}/qtest,server=on,wait=off`,
    "-qtest-log",
    "none",
  ];
}

function placesOf(queue: number) {
  const table = (queue + 1) << 20;
  const [available, used, headers, results, data] = [1, 2, 4, 5, 6].map((page) => table + page * 4096);
  return { table, available: available!, used: used!, headers: headers!, results: results!, data: data! };
}

export class BusyQueues {
  /** The blocks that the queues write. */
  static readonly blocks = Array.from({ length: QUEUES * REQUESTS }, (_, index) => 2 * index);
  /** For each queue: how often it has written all its blocks. */
  readonly rounds = Array<number>(QUEUES).fill(0);
  readonly #socket: Socket;
  readonly #waiting: PromiseWithResolvers<number>[] = [];
  #isStopped = false;

  constructor(folder: string) {
    this.#socket = connect(`${folder}/qtest`);
    createInterface(this.#socket)
      .on("line", (line) => this.#waiting.shift()?.resolve(Number(line.slice("OK ".length))))
      .on("error", () => undefined);
    const ended = () => {
      for (const each of this.#waiting) each.reject(new Error("QEMU has ended"));
    };
    once(this.#socket, "close").then(ended, ended);
  }

  /** Resolves after `stop`. Rejects if a write fails, or QEMU ends. */
  async run(): Promise<void> {
    for (const [register, value] of [
      [0x10, PORT],
      [0x04, 0x05],
    ] as const) {
      await this.#ask("outl", 0xcf8, 2 ** 31 + (SLOT << 11) + register);
      await this.#ask("outl", 0xcfc, value);
    }
    await this.#ask("outb", REGISTER.status, 3);
    for (let queue = 0; queue < QUEUES; queue++) await this.#setUp(queue);
    await this.#ask("outb", REGISTER.status, 7);
    await Promise.all(this.rounds.map((_, queue) => this.#keepBusy(queue))).finally(() =>
      this.#socket.destroy(),
    );
  }

  stop(): void {
    this.#isStopped = true;
  }

  async #setUp(queue: number): Promise<void> {
    const { table, available, headers, results } = placesOf(queue);
    const memory = Buffer.alloc(results - table);
    for (let request = 0; request < REQUESTS; request++) {
      const header = headers + 16 * request;
      memory.writeUInt32LE(1, header - table);
      memory.writeUInt32LE(8 * BusyQueues.blocks[queue * REQUESTS + request]!, header - table + 8);
      const parts = [
        [header, 16, 1],
        [placesOf(queue).data, 4096, 1],
        [results + request, 1, 2],
      ] as const;
      for (const [index, [address, length, flags]] of parts.entries()) {
        const entry = 3 * request + index;
        memory.writeUInt32LE(address, 16 * entry);
        memory.writeUInt32LE(length, 16 * entry + 8);
        memory.writeUInt16LE(flags, 16 * entry + 12);
        memory.writeUInt16LE(entry + 1, 16 * entry + 14);
      }
    }
    for (let entry = 0; entry < QUEUE_SIZE; entry++)
      memory.writeUInt16LE(3 * (entry % REQUESTS), available - table + 4 + 2 * entry);
    await this.#ask("b64write", table, memory.length, memory.toString("base64"));
    await this.#ask("outw", REGISTER.select, queue);
    await this.#ask("outl", REGISTER.address, table / 4096);
  }

  async #keepBusy(queue: number): Promise<void> {
    const { available, used, results } = placesOf(queue);
    while (!this.#isStopped) {
      const count = ((this.rounds[queue]! + 1) * REQUESTS) % 2 ** 16;
      await Promise.all([
        this.#ask("writew", available + 2, count),
        this.#ask("outw", REGISTER.notify, queue),
      ]);
      while ((await this.#ask("readw", used + 2)) !== count);
      if ((await this.#ask("read", results, REQUESTS)) !== 0) throw new Error("a write has failed");
      this.rounds[queue]!++;
    }
  }

  #ask(...words: (string | number)[]): Promise<number> {
    if (this.#socket.destroyed) return Promise.reject(new Error("QEMU has ended"));
    this.#waiting.push(Promise.withResolvers());
    this.#socket.write(`${words.join(" ")}\n`);
    return this.#waiting.at(-1)!.promise;
  }
}
