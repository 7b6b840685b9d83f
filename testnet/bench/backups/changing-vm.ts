/** A VM whose disk the benchmark writes. A block's contents follow from its place and its night, so no copy is needed. */

import { createCipheriv } from "node:crypto";
import { createReadStream } from "node:fs";
import { DomainFolder } from "../../../node/hypervisors/domain-folder.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { NbdClient } from "../../../storage/nbd/client.ts";
import type { ClusterHost } from "../../harness/cluster.ts";
import { Dice } from "../../labs/week/dice.ts";
import { IDLE_GUEST } from "../../labs/week/guest.ts";

export const PIECE_BYTES: number = 1 << 20;
const ZEROES = Buffer.alloc(PIECE_BYTES);
const WRITES_AT_ONCE = 16;

type Write = { offset: number; length: number };

export class ChangingVm {
  readonly name: string;
  host: ClusterHost;
  /** For each block, the night in which it was last written. */
  readonly #nights: Uint16Array;

  private constructor(host: ClusterHost, name: string, sizeBytes: number) {
    this.host = host;
    this.name = name;
    this.#nights = new Uint16Array(sizeBytes / BLOCK_SIZE_BYTES);
  }

  /** Fills the disk with data that does not compress. `sizeBytes` must be a multiple of `PIECE_BYTES`. */
  static async create(host: ClusterHost, name: string, sizeBytes: number): Promise<ChangingVm> {
    const vbds = [{ name: "root", sizeBytes }];
    await host.call("create", { name, hypervisor: "wasm", memoryBytes: 4 << 20, vbds, config: IDLE_GUEST });
    const vm = new ChangingVm(host, name, sizeBytes);
    const pieces = Array.from({ length: sizeBytes / PIECE_BYTES }, (_, index) => index * PIECE_BYTES);
    await vm.#write(
      0,
      pieces.map((offset) => ({ offset, length: PIECE_BYTES })),
    );
    return vm;
  }

  /** Writes so many different blocks, at random places. */
  async change(night: number, count: number): Promise<void> {
    const [dice, blocks] = [new Dice(`${this.name} ${night}`), new Set<number>()];
    while (blocks.size < count) blocks.add(dice.below(this.#nights.length));
    for (const block of blocks) this.#nights[block] = night;
    await this.#write(
      night,
      [...blocks].map((block) => ({ offset: block * BLOCK_SIZE_BYTES, length: BLOCK_SIZE_BYTES })),
    );
  }

  /** Returns a function that says whether a file has every byte that the disk has now. */
  remember(): (path: string) => Promise<boolean> {
    const nights = this.#nights.slice();
    return async (path) => {
      let offset = 0;
      for await (const found of createReadStream(path, { highWaterMark: PIECE_BYTES })) {
        const expected = contentsOf(0, { offset, length: found.length });
        for (let at = 0; at < found.length; at += BLOCK_SIZE_BYTES) {
          const night = nights[(offset + at) / BLOCK_SIZE_BYTES];
          if (night) expected.set(contentsOf(night, { offset: offset + at, length: BLOCK_SIZE_BYTES }), at);
        }
        if (!expected.equals(found)) return false;
        offset += found.length;
      }
      return offset === nights.length * BLOCK_SIZE_BYTES;
    };
  }

  /** Writes through the guest's own export. */
  async #write(night: number, writes: readonly Write[]): Promise<void> {
    const { id } = await this.host.call("show", { domain: this.name });
    const { spec } = (await new DomainFolder({ runDir: this.host.runDir, id }).domain())!;
    const { socketPath, exportName } = spec.vbds[0]!;
    const client = await NbdClient.connect({ unixPath: socketPath }, { exportName });
    const left = writes.values();
    const work = async (): Promise<void> => {
      for (const write of left) await client.write(write.offset, contentsOf(night, write));
    };
    try {
      await Promise.all(Array.from({ length: WRITES_AT_ONCE }, work));
      await client.flush();
    } finally {
      client.destroy();
    }
  }
}

export async function imageOf(host: ClusterHost, domain: string): Promise<string> {
  return (await host.call("show", { domain })).vbdFiles![0]!.path;
}

function contentsOf(night: number, { offset, length }: Write): Buffer {
  const counter = Buffer.alloc(16);
  counter.writeUInt16BE(night);
  counter.writeUIntBE(offset / counter.length, 10, 6);
  return createCipheriv("aes-128-ctr", Buffer.alloc(16), counter).update(ZEROES.subarray(0, length));
}
