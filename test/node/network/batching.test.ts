/** Tests in which batches a relay passes data on. */

import { expect, it } from "vitest";
import { Batching } from "../../../node/network/meeting/batching.ts";

/** Lets data arrive at this rate for a second, and returns the batch size and the wait after that. */
function afterFlow(bytesPerMs: number, path: { bytesMax?: number; roundTripMs: number }) {
  const batching = new Batching({ bytesMax: 1 << 20, ...path });
  let waitMs = 0;
  for (let nowMs = 0; nowMs <= 1000; nowMs++) waitMs = batching.after(bytesPerMs, nowMs);
  return { batching, found: { batchBytes: batching.batchBytes, waitMs } };
}

it.each([
  ["a slow flow is passed on at once, in small batches", 1_000, 40, 64 << 10, 0],
  ["a fast flow gathers for a quarter of the round trip", 50_000, 40, 1 << 20, 10],
  ["a fast flow on a short path does not wait", 50_000, 1, 1 << 20, 0],
  ["no flow waits for more than 20 ms", 10_000, 600, 256 << 10, 20],
])("%s", (_, bytesPerMs, roundTripMs, batchBytes, waitMs) => {
  expect(afterFlow(bytesPerMs, { roundTripMs }).found).toEqual({ batchBytes, waitMs });
});

it("a full batch and the first message after a silence do not wait, and no batch exceeds the buffer", () => {
  const { batching } = afterFlow(50_000, { roundTripMs: 40 });
  expect(batching.after(batching.batchBytes, 1001)).toBe(0);
  expect(batching.after(100, 5000)).toBe(0);
  expect(afterFlow(3_000, { bytesMax: 4096, roundTripMs: 40 }).found.batchBytes).toBe(4096);
});
