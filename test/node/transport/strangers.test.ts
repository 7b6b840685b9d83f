/** Tests that members can still connect while strangers open connections and do not finish the handshake. */

import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { connect, type Socket } from "node:net";
import { generateKeyPair } from "@libp2p/crypto/keys";
import { afterEach, describe, expect, test, vi } from "vitest";
import { JOIN_PROTOCOL } from "../../../node/transport/cluster-keys.ts";
import {
  HandshakeRooms,
  PLACES_MAX,
  sourceOf,
  sourceOfMultiaddr,
} from "../../../node/transport/handshake-rooms.ts";
import { type KeyRing, keyIdOf, sameBytes } from "../../../node/transport/key-ring.ts";
import { GUESTS_MAX, Libp2pNetwork } from "../../../node/transport/libp2p-network.ts";
import { Hosts } from "./hosts.ts";

/** The line with which both sides begin libp2p's negotiation. */
const MULTISTREAM = line("/multistream/1.0.0");
const MEMBERS_ADDRESS = "127.0.0.9";

const hosts = new Hosts();
const sockets: Socket[] = [];
const networks: Libp2pNetwork[] = [];
afterEach(async () => {
  for (const socket of sockets.splice(0)) socket.destroy();
  await hosts.stop();
  await Promise.all(networks.splice(0).map((network) => network.stop()));
});

const secret = randomBytes(32);
const key = { id: keyIdOf(secret), secret, allows: () => true };
const invitation = { ...key, allows: (protocol: string) => protocol === JOIN_PROTOCOL };
const ring: KeyRing = {
  offer: () => [key],
  find: (id) => (sameBytes(id, key.id) ? key : undefined),
  refusal: () => undefined,
  isMemberAt: (source) => source === sourceOf(MEMBERS_ADDRESS),
};

type Host = { network: Libp2pNetwork; port: number; refused: string[] };

async function startHost(role: "control" | "data"): Promise<Host> {
  const refused: string[] = [];
  const log = {
    debug() {},
    info() {},
    warn: (_: string, fields = {}) => void refused.push(JSON.stringify(fields)),
  };
  const parts = { privateKey: await generateKeyPair("Ed25519"), log };
  const network = new Libp2pNetwork(parts, { role, listen: ["/ip4/127.0.0.1/tcp/0"], keys: ring });
  networks.push(network);
  await network.start();
  return { network, port: Number(network.addresses()[0]!.split("/")[4]), refused };
}

/** Opens a connection from each of these addresses. Sends `said` on each, and then nothing more. */
async function openFrom(addresses: readonly string[], { port }: Host, said?: Uint8Array): Promise<Socket[]> {
  const opened = addresses.map((localAddress) => {
    const socket = connect({ port, host: "127.0.0.1", localAddress });
    socket.on("error", () => undefined).resume();
    if (said !== undefined) socket.write(said);
    return socket;
  });
  sockets.push(...opened);
  await Promise.all(opened.map((socket) => once(socket, "connect")));
  return opened;
}

const fromOne = Array.from({ length: PLACES_MAX + 20 }, () => "127.0.0.2");
const fromMany = fromOne.map((_, index) => `127.0.${1 + (index >> 8)}.${index & 255}`);

describe.each(["control", "data"] as const)(
  "while strangers fill the %s port with unfinished handshakes",
  (role) => {
    test.each([
      ["one address that sends nothing", fromOne, undefined],
      ["one address that begins a libp2p handshake", fromOne, MULTISTREAM],
      ["many addresses that send nothing", fromMany, undefined],
    ])("a member can connect beside strangers from %s", async (_, addresses, said) => {
      const host = await startHost(role);
      await openFrom(addresses, host, said);
      const member = await hosts.start({ role, keys: ring, dialTimeoutMs: 60_000 });
      expect((await member.dial(host.network.addresses()[0]!)).peer).toBe(host.network.self);
    });
  },
);

test("members can still connect while strangers keep opening new connections", async () => {
  const host = await startHost("control");
  const member = await hosts.start({ role: "control", keys: ring, dialTimeoutMs: 60_000 });
  const relay = await hosts.relay(host.network, MEMBERS_ADDRESS);
  let isOver = false;
  const flood = (async () => {
    while (!isOver) {
      const opened = await openFrom(fromMany.slice(0, 100), host, MULTISTREAM);
      for (const socket of sockets.splice(0, Math.max(0, sockets.length - 400))) socket.destroy();
      await Promise.race([closed(opened[0]!), new Promise((resolve) => setTimeout(resolve, 20))]);
    }
  })();
  for (let count = 0; count < 3; count++) {
    expect((await member.dial(relay.address)).peer).toBe(host.network.self);
  }
  isOver = true;
  await flood;
});

test("when strangers fill all places for handshakes, a member still gets one, and another stranger does not", () => {
  // Stop the clock, so that no connection counts as slow. A slow connection would lose its place to another stranger.
  vi.useFakeTimers({ toFake: ["performance"] });
  try {
    const rooms = new HandshakeRooms((source) => source === MEMBERS_ADDRESS);
    const enter = (remoteAddress: string) => {
      const socket = { remoteAddress, bytesRead: 20 } as Socket;
      return rooms.enter({ timeline: {}, onData() {}, abort() {} } as never, socket);
    };
    for (const address of fromMany.slice(0, PLACES_MAX)) enter(address);
    expect(() => enter("127.0.9.9")).toThrow("too many handshakes");
    enter(MEMBERS_ADDRESS);
  } finally {
    vi.useRealTimers();
  }
});

test("20 members behind one address can connect at the same time, even with strangers at that address", async () => {
  const host = await startHost("control");
  await openFrom(
    fromOne.slice(0, PLACES_MAX).map(() => "127.0.0.1"),
    host,
  );
  const inTime = { role: "control", dialTimeoutMs: 60_000 } as const;
  const members = await Promise.all(
    Array.from({ length: 20 }, () => hosts.start({ ...inTime, keys: ring, listen: [] })),
  );
  const connections = await Promise.all(members.map((member) => member.dial(host.network.addresses()[0]!)));
  expect(connections.map(({ peer }) => peer)).toEqual(members.map(() => host.network.self));
});

test("a connection that sends more than a handshake needs is closed", async () => {
  const host = await startHost("control");
  const [talker] = await openFrom(["127.0.0.3"], host, MULTISTREAM);
  const noise = Buffer.concat(Array.from({ length: 8192 }, () => line("/no/such/protocol")));
  talker!.write(noise);
  await closed(talker!);
  expect(host.refused.at(-1)).toContain("bytes before the end of the handshake");
});

test("the holder of an invitation can have only a limited number of connections", async () => {
  const invited: KeyRing = { ...ring, offer: () => [invitation], find: () => invitation };
  const host = await hosts.start({ role: "control", keys: invited });
  const guest = await hosts.start({ role: "control", keys: invited, listen: [] });
  const first = await guest.dial(host.addresses()[0]!);
  const end = new Promise((resolve) => first.onClose(resolve));
  for (let count = 0; count < GUESTS_MAX; count++) await guest.dial(host.addresses()[0]!);
  await end;
  expect(host.connections()).toHaveLength(GUESTS_MAX);
});

test("handshakes are counted for each IPv4 address and for each /64 network of IPv6", () => {
  expect(sourceOf("::ffff:192.0.2.1")).toBe("192.0.2.1");
  expect(sourceOf("2001:db8::1")).toBe(sourceOf("2001:db8:0:0:ffff::2"));
  expect(sourceOf("2001:db8::1")).not.toBe(sourceOf("2001:db8:0:1::1"));
  expect(sourceOf("fe80::1%eth0")).toBe(sourceOf("fe80::2"));
  expect(sourceOfMultiaddr("/ip4/192.0.2.1/tcp/4701")).toBe("192.0.2.1");
  expect(sourceOfMultiaddr("/dns4/alpha.example/tcp/4701")).toBeUndefined();
});

function closed(socket: Socket): Promise<unknown> {
  return new Promise((resolve) => socket.once("close", resolve));
}

function line(text: string): Buffer {
  return Buffer.concat([Buffer.from([text.length + 1]), Buffer.from(`${text}\n`)]);
}
