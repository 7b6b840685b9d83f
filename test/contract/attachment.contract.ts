/**
 * The tests that every `Attachment` must pass. An attachment connects a guest with its disks, and tracks the guest's
 * writes for a migration. Where a test migrates, it first opens a window, as a real migration does: during a window,
 * the disks go through Sojourn's own server.
 */

import { truncateSync } from "node:fs";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import type { Attachment } from "../../node/data/attachment/attachment.ts";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../protocol/units.ts";

export const VBD_BYTES = 4 << 20;
export const VBD_COUNT = 2;
const BLOCKS = blockCountOf(VBD_BYTES);

/**
 * The operations by which a test uses the disks in place of a guest. Each one resolves when the disk has completed
 * it.
 */
export type Guest = {
  /** Writes `byte` to the whole range. Rejects if the guest gets an error. */
  write(vbd: number, offset: number, length: number, byte: number): Promise<void>;
  zero(vbd: number, offset: number, length: number): Promise<void>;
  discard(vbd: number, offset: number, length: number): Promise<void>;
  /** Returns whether every byte in the range is `byte`. */
  holds(vbd: number, offset: number, length: number, byte: number): Promise<boolean>;
};

export type Incoming = {
  missing: readonly BlockBitmap[];
  pull(vbd: number, runs: readonly { start: number; count: number }[]): void;
  complete(): void;
};

export type AttachmentFixture = {
  attachment: Attachment;
  guest: Guest;
  /** Paths of the vbds' files. */
  paths: readonly string[];
  /** Closes the attachment and opens it again for the same disks, as when the daemon is restarted. */
  reopen(): Promise<Attachment>;
  remove(): Promise<void>;
};

export function attachmentContract(
  name: string,
  open: (incoming?: Incoming) => Promise<AttachmentFixture>,
): void {
  describe(`${name} attachment`, () => {
    let fixture: AttachmentFixture;
    let attachment: Attachment;
    let guest: Guest;

    async function begin(incoming?: Incoming): Promise<void> {
      fixture = await open(incoming);
      ({ attachment, guest } = fixture);
    }

    afterEach(() => fixture.remove());

    describe("of a running domain", () => {
      beforeEach(() => begin());

      test("the attachment knows exactly which blocks the guest wrote, zeroed or trimmed, for each vbd", async () => {
        await guest.write(0, 3 * BLOCK_SIZE_BYTES, 2 * BLOCK_SIZE_BYTES, 0x11);
        await guest.write(0, 9 * BLOCK_SIZE_BYTES + 512, 512, 0x12);
        await guest.zero(1, 20 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES);
        await guest.discard(1, 30 * BLOCK_SIZE_BYTES, 2 * BLOCK_SIZE_BYTES);
        await attachment.beginWindow();
        const [first, second] = attachment.startRounds();
        expect(first?.untrusted).toBeUndefined();
        expect([...first!.written]).toEqual([3, 4, 9]);
        expect([...second!.written]).toEqual([20, 30, 31]);
        expect(attachment.written().map((bitmap) => [...bitmap])).toEqual([
          [3, 4, 9],
          [20, 30, 31],
        ]);
      });

      test("during a window, written blocks are collected in rounds, and the attachment reads their new contents", async () => {
        await guest.write(0, 0, BLOCK_SIZE_BYTES, 0x21);
        await attachment.beginWindow();
        attachment.startRounds();
        await guest.write(0, 7 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x22);
        await guest.write(1, 8 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x23);
        expect(attachment.takeRound().map((bitmap) => [...bitmap])).toEqual([[7], [8]]);
        await guest.write(0, 9 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x24);
        expect(attachment.takeRound().map((bitmap) => [...bitmap])).toEqual([[9], []]);
        for (const [block, byte] of [
          [0, 0x21],
          [7, 0x22],
          [9, 0x24],
        ] as const) {
          expect(await readBlock(attachment, 0, block)).toEqual(Buffer.alloc(BLOCK_SIZE_BYTES, byte));
        }
        attachment.stopRounds();
      });

      test("after a fence no write of the guest reaches the disk, and after an unfence writes work again", async () => {
        await attachment.beginWindow();
        attachment.startRounds();
        await guest.write(0, 0, BLOCK_SIZE_BYTES, 0x31);
        attachment.takeRound();
        await guest.write(0, BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x32);
        const { dirty, written } = await attachment.fence();
        expect(dirty.map((bitmap) => [...bitmap])).toEqual([[1], []]);
        expect(written.map((bitmap) => [...bitmap])).toEqual([[0, 1], []]);
        await expect(guest.write(0, 0, BLOCK_SIZE_BYTES, 0x33)).rejects.toThrow();
        expect(await readBlock(attachment, 0, 0)).toEqual(Buffer.alloc(BLOCK_SIZE_BYTES, 0x31));
        attachment.unfence();
        await guest.write(0, 0, BLOCK_SIZE_BYTES, 0x34);
        expect(await readBlock(attachment, 0, 0)).toEqual(Buffer.alloc(BLOCK_SIZE_BYTES, 0x34));
      });

      test("after a cancelled migration, the next one still knows all blocks that were written before and since", async () => {
        await attachment.beginWindow();
        attachment.startRounds();
        await guest.write(0, 0, BLOCK_SIZE_BYTES, 0x41);
        attachment.stopRounds();
        await attachment.endWindow();
        await guest.write(0, BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x42);
        await attachment.beginWindow();
        await guest.write(0, 2 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x43);
        expect([...attachment.startRounds()[0]!.written]).toEqual([0, 1, 2]);
      });

      test("blocks written shortly before an expected freeze are known, also after a restart of the daemon", async () => {
        await attachment.beginWindow();
        attachment.startRounds();
        await attachment.expectFreeze();
        await guest.write(0, 3 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x45);
        expect(attachment.takeRound().map((bitmap) => [...bitmap])).toEqual([[3], []]);
        attachment.stopRounds();
        await guest.write(0, 4 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x46);
        attachment = await fixture.reopen();
        await attachment.beginWindow();
        const [first] = attachment.startRounds();
        expect([first!.untrusted, ...first!.written]).toEqual([undefined, 3, 4]);
      });

      test("blocks written before and after a restart of the daemon are known and trusted", async () => {
        await guest.write(0, 5 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x51);
        attachment = await fixture.reopen();
        await guest.write(0, 6 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x52);
        await attachment.beginWindow();
        const [first, second] = attachment.startRounds();
        expect(first?.untrusted).toBeUndefined();
        expect([...first!.written]).toEqual([5, 6]);
        expect(second?.written.population).toBe(0);
      });

      test("the blocks written between two points are known, whichever way the guest uses its disks", async () => {
        const points = attachment.points!;
        const writtenSince = () =>
          points.since!.take(attachment.written().map(({ blockCount }) => blockCount));
        await guest.write(0, 0, BLOCK_SIZE_BYTES, 0x53);
        await points.begin();
        expect(writtenSince()).toBeUndefined();
        await guest.write(0, BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x54);
        await points.end();
        await guest.write(0, 2 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x55);
        await attachment.harvest();
        await guest.write(1, 3 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x56);
        await points.begin();
        await guest.write(1, 4 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x57);
        expect(writtenSince()!.map((bitmap) => [...bitmap])).toEqual([
          [1, 2],
          [3, 4],
        ]);
        expect(writtenSince()!.map(({ population }) => population)).toEqual([0, 0]);
        await points.end();
        expect([...attachment.written()[0]!]).toEqual([0, 1, 2]);
      });

      test("a guest counts as unwritten only until its next write", async () => {
        await attachment.endWindow();
        const reader = await attachment.openPassReader?.();
        for (const vbd of reader === undefined ? [] : [0, 1]) {
          await guest.write(vbd, 0, BLOCK_SIZE_BYTES, 0x58);
          expect(await reader!.isUnwritten()).toBe(false);
          await reader!.harvest();
          expect(await reader!.isUnwritten()).toBe(!reader!.keepsMarks);
        }
        await reader?.close();
        expect([...attachment.written()[0]!]).toEqual(reader === undefined ? [] : [0]);
      });

      test("a cut shows all disks as they were at one instant, while the guest writes on", async () => {
        const points = attachment.points!;
        await points.begin();
        // The guest writes each number to the first disk, and then to the second one.
        let number = 0;
        let isOver = false;
        const writing = (async () => {
          while (!isOver) {
            number += 1;
            for (const vbd of [0, 1])
              await guest.write(vbd, (number % 8) * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, number % 251);
          }
        })();
        const all = [BlockBitmap.full(BLOCKS), BlockBitmap.full(BLOCKS)];
        for (let taken = 1; taken <= 5; taken++) {
          const before = number;
          while (number < before + 10) await new Promise((resolve) => setImmediate(resolve));
          const asideOf = (vbd: number) => ({ file: `${fixture.paths[vbd]}.cut`, mayAdd: () => true });
          const cut = await points.cut(() => all, asideOf);
          const read = async (): Promise<number[][]> => {
            const found = [0, 1].map(async (vbd) => {
              const target = Buffer.alloc(8 * BLOCK_SIZE_BYTES);
              await cut.read(vbd, 0, target);
              return Array.from({ length: 8 }, (_, block) => target[block * BLOCK_SIZE_BYTES]!);
            });
            return Promise.all(found);
          };
          const [first, second] = await read();
          const atCut = number;
          while (number < atCut + 20) await new Promise((resolve) => setImmediate(resolve));
          expect(await read()).toEqual([first, second]);
          // The last number may be on the first disk alone. All earlier ones are on both.
          const differing = first!.flatMap((byte, block) => (byte === second![block] ? [] : [block]));
          expect(differing.length).toBeLessThanOrEqual(1);
          const last = Math.max(...first!.map((byte) => (byte - before + 251 * 2) % 251));
          const numbers = first!.map((byte) => (byte - before + 251 * 2) % 251).toSorted((a, b) => a - b);
          expect(numbers).toEqual(Array.from({ length: 8 }, (_, index) => last - 7 + index));
          await cut.end();
        }
        isOver = true;
        await writing;
        await points.end();
        expect(await guest.holds(1, (number % 8) * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, number % 251)).toBe(
          true,
        );
      });

      test("an attachment grows with its file, and the new blocks count as written", async () => {
        const enlarge = async (vbd: number, blocks: number): Promise<void> => {
          const sizes = [VBD_BYTES, VBD_BYTES];
          sizes[vbd]! += blocks * BLOCK_SIZE_BYTES;
          truncateSync(fixture.paths[vbd]!, sizes[vbd]!);
          await attachment.grow(sizes);
          await guest.write(vbd, sizes[vbd]! - BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x47);
        };
        await guest.write(0, 0, BLOCK_SIZE_BYTES, 0x47);
        await enlarge(0, 3);
        await attachment.beginWindow();
        await enlarge(0, 5);
        await attachment.endWindow();
        await guest.write(0, VBD_BYTES, BLOCK_SIZE_BYTES, 0x48);
        attachment = await fixture.reopen();
        expect(await guest.holds(0, VBD_BYTES + 4 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x47)).toBe(true);
        await attachment.beginWindow();
        const [first, second] = attachment.startRounds();
        expect(first!.untrusted).toBeUndefined();
        // Leave out block `BLOCKS - 1`, the last one before the disk grew. It may have been short, and then has new
        // bytes at its end. So the log counts it as written, although the guest has not written it.
        const written = [...first!.written].filter((block) => block !== BLOCKS - 1);
        expect(written).toEqual([0, 1, 2, 3, 4, 5].map((block) => (block === 0 ? 0 : BLOCKS + block - 1)));
        expect(second!.written.population).toBe(0);
        expect(await readBlock(attachment, 0, BLOCKS)).toEqual(Buffer.alloc(BLOCK_SIZE_BYTES, 0x48));
      });

      test("a running domain misses no blocks, and blocks that arrive are ignored", async () => {
        await guest.write(0, 0, BLOCK_SIZE_BYTES, 0x61);
        expect(attachment.missing().map(({ population }) => population)).toEqual([0, 0]);
        const data = new Uint8Array(BLOCK_SIZE_BYTES).fill(0x62);
        await attachment.arrive(0, { runs: [{ start: 0, count: 1 }], zeroes: [], data });
        expect(await guest.holds(0, 0, BLOCK_SIZE_BYTES, 0x61)).toBe(true);
      });
    });

    describe("of a domain in post-copy", () => {
      const completed = Promise.withResolvers<void>();

      test("missing blocks are pulled when the guest reads them, and never replace what it has written", async () => {
        const missing = [BlockBitmap.of(BLOCKS, [1, 2, 3, 40]), BlockBitmap.of(BLOCKS, [5])];
        const pulled: string[] = [];
        const blockOf = (vbd: number, start: number) => ({
          runs: [{ start, count: 1 }],
          zeroes: [],
          data: new Uint8Array(BLOCK_SIZE_BYTES).fill(0x80 + vbd * 8 + (start % 8)),
        });
        await begin({
          missing,
          pull: (vbd, runs) => {
            for (const { start, count } of runs) {
              pulled.push(`${vbd}:${start}+${count}`);
              for (let block = start; block < start + count; block++) {
                setImmediate(() => void attachment.arrive(vbd, blockOf(vbd, block)));
              }
            }
          },
          complete: () => completed.resolve(),
        });
        expect(await guest.holds(0, BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x81)).toBe(true);
        expect(await guest.holds(1, 5 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x8d)).toBe(true);
        expect(pulled).toEqual(["0:1+1", "1:5+1"]);
        await guest.write(0, 2 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x71);
        await attachment.arrive(0, blockOf(0, 2));
        expect(await guest.holds(0, 2 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x71)).toBe(true);
        expect(attachment.missing().map((bitmap) => [...bitmap])).toEqual([[3, 40], []]);
        await attachment.arrive(0, blockOf(0, 3));
        await attachment.arrive(0, blockOf(0, 40));
        await completed.promise;
        expect(attachment.missing().map(({ population }) => population)).toEqual([0, 0]);
        await guest.write(1, 9 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x72);
        await attachment.endWindow();
        expect(attachment.counts()).toEqual({ pulled: 2, pushed: 2, superseded: 1, late: 1 });
        await guest.write(1, 10 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x73);
        await attachment.beginWindow();
        expect(attachment.startRounds().map(({ written }) => [...written])).toEqual([[2], [9, 10]]);
        expect(await readBlock(attachment, 0, 40)).toEqual(Buffer.alloc(BLOCK_SIZE_BYTES, 0x80));
      });
    });
  });
}

export async function readBlock(attachment: Attachment, vbd: number, block: number): Promise<Buffer> {
  const target = Buffer.alloc(BLOCK_SIZE_BYTES);
  await attachment.store(vbd).read(block * BLOCK_SIZE_BYTES, target);
  return target;
}
