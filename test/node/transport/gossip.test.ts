/** Tests gossip over real networks on loopback, with the settings that gossipsub needs if there are few hosts. */

import { generateKeyPair } from "@libp2p/crypto/keys";
import { RPC } from "@libp2p/gossipsub/message";
import type { PrivateKey } from "@libp2p/interface";
import { afterEach, expect, it } from "vitest";
import type { GossipMessage, GossipVerdict } from "../../../node/transport/gossip.ts";
import type { Libp2pNetwork } from "../../../node/transport/libp2p-network.ts";
import { Hosts } from "./hosts.ts";

const TOPIC = "/test/1";
const hosts = new Hosts();
afterEach(() => hosts.stop());

type Offence = { peer: string; kind: string };

class Gossiper {
  readonly network: Libp2pNetwork;
  readonly heard: string[] = [];
  readonly messages: GossipMessage[] = [];
  readonly offences: Offence[] = [];
  verdict: (text: string) => GossipVerdict = () => "accept";
  #wake = (): void => {};

  constructor(make: (onOffence: (peer: string, kind: string) => void) => Libp2pNetwork) {
    this.network = make((peer, kind) => {
      this.offences.push({ peer, kind });
      this.#wake();
    });
  }

  static async start(): Promise<Gossiper> {
    let onOffence = (_peer: string, _kind: string): void => {};
    const network = await hosts.create({
      role: "control",
      gossip: { onOffence: (peer, kind) => onOffence(peer, kind) },
    });
    const gossiper = new Gossiper((told) => {
      onOffence = told;
      return network;
    });
    network.gossip.listen(TOPIC, (message) => {
      gossiper.messages.push(message);
      gossiper.heard.push(Buffer.from(message.data).toString());
      gossiper.#wake();
      return gossiper.verdict(gossiper.heard.at(-1)!);
    });
    await network.start();
    return gossiper;
  }

  say(text: string): void {
    this.network.gossip.publish(TOPIC, Buffer.from(text));
  }

  async until(isSo: () => boolean): Promise<void> {
    while (!isSo()) {
      await new Promise<void>((resolve) => {
        this.#wake = resolve;
      });
    }
  }

  hears(text: string): Promise<void> {
    return this.until(() => this.heard.includes(text));
  }
}

/**
 * Sends messages until all of `others` have received one. A single message would not be enough, because a host that
 * connects late does not get earlier ones.
 */
async function reaches(from: Gossiper, others: readonly Gossiper[]): Promise<void> {
  let round = 0;
  const speaking = setInterval(() => from.say(`are you there ${round++}`), 50);
  await Promise.all(others.map((other) => other.until(() => other.messages.some(isFrom(from)))));
  clearInterval(speaking);
}

function isFrom({ network }: Gossiper): (message: GossipMessage) => boolean {
  return ({ author }) => author === network.self;
}

async function met(count: number): Promise<Gossiper[]> {
  const all: Gossiper[] = [];
  for (let index = 0; index < count; index++) all.push(await Gossiper.start());
  for (const [index, one] of all.entries()) {
    await Promise.all(all.slice(index + 1).map((other) => dial(one, other)));
  }
  return all;
}

function dial(one: Gossiper, other: Gossiper) {
  return one.network.dial(other.network.addresses()[0]!);
}

it("a gossip message reaches fifteen hosts behind one address, and each host gets it once", async () => {
  const all = await met(16);
  const [first, ...others] = all as [Gossiper, ...Gossiper[]];
  await reaches(first, others);
  first.say("news");
  await Promise.all(others.map((other) => other.hears("news")));
  expect(others.map(({ heard }) => heard.filter((text) => text === "news").length)).toEqual(
    others.map(() => 1),
  );
  expect(others[0]!.messages.at(-1)).toMatchObject({ author: first.network.self });
});

it("two hosts hear each other's gossip, and a host on its own may publish without an error", async () => {
  const [one, other] = (await met(1)).concat(await Gossiper.start()) as [Gossiper, Gossiper];
  one.say("nobody is there");
  await dial(one, other);
  await Promise.all([reaches(one, [other]), reaches(other, [one])]);
  expect(other.heard).not.toContain("nobody is there");
});

it("a gossip message that a host rejects or ignores is not passed on", async () => {
  const [one, middle, last] = [await Gossiper.start(), await Gossiper.start(), await Gossiper.start()];
  middle.verdict = (text) =>
    text.startsWith("reject") ? "reject" : text.startsWith("ignore") ? "ignore" : "accept";
  await dial(one, middle);
  await dial(middle, last);
  await reaches(one, [last]);
  for (const text of ["reject this", "ignore this", "pass this"]) one.say(text);
  await last.hears("pass this");
  expect(middle.heard).toEqual(expect.arrayContaining(["reject this", "ignore this"]));
  expect(last.heard).not.toEqual(expect.arrayContaining([expect.stringMatching(/^(reject|ignore)/)]));
});

it("a host that keeps sending rejected messages is reported, and its gossip is ignored from then on", async () => {
  const [one, other] = (await met(2)) as [Gossiper, Gossiper];
  await reaches(one, [other]);
  other.verdict = (text) => (text.startsWith("bad") ? "reject" : "accept");
  for (let index = 0; index < 20; index++) {
    one.say(`bad ${index}`);
    await other.until(() => other.heard.includes(`bad ${index}`) || other.offences.length > 0);
  }
  await other.until(() => other.offences.length > 0);
  expect(other.offences[0]).toEqual({ peer: one.network.self, kind: "ignored" });
  const before = other.heard.length;
  one.say("good");
  const [connection] = other.network.connections();
  for (let round = 0; round < 3; round++) await connection!.ping();
  expect(other.heard.length).toBe(before);
});

it("if one of two connections between hosts closes, gossip continues over the other", async () => {
  const [one, other] = [await Gossiper.start(), await Gossiper.start()];
  const first = await dial(one, other);
  await Promise.all([reaches(one, [other]), reaches(other, [one])]);
  await dial(other, one);
  await first.close();
  one.messages.length = 0;
  other.messages.length = 0;
  await Promise.all([reaches(one, [other]), reaches(other, [one])]);
});

it("gossip resumes after a broken connection is replaced", async () => {
  const [one, other] = [await Gossiper.start(), await Gossiper.start()];
  const relay = await hosts.relay(other.network);
  await one.network.dial(relay.address);
  await Promise.all([reaches(one, [other]), reaches(other, [one])]);
  relay.sever();
  one.messages.length = 0;
  other.messages.length = 0;
  await one.network.dial(relay.address);
  await Promise.all([reaches(one, [other]), reaches(other, [one])]);
});

it("gossip still works after connections in both directions were reset many times", async () => {
  const [one, other] = [await Gossiper.start(), await Gossiper.start()];
  const [first, second] = [await hosts.relay(other.network), await hosts.relay(one.network)];
  await one.network.dial(first.address);
  for (let round = 0; round < 5; round++) {
    await other.network.dial(second.address);
    first.reset();
    await one.network.dial(first.address);
    second.reset();
  }
  one.messages.length = 0;
  other.messages.length = 0;
  await Promise.all([reaches(one, [other]), reaches(other, [one])]);
});

it("gossip resumes after only its stream broke and the connection stayed open", async () => {
  const [one, other] = (await met(2)) as [Gossiper, Gossiper];
  await Promise.all([reaches(one, [other]), reaches(other, [one])]);
  const broken = await other.network.connections()[0]!.open("/meshsub/1.2.0");
  // Send a length whose encoding never ends. `one` then closes the stream, and gossipsub forgets the peer that has
  // sent it.
  await broken.send(new Uint8Array(16).fill(0x80));
  await expect(broken.frames().next()).resolves.toMatchObject({ done: true });
  one.messages.length = 0;
  other.messages.length = 0;
  await Promise.all([reaches(one, [other]), reaches(other, [one])]);
});

it("a host that was away accepts one large answer with all missed messages", async () => {
  const [one, other] = (await met(2)) as [Gossiper, Gossiper];
  await reaches(one, [other]);
  const author = await generateKeyPair("Ed25519");
  const texts = Array.from({ length: 300 }, (_, index) => `missed ${index} ${"x".repeat(3_000)}`);
  const messages = await Promise.all(texts.map((text, index) => signedMessage(author, { text, index })));
  const body = RPC.encode({ subscriptions: [], messages });
  const rpc = Buffer.concat([varint(body.byteLength), body]);
  expect(rpc.byteLength).toBeGreaterThan(800 << 10);
  const channel = await one.network.connections()[0]!.open("/meshsub/1.2.0");
  // Send the message in a frame of another protocol, which begins with its length: 0 n x y. Gossip reads this as an
  // empty message, followed by one of n octets.
  await channel.send([new Uint8Array((rpc.byteLength >> 16) - 2), rpc]);
  await other.until(() => texts.every((text) => other.heard.includes(text)) || other.offences.length > 0);
  expect(other.offences).toEqual([]);
  await reaches(one, [other]);
});

function varint(value: number): Uint8Array {
  const encoded: number[] = [];
  for (; value >= 0x80; value >>>= 7) encoded.push((value & 0x7f) | 0x80);
  return Uint8Array.from([...encoded, value]);
}

async function signedMessage(
  author: PrivateKey,
  { text, index }: { text: string; index: number },
): Promise<RPC.Message> {
  const seqno = new Uint8Array(8);
  new DataView(seqno.buffer).setBigUint64(0, BigInt(index));
  const from = author.publicKey.toMultihash().bytes;
  const message = { from, data: Buffer.from(text), seqno, topic: TOPIC };
  const signed = Buffer.concat([Buffer.from("libp2p-pubsub:"), RPC.Message.encode(message)]);
  return { ...message, signature: await author.sign(signed) };
}
