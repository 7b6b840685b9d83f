import { once } from "node:events";
import { type AddressInfo, connect, createServer } from "node:net";
import { expect, it } from "vitest";
import { isSlow } from "../../../node/data/transfer/slow-link.ts";
import { PaceMeter, paceOf } from "../../../node/transport/pace.ts";
import { tcpInfo } from "../../../node/transport/socket-options.ts";

it("paceOf returns the kernel's measured rate only after enough data was acknowledged", () => {
  const far = { minRttUs: 50_000, bytesAcked: 1000, deliveryRate: 30_000, isRateAtLeast: false };
  expect(paceOf({ ...far, bytesAcked: 2 << 20, deliveryRate: 2_500_000 })?.bytesPerSecond).toBe(2_500_000);
  // The kernel's figure counts only after enough data has arrived. Before that, a route with a long round trip counts
  // as slow, and for a short one there is no answer.
  expect(paceOf(far)?.bytesPerSecond).toBeGreaterThan(1_000_000);
  expect(paceOf({ ...far, minRttUs: 200 })).toBeUndefined();
  expect(paceOf({ ...far, deliveryRate: undefined })).toBeUndefined();
  expect(paceOf(undefined)).toBeUndefined();
  expect(paceOf(far)?.isAssumed).toBe(true);
  const waiting = { ...far, bytesAcked: 2 << 20, isRateAtLeast: true };
  expect(paceOf(waiting)?.isAtLeast).toBe(true);
  // What a busy host sends to its neighbour says nothing about their link.
  const unlimited = { bytesPerSecond: Number.POSITIVE_INFINITY };
  expect(isSlow(paceOf(waiting), unlimited, 1)).toBe(true);
  expect(isSlow(paceOf({ ...waiting, minRttUs: 200 }), unlimited, 1)).toBe(false);
  expect(isSlow(paceOf({ ...waiting, minRttUs: 200, isRateAtLeast: false }), unlimited, 1)).toBe(true);
  expect(isSlow(paceOf({ ...waiting, minRttUs: 200 }), { bytesPerSecond: 1e6 }, 1)).toBe(true);
});

/** Measurements of the kernel in MB/s: over loopback on an overloaded host, and through a token bucket of 1 Gbit/s. */
const BUSY_HOST = [
  1271, 120, 36, 28, 1190, 31, 179, 38, 1471, 167, 949, 1015, 43, 47, 770, 56, 1039, 28, 1119, 13,
];
const GIGABIT = [
  99, 117, 119, 120, 119, 437, 144, 176, 1761, 128, 105, 119, 100, 105, 104, 119, 99, 119, 102,
];

/** Returns what a meter makes of these measurements, which are 100 ms apart. */
function metered(
  rates: readonly number[],
  { minRttUs = 50, busyShare = 0.3, stepBytes = 1 << 20 } = {},
): number[] {
  const meter = new PaceMeter();
  return rates.map((rate, step) => {
    const totals = { bytesAcked: (step + 1) * stepBytes, busyMs: 100 * step * busyShare };
    const info = { ...totals, minRttUs, deliveryRate: rate * 1e6, isRateAtLeast: false };
    return meter.read(info, 100 * step)!.bytesPerSecond / 1e6;
  });
}

it("a busy source or destination does not make a link slow", () => {
  expect(Math.min(...metered(BUSY_HOST))).toBeGreaterThan(700);
  expect(Math.min(...metered(BUSY_HOST, { busyShare: 1, stepBytes: 8 << 20 }))).toBeGreaterThan(700);
});

it("the measurements of a shaped link, a far link and a clogged tunnel count as they are", () => {
  expect(metered(GIGABIT)).toEqual(GIGABIT);
  expect(metered(BUSY_HOST, { minRttUs: 20_000 })).toEqual(BUSY_HOST);
  expect(metered(BUSY_HOST, { busyShare: 1 }).slice(10)).toEqual(BUSY_HOST.slice(10));
});

it("a link that becomes slow is noticed", () => {
  expect(metered([...Array(100).fill(1000), ...Array(25).fill(12)]).at(-1)).toBe(12);
});

it("the kernel measures how fast a connection is", async () => {
  const server = createServer((socket) => socket.resume()).listen(0, "127.0.0.1");
  await once(server, "listening");
  const socket = connect((server.address() as AddressInfo).port, "127.0.0.1");
  try {
    await new Promise<void>((resolve) => socket.write(Buffer.alloc(32 << 20), () => resolve()));
    const info = tcpInfo(socket);
    expect(info?.bytesAcked).toBeGreaterThan(16 << 20);
    expect(info?.busyMs).toBeLessThan(performance.now());
    expect(paceOf(info)?.bytesPerSecond).toBeGreaterThan(1e5);
  } finally {
    socket.destroy();
    server.close();
  }
});
