import { fork } from "node:child_process";
import { once } from "node:events";
import { connect as connectTcp, type Socket } from "node:net";
import { connect as connectTls } from "node:tls";
import { noise } from "@chainsafe/libp2p-noise";
import { generateKeyPair } from "@libp2p/crypto/keys";
import type {
  ConnectionEncrypter,
  Libp2p,
  MessageStream,
  MultiaddrConnection,
  PrivateKey,
  StreamMuxerFactory,
} from "@libp2p/interface";
import { ping } from "@libp2p/ping";
import { type TLSComponents, tls } from "@libp2p/tls";
import { generateCertificate } from "@libp2p/tls/utils";
import { yamux } from "@libp2p/yamux";
import { multiaddr } from "@multiformats/multiaddr";
import { pipe } from "it-pipe";
import { createLibp2p } from "libp2p";
import { afterEach, expect, test, vi } from "vitest";
import { countedTcp, knownSocketOf } from "../../../node/transport/counted-tcp.ts";
import type { Libp2pConnection } from "../../../node/transport/libp2p-connection.ts";
import { type NativeTlsComponents, nativeTls } from "../../../node/transport/native-tls.ts";
import type { Network } from "../../../node/transport/network.ts";
import type { Credentials } from "../../../node/transport/tls-handshake.ts";
import { SEED } from "../../seeded.ts";
import { Hosts } from "./hosts.ts";

const hosts = new Hosts();
const strangers: Libp2p[] = [];
afterEach(async () => {
  vi.useRealTimers();
  await hosts.stop();
  await Promise.all(strangers.splice(0).map((node) => node.stop()));
});

test("two data hosts use TLS, and a data host uses Noise with a host that lacks TLS", async () => {
  const data = await hosts.start({ role: "data" });
  const other = await hosts.start({ role: "data" });
  const control = await hosts.start({ role: "control" });
  expect(await encryption(other, data)).toBe("/tls/1.0.0");
  expect(await encryption(control, data)).toBe("/noise");
  expect(await encryption(data, control)).toBe("/noise");
});

test("hosts with a cluster secret use TLS with a proof that they know it", async () => {
  const prologueBytes = crypto.getRandomValues(new Uint8Array(32));
  const data = await hosts.start({ prologueBytes });
  const other = await hosts.start({ prologueBytes });
  expect(await encryption(other, data)).toBe("/sojourn/tls/1.0.0");
});

test("a muxer can find the socket below TLS, to learn how far away the peer is", async () => {
  const found: (Socket | undefined)[] = [];
  const onMuxer = (connection: MessageStream): void =>
    void found.push(knownSocketOf(connection as MultiaddrConnection));
  const [a, b] = await Promise.all([stranger(nativeTls(), onMuxer), stranger(nativeTls(), onMuxer)]);
  await a!.dial(b!.getMultiaddrs());
  await expect.poll(() => found.length).toBe(2);
  expect(found.map((socket) => socket?.remoteAddress)).toEqual(["127.0.0.1", "127.0.0.1"]);
});

test("a host with another cluster secret cannot connect", async () => {
  const secrets = [1, 2].map((byte) => new Uint8Array(32).fill(byte));
  const [a, b] = await Promise.all(secrets.map((clusterSecret) => stranger(nativeTls({ clusterSecret }))));
  await expect(a!.dial(b!.getMultiaddrs())).rejects.toThrow(/cluster secret|proved its membership/);
  expect([a!.getConnections(), b!.getConnections()]).toEqual([[], []]);
});

test("a host can connect by TLS with any libp2p implementation, in either direction", async () => {
  const data = await hosts.start();
  await data.handle("/test/frames/1.0.0", (channel) => pipe(channel.frames(), channel.sink));
  const stock = await stranger(tls());
  const inwards = await stock.dial(multiaddr(data.addresses()[0]!));
  expect([inwards.encryption, inwards.remotePeer.toString()]).toEqual(["/tls/1.0.0", data.self]);
  const outwards = await data.dial(stock.getMultiaddrs()[0]!.toString());
  expect([encryptionOf(outwards), outwards.peer]).toEqual(["/tls/1.0.0", stock.peerId.toString()]);
  expect(await outwards.ping()).toBeGreaterThan(0);
});

test.each([
  ["expired", () => certificateOf("1910-01-01")],
  ["not valid yet", () => certificateOf("2200-01-01")],
  ["changed after it was signed", () => changedCertificate],
  ["followed by another", () => chainOfTwo],
  ["of another host", () => async () => generateCertificate(await generateKeyPair("Ed25519"))],
])("whichever side dials, a host is refused if its certificate is %s", async (_, make) => {
  const good = await hosts.start();
  const bad = await stranger(nativeTls({ credentials: make() }));
  await expect(good.dial(bad.getMultiaddrs()[0]!.toString())).rejects.toMatchObject({
    code: expect.stringMatching(/^NETWORK_(REFUSED|WRONG_PEER)$/),
  });
  // Now the host with the bad certificate dials. To this host, the connection may look complete, because the good
  // host checks the certificate later. So check that the good host has no such connection.
  const dialled = await bad.dial(multiaddr(good.addresses()[0]!)).catch(() => undefined);
  await dialled?.newStream("/ipfs/ping/1.0.0").catch(() => undefined);
  expect(good.connections().map(({ peer }) => peer)).not.toContain(bad.peerId.toString());
});

test("a host whose clock is years behind accepts the certificates of others", async () => {
  const [here, there] = [await hosts.start(), await hosts.start()];
  // Both certificates are made at the first connection, with the right time.
  await there.dial(here.addresses()[0]!);
  vi.useFakeTimers({ toFake: ["Date"], now: new Date("1970-01-01T00:00:05Z") });
  const connection = await there.dial(here.addresses()[0]!);
  expect(encryptionOf(connection)).toBe("/tls/1.0.0");
});

test("a client without a certificate, without the right ALPN, or with an older TLS version is refused", async () => {
  const host = await hosts.start();
  const credentials = await generateCertificate(await generateKeyPair("Ed25519"));
  const alpn = { ALPNProtocols: ["libp2p"] };
  for (const options of [
    alpn,
    { ...credentials },
    { ...credentials, ALPNProtocols: ["h2"] },
    { ...credentials, ...alpn, maxVersion: "TLSv1.2" as const },
  ]) {
    const socket = await proposeTls(host);
    const session = connectTls({ socket, rejectUnauthorized: false, ...options });
    // The host may refuse the connection with a TLS alert or by closing it. Both end the socket.
    const closed = new Promise((resolve) => session.on("error", () => {}).once("close", resolve));
    session.resume();
    await closed;
    expect(host.connections()).toEqual([]);
  }
});

test("a broken TLS handshake ends only its own connection", async () => {
  const host = await hosts.start();
  for (const spoil of [
    (socket: Socket) => socket.write(new Uint8Array(4000).fill(0x55)),
    (socket: Socket) => socket.end(Uint8Array.of(22, 3, 1, 2, 0, 1)),
    (socket: Socket) => socket.resetAndDestroy(),
  ]) {
    const socket = await proposeTls(host);
    const closed = once(socket, "close");
    spoil(socket);
    socket.resume();
    await closed;
  }
  expect(await encryption(await hosts.start(), host)).toBe("/tls/1.0.0");
  expect(host.connections()).toHaveLength(1);
});

test("what a host sends cannot be read on the way", async () => {
  const marker = Buffer.from("a block of a guest's disk, in the clear");
  const host = await hosts.start();
  await host.handle("/test/frames/1.0.0", (channel) => pipe(channel.frames(), channel.sink));
  const relay = await hosts.relay(host);
  const seen: Buffer[] = [];
  relay.onBytes = (bytes) => seen.push(bytes);
  const channel = await (await (await hosts.start()).dial(relay.address)).open("/test/frames/1.0.0");
  await channel.send(marker);
  expect(Buffer.from((await channel.frames().next()).value!)).toEqual(marker);
  expect(Buffer.concat(seen).includes(marker.subarray(0, 16))).toBe(false);
});

test("aborting connections at random moments does not crash the process", async () => {
  const child = fork(new URL("./abort-cycles.ts", import.meta.url), ["60", String(SEED)], {
    stdio: ["ignore", "pipe", "pipe", "ipc"],
    timeout: 50_000,
  });
  let output = "";
  for (const stream of [child.stdout!, child.stderr!]) stream.on("data", (text) => (output += text));
  const [code, signal] = await once(child, "close");
  expect({ code, signal }, output).toEqual({ code: 0, signal: null });
});

async function encryption(dialler: Network, host: Network): Promise<string> {
  return encryptionOf(await dialler.dial(host.addresses()[0]!));
}

function encryptionOf(connection: unknown): string {
  return (connection as Libp2pConnection).encryption;
}

async function stranger(
  encrypter: (components: NativeTlsComponents & TLSComponents) => ConnectionEncrypter,
  onMuxer: (connection: MessageStream) => void = () => {},
): Promise<Libp2p> {
  const muxer = (): StreamMuxerFactory => {
    const factory = yamux({ streamOptions: { initialStreamWindowSize: 4 << 20 } })() as StreamMuxerFactory;
    const createStreamMuxer = factory.createStreamMuxer.bind(factory);
    factory.createStreamMuxer = (connection) => {
      onMuxer(connection);
      return createStreamMuxer(connection);
    };
    return factory;
  };
  const node = await createLibp2p({
    privateKey: await generateKeyPair("Ed25519"),
    addresses: { listen: ["/ip4/127.0.0.1/tcp/0"] },
    transports: [countedTcp()],
    connectionEncrypters: [encrypter, noise()],
    streamMuxers: [muxer],
    connectionMonitor: { enabled: false },
    services: { ping: ping() },
  });
  strangers.push(node);
  return node;
}

/** Makes a certificate that is correct except for its time. It is valid for a hundred years from `time` on. */
function certificateOf(time: string): (privateKey: PrivateKey) => Promise<Credentials> {
  return async (privateKey) => {
    vi.useFakeTimers({ toFake: ["Date"], now: new Date(time) });
    try {
      return await generateCertificate(privateKey);
    } finally {
      vi.useRealTimers();
    }
  };
}

/**
 * Makes a certificate in which one byte of the signature over the host's identity is wrong. Its own key is correct.
 */
async function changedCertificate(privateKey: PrivateKey): Promise<Credentials> {
  const { cert, key } = await generateCertificate(privateKey);
  const der = Buffer.from(cert.replace(/-----[^-]+-----|\s/g, ""), "base64");
  const identity = der.indexOf(Buffer.from(privateKey.publicKey.raw));
  expect(identity).toBeGreaterThan(0);
  const changed = identity + 32 + 10;
  der[changed] = der[changed]! ^ 1;
  const body = der.toString("base64").replace(/.{64}/g, "$&\n");
  return { cert: `-----BEGIN CERTIFICATE-----\n${body}\n-----END CERTIFICATE-----\n`, key };
}

async function chainOfTwo(privateKey: PrivateKey): Promise<Credentials> {
  const [first, second] = [await generateCertificate(privateKey), await generateCertificate(privateKey)];
  return { cert: `${first.cert}\n${second.cert}`, key: first.key };
}

/** Opens a socket on which both sides have agreed to use TLS, and nothing else has happened. */
async function proposeTls(host: Network): Promise<Socket> {
  const socket = connectTcp(Number(host.addresses()[0]!.split("/")[4]), "127.0.0.1");
  socket.on("error", () => {});
  await once(socket, "connect");
  const lines = ["/multistream/1.0.0\n", "/tls/1.0.0\n"].map(
    (line) => `${String.fromCharCode(line.length)}${line}`,
  );
  const agreed = Buffer.from(lines.join(""));
  socket.write(agreed);
  let answered = 0;
  while (answered < agreed.byteLength) {
    const bytes: Buffer | null = socket.read(agreed.byteLength - answered) ?? socket.read();
    if (bytes === null) await once(socket, "readable");
    else answered += bytes.byteLength;
  }
  return socket;
}
