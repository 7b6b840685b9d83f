/**
 * Computes SHA-256 of large files beside the event loop, which serves guests' disks. The event loop only copies the
 * bytes, so a caller may reuse its buffer at once.
 */

import { createHash } from "node:crypto";
import { unitDigestsOf } from "./digests.ts";
import type { HashAnswer, HashRequest } from "./hash-thread.ts";
import { threadProgram } from "./thread-program.ts";

/** Starting a thread takes about as long as hashing this much. */
export const THREAD_BYTES_MIN = 64 << 20;
/** A running hash accepts this many pieces before it makes its caller wait. */
const PIECES_AHEAD = 4;
const IDLE_MS = 5_000;
const startThread = threadProgram("hash-thread", import.meta.url);

/** Keeps the process alive only while it has work. */
class HashThread {
  readonly #worker = startThread({ name: "hash" });
  readonly #waiting: PromiseWithResolvers<Uint8Array>[] = [];
  readonly #spares: ArrayBuffer[] = [];
  #failure: unknown;

  constructor() {
    this.#worker.on("message", ({ result, spare }: HashAnswer) => {
      this.#spares.push(spare);
      this.#waiting.shift()?.resolve(result);
      if (this.isIdle) this.#worker.unref();
    });
    this.#worker.on("error", (error) => this.#fail(error));
    this.#worker.on("exit", () => this.#fail(new Error("the thread that computes hashes has ended")));
    this.#worker.unref();
  }

  get isIdle(): boolean {
    return this.#waiting.length === 0;
  }

  async ask(data: Uint8Array, unitBytes?: number): Promise<Uint8Array> {
    if (this.#failure !== undefined) throw this.#failure;
    const spare = this.#spares.pop();
    const buffer =
      spare !== undefined && spare.byteLength >= data.length ? spare : new ArrayBuffer(data.length);
    const request: HashRequest = { bytes: new Uint8Array(buffer, 0, data.length), unitBytes };
    request.bytes.set(data);
    this.#worker.postMessage(request, [buffer]);
    this.#worker.ref();
    const answer = Promise.withResolvers<Uint8Array>();
    this.#waiting.push(answer);
    return answer.promise;
  }

  end(): void {
    void this.#worker.terminate();
  }

  #fail(error: unknown): void {
    this.#failure ??= error;
    for (const { reject } of this.#waiting.splice(0)) reject(this.#failure);
  }
}

/** The SHA-256 of a file that comes in pieces. The caller must always `close` it. */
export type RunningHash = {
  add(piece: Uint8Array): Promise<void>;
  /** Call this once, after the last piece. */
  hex(): Promise<string>;
  close(): void;
};

/** `fileBytes` only decides whether a thread is worth its start. */
export function runningHash(fileBytes: number): RunningHash {
  if (fileBytes < THREAD_BYTES_MIN) {
    const hash = createHash("sha256");
    return { add: async (piece) => void hash.update(piece), hex: async () => hash.digest("hex"), close() {} };
  }
  const thread = new HashThread();
  const ahead: Promise<unknown>[] = [];
  return {
    add: async (piece) => {
      const added = thread.ask(piece);
      // Avoids an unhandled rejection. A later call throws the error.
      added.catch(() => undefined);
      if (ahead.push(added) > PIECES_AHEAD) await ahead.shift();
    },
    hex: async () => {
      await Promise.all(ahead);
      return Buffer.from(await thread.ask(new Uint8Array())).toString("hex");
    },
    close: () => thread.end(),
  };
}

let shared: { thread: HashThread; idle: NodeJS.Timeout } | undefined;

/** Like `unitDigestsOf`, for a piece of a file of `fileBytes`. All large files share one thread. */
export async function pieceDigests(
  piece: Uint8Array,
  { unitBytes, fileBytes }: { unitBytes: number; fileBytes: number },
): Promise<Uint8Array> {
  if (fileBytes < THREAD_BYTES_MIN) return unitDigestsOf(piece, unitBytes);
  shared ??= { thread: new HashThread(), idle: setInterval(endShared, IDLE_MS).unref() };
  const { thread, idle } = shared;
  const digests = await thread.ask(piece, unitBytes);
  // Only after a success, so that a failed thread is replaced.
  idle.refresh();
  return digests;
}

function endShared(): void {
  if (shared?.thread.isIdle !== true) return;
  clearInterval(shared.idle);
  shared.thread.end();
  shared = undefined;
}
