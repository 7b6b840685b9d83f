/** The two ways in which a write reaches a disk of the VM. */

import { once } from "node:events";
import { connect } from "node:net";
import type { DomainFolder } from "../../../node/hypervisors/domain-folder.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { NbdClient } from "../../../storage/nbd/client.ts";
import { bytesOf } from "./contents.ts";
import type { Dice } from "./dice.ts";
import { Fault } from "./fault.ts";
import { UNWRITTEN_BLOCKS } from "./layers.ts";

export type Run = { first: number; count: number };

/** The sectors just before and after a run, as they are. With them, a request begins and ends within a block. */
export type Margins = { before: Buffer; after: Buffer };

export type Writer = {
  disks: readonly string[];
  /** Draws blocks that one request can write, so that no snapshot has only some of them. `blocks`: the disk's size. */
  draw(disk: string, blocks: number, dice: Dice): Run;
  /** Returns when the blocks are on disk. The stamps are all 0, or rise by 1. */
  write(disk: string, first: number, stamps: Uint32Array, margins?: Margins): Promise<void>;
  /** Only a writer that has this takes margins. */
  read?(disk: string, run: Run): Promise<Buffer>;
  close(): void;
};

const NBD_BLOCKS_MAX = 32;
/** The BIOS may split a longer write. An aligned group of this size also lies within one cluster of an image. */
const GROUP_BLOCKS = 8;
export const SECTOR_BYTES = 512;
const ANSWER_BYTES = 4;

/** The embedded guest has nothing to do, and this process writes through that guest's own NBD exports. */
export async function nbdWriter(folder: DomainFolder): Promise<Writer> {
  const { spec } = (await folder.domain())!;
  const clients = new Map<string, NbdClient>();
  const close = (): void => {
    for (const client of clients.values()) client.destroy();
  };
  try {
    for (const { name, socketPath, exportName } of spec.vbds)
      clients.set(name, await NbdClient.connect({ unixPath: socketPath }, { exportName }));
  } catch (error) {
    close();
    throw error;
  }
  return {
    disks: [...clients.keys()],
    draw(_disk, blocks, dice) {
      const count = 1 + dice.below(NBD_BLOCKS_MAX);
      return { count, first: dice.below(blocks - count + 1) };
    },
    async write(
      disk,
      first,
      stamps,
      { before, after } = { before: Buffer.alloc(0), after: Buffer.alloc(0) },
    ) {
      const [client, offset] = [clients.get(disk)!, first * BLOCK_SIZE_BYTES];
      if (stamps[0] === 0) await client.writeZeroes(offset, stamps.length * BLOCK_SIZE_BYTES, { fua: true });
      else
        await client.write(offset - before.length, Buffer.concat([before, bytesOf(stamps), after]), {
          fua: true,
        });
    },
    read: async (disk, { first, count }) =>
      Buffer.from(await clients.get(disk)!.read(first * BLOCK_SIZE_BYTES, count * BLOCK_SIZE_BYTES)),
    close,
  };
}

/** The guest of boot-sector.S writes what its serial port tells it to. Returns when that guest has booted. */
export async function serialWriter(folder: DomainFolder): Promise<Writer> {
  const disks = (await folder.domain())!.spec.vbds.map(({ name }) => name);
  const socket = connect(folder.serialPath);
  await once(socket, "connect");
  const chunks: AsyncIterator<Buffer> = socket[Symbol.asyncIterator]();

  /** Returns the number of blocks that the guest knows the disk to have. */
  async function order(disk: string, { first, count }: Run, stamp: number): Promise<number> {
    const bytes = Buffer.from([disks.indexOf(disk), count, 0, 0, 0, 0, 0, 0]);
    bytes.writeUInt16LE(first, 2);
    bytes.writeUInt32LE(stamp, 4);
    socket.write(bytes);
    let answer = Buffer.alloc(0);
    while (answer.length < ANSWER_BYTES) {
      const { done, value } = await chunks.next();
      if (done) throw new Fault("broken", `the guest has ended while it used ${disk}`);
      answer = Buffer.concat([answer, value]);
    }
    if (answer.readUInt32LE() === 0) throw new Fault("broken", `the guest has got an error from ${disk}`);
    return (answer.readUInt32LE() * SECTOR_BYTES) / BLOCK_SIZE_BYTES;
  }

  const sizes = new Map<string, number>();
  try {
    for (const disk of disks) sizes.set(disk, await order(disk, { first: 0, count: 0 }, 0));
  } catch (error) {
    socket.destroy();
    throw error;
  }
  return {
    disks,
    draw(disk, blocks, dice) {
      const start = disk === disks[0] ? UNWRITTEN_BLOCKS : 0;
      const groups = (Math.min(blocks, sizes.get(disk)!) - start) / GROUP_BLOCKS;
      const count = 1 + dice.below(GROUP_BLOCKS);
      return {
        count,
        first: start + dice.below(groups) * GROUP_BLOCKS + dice.below(GROUP_BLOCKS - count + 1),
      };
    },
    write: async (disk, first, stamps) =>
      void (await order(disk, { first, count: stamps.length }, stamps[0]!)),
    close: () => void socket.destroy(),
  };
}
