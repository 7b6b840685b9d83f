/** Tests how hosts that cannot dial each other meet at a relay, and the relay's limits. */

import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { type AddressInfo, connect, createServer } from "node:net";
import { generateKeyPair } from "@libp2p/crypto/keys";
import { afterEach, expect, it } from "vitest";
import type { PlainSocket } from "../../../../node/control/reach/plain-sockets.ts";
import { CALLS_PER_RELAY } from "../../../../node/control/reach/reach.ts";
import { askOver } from "../../../../node/control/reach/requests.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { atRelay } from "../../../../node/transport/dial-back.ts";
import { keyIdOf } from "../../../../node/transport/key-ring.ts";
import { dialOnlyNetwork } from "../../../../node/transport/libp2p-network.ts";
import { seatAddress } from "../../../../node/transport/meeting/seat-address.ts";
import { endpointOf } from "../../../../node/transport/meeting/targets.ts";
import { OPEN_TICKETS_MAX } from "../../../../node/transport/meeting/tickets.ts";
import { encodeHello, INTRODUCTION_SIZE, readExactly } from "../../../../node/transport/meeting/wire.ts";
import type { Connection } from "../../../../node/transport/network.ts";
import { until } from "../../../../testnet/harness/waiting.ts";
import { closeOf, echo, type ReachHost, ReachHosts } from "./reach-hosts.ts";

const HIDDEN = { isHidden: true } as const;
const hosts = new ReachHosts();
afterEach(() => hosts.stop());

function isThrough({ id }: ReachHost): (connection: Connection) => boolean {
  return ({ way }) => way?.kind === "relayed" && way.relay === id;
}

function randomFrames(count: number): Buffer[] {
  return Array.from({ length: count }, () => randomBytes(64 << 10));
}

it("two hidden hosts are relayed on both ports, the bytes arrive unchanged, and the relay counts them", async () => {
  const { alpha, beta, hub } = await hosts.start({ alpha: HIDDEN, beta: HIDDEN, hub: {} });
  await (await alpha.connect(beta)).ping();
  const relayed = { kind: "relayed", relay: hub.id };
  expect([alpha.reach.wayTo(beta.id), beta.reach.wayTo(alpha.id)]).toEqual([relayed, relayed]);
  expect(alpha.reach.wayTo(hub.id)).toEqual({ kind: "direct" });
  expect(await alpha.reach.relaysTo(beta.id)).toEqual([hub.id]);

  const connection = await beta.dialData(alpha);
  expect({ peer: connection.peer, way: connection.way }).toEqual({ peer: alpha.id, way: relayed });
  const frames = randomFrames(128);
  expect((await echo(connection, frames)).equals(Buffer.concat(frames))).toBe(true);
  await connection.close();
  await Promise.all([hub.bulk, hub.control].map(({ meetings }) => meetings.relay.meter.settle()));
  const { data, control } = hub.reach.usage.totals;
  expect(data / (2 * 128 * (64 << 10))).toBeCloseTo(1, 1);
  expect(hub.reach.usage.monthBytes).toBe(data + control);
  expect(control).toBeGreaterThan(0);
});

it("a relay that carries only control messages leaves data to another one, or says why it has no way", async () => {
  const { alpha, beta, metered, hub } = await hosts.start({
    alpha: HIDDEN,
    beta: HIDDEN,
    metered: { relay: { carries: "control" } },
    hub: {},
  });
  alpha.statuses.set(hub.id, "suspect");
  expect((await alpha.connect(beta)).way).toEqual({ kind: "relayed", relay: metered.id });
  expect(await alpha.reach.termsOf(metered.id)).toMatchObject({ carriesData: false });
  expect((await alpha.dialData(beta)).way).toEqual({ kind: "relayed", relay: hub.id });
  await hub.stop();
  await expect(alpha.dialData(beta)).rejects.toThrow(
    "hole punching failed, and no relay carries data (metered: its setting relay.carries is control)",
  );
});

it("two hidden hosts have no way if their hub relays nothing, and know why", async () => {
  const { alpha, beta } = await hosts.start({
    alpha: HIDDEN,
    beta: HIDDEN,
    hub: { relay: { carries: "nothing" } },
  });
  await expect(alpha.connect(beta)).rejects.toThrow("hub: relaying is turned off there");
  expect(alpha.reach.wayTo(beta.id)).toMatchObject({ kind: "none", obstacle: "no-relay" });
});

it("when the month's bytes are used up, data is cut and refused until the next month, and control goes on", async () => {
  const limitBytes = 1 << 20;
  const relay = { bytesPerMonthMax: limitBytes };
  const { alpha, beta, hub } = await hosts.start({ alpha: HIDDEN, beta: HIDDEN, hub: { relay } });
  const control = await alpha.connect(beta);
  await expect(echo(await alpha.dialData(beta), randomFrames(64))).rejects.toThrow("connection was lost");
  await hub.bulk.meetings.relay.meter.settle();
  expect(hub.reach.usage.monthBytes).toBeGreaterThanOrEqual(limitBytes);
  expect(hub.reach.usage.monthBytes).toBeLessThan(1.3 * limitBytes);
  await expect(alpha.dialData(beta)).rejects.toThrow("relay.bytesPerMonthMax");
  await control.ping();
  hub.aheadMs = 32 * 24 * 60 * 60_000;
  expect(await echo(await alpha.dialData(beta), [Buffer.from("again")])).toEqual(Buffer.from("again"));
});

it("near the month's limit, disks are cut and refused, and the networks' frames go on", async () => {
  const relay = { bytesPerMonthMax: 100 << 20 };
  const { alpha, beta, hub } = await hosts.start({ alpha: HIDDEN, beta: HIDDEN, hub: { relay } });
  hub.reach.usage.keepForFramesIf(() => true);
  hub.reach.usage.add("data", 89 << 20);
  await alpha.connect(beta);
  beta.reach.sockets.accept("test", { take: ({ socket }) => void socket.pipe(socket) });
  const open = () => alpha.reach.sockets.open(beta.id, { purpose: "test" });
  const before = await open();
  await expect(echo(await alpha.dialData(beta), randomFrames(64))).rejects.toThrow("connection was lost");
  await hub.bulk.meetings.relay.meter.settle();
  await expect(alpha.dialData(beta)).rejects.toThrow("for the networks' frames");
  for (const { socket } of [before, await open()]) {
    socket.write("frame");
    expect(String(await once(socket.resume(), "data"))).toBe("frame");
    socket.destroy();
  }
});

it("a relay's rate is shared by its connections, and the sender knows it", async () => {
  const bytesPerSecond = 4 << 20;
  const relay = { bandwidthMaxBytesPerSecond: bytesPerSecond };
  const { alpha, beta } = await hosts.start({ alpha: HIDDEN, beta: HIDDEN, hub: { relay } });
  await alpha.connect(beta);
  const connections = [await alpha.dialData(beta), await beta.dialData(alpha)];
  const frames = randomFrames(8);
  const startMs = performance.now();
  for (const back of await Promise.all(connections.map((each) => echo(each, frames))))
    expect(back.equals(Buffer.concat(frames))).toBe(true);
  // 2 MiB take 500 ms, less the burst and one buffer for each direction of each connection. Load only makes it longer.
  expect(performance.now() - startMs).toBeGreaterThan(250);
  expect(connections[0]!.pace()?.bytesPerSecond).toBeLessThanOrEqual(bytesPerSecond);
});

it.each(["hub", "alpha"] as const)(
  "a revocation that only %s knows of cuts relayed connections",
  async (who) => {
    const all = await hosts.start({ alpha: HIDDEN, beta: HIDDEN, hub: {} });
    const { alpha, beta, hub } = all;
    const connections = [await alpha.connect(beta), await alpha.dialData(beta)];
    // The relay learns that beta is revoked, or alpha learns that the relay is.
    all[who].admit(who === "hub" ? [alpha, hub] : [alpha, beta]);
    await Promise.all(connections.map(closeOf));
    await expect(alpha.connect(beta)).rejects.toThrow(
      who === "hub" ? "no direct connection" : "no member that",
    );
  },
);

it("a data dial that gets no answer takes the way that a new control connection shows", async () => {
  const { alpha, beta, hub } = await hosts.start({ alpha: HIDDEN, beta: HIDDEN, hub: {} });
  const silent = createServer((socket) => socket.on("error", () => undefined).resume()).listen(
    0,
    "127.0.0.1",
  );
  await once(silent, "listening");
  const address = `/ip4/127.0.0.1/tcp/${(silent.address() as AddressInfo).port}/p2p/${beta.id}`;
  const dialling = alpha.data.dial(`${address},${atRelay(beta.id)}`, AbortSignal.timeout(9_000));
  await alpha.connect(beta);
  // The dial of the address alone would time out only after 10 s.
  expect((await dialling).way).toEqual({ kind: "relayed", relay: hub.id });
  silent.close();
});

it("connections that work stay when their relay is suspect", async () => {
  const { alpha, beta, hub } = await hosts.start({ alpha: HIDDEN, beta: HIDDEN, hub: {} });
  await alpha.connect(beta);
  const connection = await alpha.dialData(beta);
  await alpha.bulk.meetings.doubt(hub.id);
  expect(await echo(connection, [Buffer.from("still")])).toEqual(Buffer.from("still"));
});

it("a data connection without progress is cut when its relay is suspect, unless it must outlast silence", async () => {
  const { alpha, beta, hub } = await hosts.start({ alpha: HIDDEN, beta: HIDDEN, hub: {} });
  await alpha.connect(beta);
  const [usual, patient] = [await alpha.dialData(beta), await alpha.dialData(beta)];
  patient.outlastSilence?.();
  await Promise.all([usual.ping(), patient.ping()]);
  // At this rate, each direction of a connection passes one more message, and then waits for hours.
  hub.bulk.meetings.relay.meter.setLimits({ bytesPerSecondMax: 0.01, account: async () => 1 << 30 });
  await until("the connection is cut", async () => {
    await alpha.bulk.meetings.doubt(hub.id);
    return !alpha.bulk.connections().includes(usual) || undefined;
  });
  expect(alpha.bulk.connections()).toEqual([patient]);
  hub.admit([hub]);
  await closeOf(patient);
});

it("a stalled control connection is replaced once, through another relay, and the new one stays", async () => {
  const { alpha, beta, first, second } = await hosts.start({
    alpha: HIDDEN,
    beta: HIDDEN,
    first: {},
    second: {},
  });
  alpha.statuses.set(second.id, "suspect");
  await alpha.connect(beta);
  first.control.meetings.relay.meter.setLimits({ bytesPerSecondMax: 0.01, account: async () => 1 << 30 });
  alpha.statuses.set(first.id, "suspect").delete(second.id);
  const made: Connection[] = [];
  beta.control.onConnection((connection) => made.push(connection));
  await until("a new connection", async () => {
    if (made.length === 0) await alpha.control.meetings.doubt(first.id);
    return made[0];
  });
  // Each host now finds the old connection stalled, until it is gone.
  const hasOld = (): boolean =>
    [alpha, beta].some(({ control }) => control.connections().some(isThrough(first)));
  await until("the old connection is gone", async () => {
    await Promise.all([alpha, beta].map(({ control }) => control.meetings.doubt(first.id)));
    return !hasOld() || undefined;
  });
  expect(made.map(({ way }) => way)).toEqual([{ kind: "relayed", relay: second.id }]);
  await made[0]!.ping();
});

it("a relay that brings another host to a meeting is found out by the handshake", async () => {
  const { alpha, beta, hub } = await hosts.start({ alpha: HIDDEN, beta: HIDDEN, hub: {} });
  const [one, other] = await hub.bulk.meetings.reserve({
    between: [alpha.id, beta.id],
    punches: false,
    carries: true,
  });
  const at = { relay: hub.id, punches: false, endpoints: [endpointOf(hub.bulk.addresses()[0]!)!] };
  hub.bulk.meetings.join({ ...at, peer: alpha.id, ticket: other });
  await expect(alpha.bulk.meetings.dial({ ...at, peer: beta.id, ticket: one })).rejects.toThrow(
    "another host answers",
  );
});

it("a relay can call a host only to so many meetings", async () => {
  const { alpha, hub } = await hosts.start({ alpha: HIDDEN, hub: {} });
  const seat = { ticket: "0".repeat(32), addresses: [] };
  const come = { ask: "come", with: "other", lane: "control", punches: true, seat } as const;
  const connection = await hub.connect(alpha);
  const calls = Array.from({ length: 2 * CALLS_PER_RELAY.burst }, () =>
    askOver(connection, come, AbortSignal.timeout(30_000)),
  );
  await expect(Promise.all(calls)).rejects.toThrow("too many connection requests");
  await Promise.allSettled(calls);
});

it("a ticket counts once, and a member gets only so many", async () => {
  const { hub } = await hosts.start({ hub: {} });
  const order = { between: ["one", "other"], punches: false, carries: true } as const;
  const present = (ticket: string): Promise<Buffer> => {
    const socket = connect(endpointOf(hub.bulk.addresses()[0]!)!).on("error", () => undefined);
    socket.write(encodeHello({ ticket, ipv6: undefined }));
    return readExactly(socket, INTRODUCTION_SIZE, AbortSignal.timeout(20_000));
  };
  const tickets = await hub.bulk.meetings.reserve(order);
  await Promise.all(tickets.map(present));
  for (const ticket of [tickets[0], "0".repeat(32)])
    await expect(present(ticket)).rejects.toThrow("was closed");
  for (let count = 0; count < OPEN_TICKETS_MAX / 2; count++) await hub.bulk.meetings.reserve(order);
  await expect(hub.bulk.meetings.reserve(order)).rejects.toThrow("too many relayed connections");
  await hub.bulk.meetings.reserve({ ...order, between: ["other", "one"] });
});

it("a host that holds an invitation reaches a hidden inviter at its seat, until the seat is withdrawn", async () => {
  const { alpha, hub } = await hosts.start({ alpha: HIDDEN, hub: {} });
  const secret = randomBytes(32);
  alpha.invitations = [{ secret, expiresAtMs: Date.now() + 600_000, usesLeft: 1 }];
  alpha.admit([alpha, hub]);
  expect(await hub.reach.leaveSeats(alpha.invitations)).toEqual([]);
  const [keeper] = await alpha.reach.leaveSeats(alpha.invitations);
  expect(keeper?.host).toBe(hub.id);
  const key = { id: keyIdOf(secret), secret, allows: () => true };
  const ring = { offer: () => [key], find: () => undefined, refusal: () => undefined };
  const joiner = dialOnlyNetwork({ privateKey: await generateKeyPair("Ed25519"), log: NO_LOG }, ring);
  await joiner.start();
  try {
    const address = seatAddress(keeper!.addresses[0]!, { secret, inviter: alpha.id });
    expect((await joiner.dial(address)).peer).toBe(alpha.id);
    hub.aheadMs = 600_000;
    await expect(joiner.dial(address)).rejects.toThrow("no host answers");
    hub.aheadMs = 0;
    await alpha.reach.leaveSeats([]);
    await expect(joiner.dial(address)).rejects.toThrow("no host answers");
  } finally {
    await joiner.stop();
  }
});

it("plain sockets take each way, with one key at both ends, and nothing is read ahead", async () => {
  const { alpha, beta, hub } = await hosts.start({ alpha: HIDDEN, beta: HIDDEN, hub: {} });
  const pairs: [ReachHost, ReachHost, string][] = [
    [alpha, hub, "direct"],
    [hub, alpha, "direct"],
    [alpha, beta, "relayed"],
  ];
  for (const [from, to, kind] of pairs) {
    let taken: PlainSocket | undefined;
    const take = (plain: PlainSocket): void => {
      taken = plain;
      plain.socket.write("first");
    };
    to.reach.sockets.accept("test", { take });
    const { socket, key, way } = await from.reach.sockets.open(to.id, { purpose: "test", note: "office" });
    expect(taken).toMatchObject({ peer: from.id, key, note: "office", way });
    expect([way.kind, socket.readableLength]).toEqual([kind, 0]);
    socket.end("second");
    expect(String(await once(socket.resume(), "data"))).toBe("first");
    expect(Buffer.concat(await taken!.socket.toArray()).toString()).toBe("second");
  }
  await expect(alpha.reach.sockets.open(hub.id, { purpose: "other" })).rejects.toThrow(
    "does not accept connections for other",
  );
});

it("a host that others can dial asks for no meeting unless a member that is alive stays out of reach", async () => {
  const { alpha, beta, hub } = await hosts.start({ alpha: {}, beta: {}, hub: {} });
  const connection = await alpha.connect(beta);
  await Promise.all([alpha.connect(hub), beta.connect(hub)]);
  expect(await alpha.peers.dataAddressOf(beta.id)).toBe(beta.bulk.addresses().join());
  // An address that is not loopback, and that fails without a packet.
  alpha.links.setAddresses(beta.id, [`/ip4/192.0.2.1/udp/1/p2p/${beta.id}`]);
  await connection.close();
  await expect(alpha.connect(beta)).rejects.not.toThrow("relay");
  alpha.aheadMs = 20_000;
  await expect(alpha.connect(beta)).rejects.not.toThrow("relay");
  alpha.aheadMs = 31_000;
  alpha.statuses.set(beta.id, "suspect");
  await expect(alpha.connect(beta)).rejects.not.toThrow("relay");
  alpha.statuses.clear();
  expect((await alpha.connect(beta)).way).toEqual({ kind: "relayed", relay: hub.id });
  // The host that was met tries to dial, which works in this direction.
  await new Promise((resolve) => alpha.control.onConnection(resolve));
  expect(alpha.reach.wayTo(beta.id)).toEqual({ kind: "direct" });
});
