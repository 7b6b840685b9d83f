import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { type AddressInfo, connect, createServer } from "node:net";
import { expect, it, onTestFinished } from "vitest";
import { type Limit, nextLimit } from "../../../node/transport/queue-watch.ts";
import { setSendRateMax, tcpInfo } from "../../../node/transport/socket-options.ts";
import { isInstalled } from "../../../testnet/harness/is-installed.ts";

const LINK = 250_000;
const halved: Limit = { bytesPerSecond: LINK / 2, linkBytesPerSecond: LINK, hasHelped: false };

function seen(rttMs: number, deliveryRate: number | undefined, more: object = {}) {
  return { rttUs: rttMs * 1000, minRttUs: 1000, inFlightBytes: 1 << 20, deliveryRate, ...more };
}

it("a queue of over a second halves the rate, also that of a connection which has a limit", () => {
  expect(nextLimit(undefined, seen(900, LINK))).toBeUndefined();
  expect(nextLimit(undefined, seen(1100, LINK))).toEqual(halved);
  expect(nextLimit({ ...halved, bytesPerSecond: 1.3 * LINK, hasHelped: true }, seen(1100, LINK))).toEqual(
    halved,
  );
});

it("a satellite is no queue, but a queue that was there first is one", () => {
  expect(nextLimit(undefined, seen(1500, LINK, { minRttUs: 600_000 }))).toBeUndefined();
  expect(nextLimit(undefined, seen(3000, LINK, { minRttUs: 2_900_000 }))).toEqual(halved);
});

it("a connection that sends little, or is not measured, gets no limit", () => {
  expect(nextLimit(undefined, seen(5000, 100, { inFlightBytes: 3000 }))).toBeUndefined();
  for (const rate of [undefined, 0]) expect(nextLimit(undefined, seen(5000, rate))).toBeUndefined();
});

it("the limit stays while the queue drains, and rises behind the queue of other traffic", () => {
  expect(nextLimit(halved, seen(2000, LINK))).toBe(halved);
  expect(nextLimit(halved, seen(2000, LINK / 2))!.bytesPerSecond).toBeGreaterThan(LINK / 2);
});

it("a limit that has not helped is halved again only for a much longer queue", () => {
  expect(nextLimit(halved, seen(2000, LINK / 4))).toBe(halved);
  expect(nextLimit(halved, seen(3500, LINK / 4))!.bytesPerSecond).toBe(LINK / 8);
});

it("without a queue the limit rises, and then ends", () => {
  let looks = 0;
  for (let limit: Limit | undefined = halved; limit !== undefined && looks < 100; looks++)
    limit = nextLimit(limit, seen(10, limit.bytesPerSecond));
  expect(looks).toBeGreaterThan(6);
  expect(looks).toBeLessThan(20);
});

it.runIf(isInstalled("ss"))("the kernel takes a limit, gives it up, and tells the round trip", async () => {
  const server = createServer((socket) => socket.pipe(socket)).listen(0, "127.0.0.1");
  await once(server, "listening");
  const socket = connect((server.address() as AddressInfo).port, "127.0.0.1");
  onTestFinished(() => {
    socket.destroy();
    server.close();
  });
  await once(socket, "connect");
  const told = (): string =>
    execFileSync("ss", ["-tinO", "sport", "=", `:${socket.localPort}`], { encoding: "utf8" });
  expect(tcpInfo(socket)!.rttUs / 1000).toBeCloseTo(Number(/ rtt:([\d.]+)/.exec(told())?.[1]), 2);
  setSendRateMax(socket, LINK);
  expect(told()).toMatch(/pacing_rate \S+\/(2000000|2M)bps/);
  setSendRateMax(socket, undefined);
  expect(told()).not.toMatch(/pacing_rate \S+\//);
});
