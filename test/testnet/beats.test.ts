import { expect, test } from "vitest";
import { Beats } from "../../testnet/harness/beats.ts";

/** As QEMU's stream netdev sends it. */
function frame(type: number, number: number): Buffer {
  const bytes = Buffer.alloc(4 + 60);
  bytes.writeUInt32BE(60, 0);
  bytes.writeUInt16BE(type, 4 + 12);
  bytes.writeUInt32BE(number, 4 + 14);
  return bytes;
}

test("finds the guest's longest silence among other frames, also where a frame comes in pieces", async () => {
  const beats = new Beats();
  const sinceMs = performance.now();
  const first = Buffer.concat([frame(0x88b5, 1), frame(0x0800, 9), frame(0x88b5, 2)]);
  const rest = beats.take(first.subarray(0, 150));
  const silentSinceMs = performance.now();
  expect(rest).toHaveLength(150 - 128);
  await new Promise((resolve) => setTimeout(resolve, 30));
  expect(beats.take(Buffer.concat([rest, first.subarray(150), frame(0x88b5, 5)]))).toHaveLength(0);
  const { longestMs, begunAtMs, ...counts } = beats.blackout(sinceMs, performance.now());
  expect(counts).toEqual({ beats: 3, lost: 2 });
  expect(longestMs).toBeGreaterThanOrEqual(25);
  expect(begunAtMs).toBeGreaterThanOrEqual(sinceMs);
  expect(begunAtMs).toBeLessThanOrEqual(silentSinceMs);
  expect(beats.announcements(sinceMs)).toBe(0);
});
