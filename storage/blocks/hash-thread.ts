/** The thread of `hashing.ts`. It answers requests in their order. */

import { createHash } from "node:crypto";
import { parentPort } from "node:worker_threads";
import { unitDigestsOf } from "./digests.ts";

/** With `unitBytes`, asks for a digest of each unit. Without, adds the bytes to the thread's running SHA-256. */
export type HashRequest = { bytes: Uint8Array<ArrayBuffer>; unitBytes: number | undefined };
/** `result`: the digests, or the SHA-256 so far. `spare`: the request's buffer, for the next one. */
export type HashAnswer = { result: Uint8Array; spare: ArrayBuffer };

const port = parentPort!;
const running = createHash("sha256");

port.on("message", ({ bytes, unitBytes }: HashRequest) => {
  const result =
    unitBytes === undefined ? running.update(bytes).copy().digest() : unitDigestsOf(bytes, unitBytes);
  const answer: HashAnswer = { result, spare: bytes.buffer };
  port.postMessage(answer, [answer.spare]);
});
