import { once } from "node:events";
import { type AddressInfo, connect, createServer } from "node:net";
import { expect, it } from "vitest";
import { isSlow } from "../../../node/data/transfer/slow-link.ts";
import { paceOf } from "../../../node/network/pace.ts";
import { tcpInfo } from "../../../node/network/socket-options.ts";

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

it("the kernel measures how fast a connection is", async () => {
  const server = createServer((socket) => socket.resume()).listen(0, "127.0.0.1");
  await once(server, "listening");
  const socket = connect((server.address() as AddressInfo).port, "127.0.0.1");
  try {
    await new Promise<void>((resolve) => socket.write(Buffer.alloc(32 << 20), () => resolve()));
    const info = tcpInfo(socket);
    expect(info?.bytesAcked).toBeGreaterThan(16 << 20);
    expect(paceOf(info)?.bytesPerSecond).toBeGreaterThan(1e5);
  } finally {
    socket.destroy();
    server.close();
  }
});
