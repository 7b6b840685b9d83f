import { hash } from "node:crypto";
import type { Worker } from "node:worker_threads";
import { describe, expect, it, onTestFinished } from "vitest";
import { pieceDigests, runningHash, THREAD_BYTES_MIN } from "../../../storage/blocks/hashing.ts";

const LENGTHS = [1 << 20, 5, 0, 70_000, 2 << 20, 4096, 1, 1 << 20, 333];
const PIECES = LENGTHS.map((length, index) => Buffer.alloc(length, `piece ${index}`));

function threadsStarted() {
  const threads: Worker[] = [];
  const note = (thread: Worker) => threads.push(thread);
  process.on("worker", note);
  onTestFinished(() => void process.off("worker", note));
  return threads;
}

describe.each([
  ["a small file", THREAD_BYTES_MIN - 1, 0],
  ["a large file", THREAD_BYTES_MIN, 1],
])("hashing %s", (_name, fileBytes, threadCount) => {
  it("gives the SHA-256 of all pieces, although the caller reuses its buffer", async () => {
    const threads = threadsStarted();
    const running = runningHash(fileBytes);
    onTestFinished(running.close);
    const buffer = Buffer.alloc(3 << 20);
    for (const piece of PIECES) await running.add(buffer.subarray(7, 7 + piece.copy(buffer, 7)));
    expect(await running.hex()).toBe(hash("sha256", Buffer.concat(PIECES)));
    await new Promise(process.nextTick);
    expect(threads).toHaveLength(threadCount);
  });

  it("gives each of several callers the digests of its own units, the short last one too", async () => {
    const threads = threadsStarted();
    const unitBytes = 16 << 10;
    const all = await Promise.all(PIECES.map((piece) => pieceDigests(piece, { unitBytes, fileBytes })));
    for (const [index, piece] of PIECES.entries()) {
      let expected = "";
      for (let at = 0; at < piece.length; at += unitBytes)
        expected += hash("sha256", piece.subarray(at, at + unitBytes)).slice(0, 32);
      expect(Buffer.from(all[index]!).toString("hex")).toBe(expected);
    }
    await new Promise(process.nextTick);
    expect(threads).toHaveLength(threadCount);
  });
});

it("a hash whose thread has died fails, and does not wait for ever", async () => {
  const threads = threadsStarted();
  const running = runningHash(THREAD_BYTES_MIN);
  await running.add(PIECES[0]!);
  await new Promise(process.nextTick);
  await threads[0]!.terminate();
  await expect(running.hex()).rejects.toThrow("has ended");
});
