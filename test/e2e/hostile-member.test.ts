/**
 * Tests a member of a running cluster that turns hostile, and strangers that try to connect. The daemons are real.
 * The hostile member is a network that this test controls; it has a member's key and obeys no limits.
 */

import { readFile } from "node:fs/promises";
import { connect } from "node:net";
import { afterAll, beforeAll, expect, test } from "vitest";
import { RECOVERY_PROTOCOL } from "../../node/control/recovery/requests.ts";
import { createLog } from "../../node/system/log.ts";
import { certify } from "../../node/transport/certificates.ts";
import { hostSigner } from "../../node/transport/host-signer.ts";
import { Libp2pNetwork } from "../../node/transport/libp2p-network.ts";
import type { Channel, Connection } from "../../node/transport/network.ts";
import { MEMBERSHIP_PROTOCOL } from "../../protocol/membership/limits.ts";
import type { MemberRecord } from "../../protocol/membership/messages.ts";
import { encodeMessage, recordBytes } from "../../protocol/membership/wire.ts";
import { joinPlacement, type Placement, placementBytes } from "../../protocol/placement.ts";
import {
  encodePlacementMessage,
  PLACEMENT_PROTOCOL,
  PLACEMENT_TOPIC,
} from "../../protocol/placement-messages.ts";
import { DOMAINS_PER_HOST_MAX } from "../../protocol/placement-table.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { ClusterNode } from "../node/control/cluster/hosts.ts";
import { createDomain, expectUnharmed } from "./hosts.ts";
import { alpha, beta, startTwoHosts } from "./two-hosts.ts";

const MIB = 2 ** 20;
/**
 * By how much a flood of messages from the hostile member may increase the daemon's memory. The limit allows for the
 * data that one peer may have in flight, and for memory that the garbage collector has not freed yet.
 */
const GROWTH_MAX = 160 * MIB;

let evil: ClusterNode;
let network: Libp2pNetwork;
let toAlpha: Connection;

startTwoHosts();
beforeAll(async () => {
  await createDomain(alpha, "web");
  evil = await ClusterNode.start("evil");
  await evil.join((await alpha.call("invite", {})).token);
  await evil.stop();
  const log = createLog({ level: "error", sink: () => undefined });
  network = new Libp2pNetwork(
    { privateKey: evil.identity.privateKey, log },
    { role: "control", listen: [], keys: evil.keys, gossip: { onOffence: () => undefined } },
  );
  network.gossip.listen(PLACEMENT_TOPIC, () => "ignore");
  await network.start();
  toAlpha = await dial(alpha);
  await dial(beta);
});

afterAll(async () => {
  await network?.stop();
  await evil?.remove();
});

function dial({ ports, hostId }: ClusterHost): Promise<Connection> {
  return network.dial(`/ip4/127.0.0.1/tcp/${ports.control}/p2p/${hostId}`);
}

type Line = Record<string, unknown>;

async function linesOf(host: ClusterHost): Promise<Line[]> {
  const text = await readFile(host.logPath, "utf8");
  return text.split("\n").flatMap((line) => {
    try {
      return [JSON.parse(line) as Line];
    } catch {
      return [];
    }
  });
}

/**
 * Waits until the log of `host` has a line which says that the hostile member has done `what`. Repeats `act` until then;
 * its signal is aborted when the line is there.
 */
async function named(
  host: ClusterHost,
  what: Line,
  act?: (signal: AbortSignal) => Promise<unknown>,
): Promise<void> {
  const done = new AbortController();
  const acting = (async () => {
    while (act !== undefined && !done.signal.aborted) {
      await act(done.signal);
      await new Promise((resolve) => setImmediate(resolve));
    }
  })();
  const wanted = Object.entries({ offender: evil.id, ...what });
  const look = async (): Promise<Line | undefined> => {
    const lines = await linesOf(host);
    return lines.find((line) => wanted.every(([key, value]) => line[key] === value));
  };
  // The time limit is high, because this process has to sign every forged message that it sends, which takes long on
  // a busy machine.
  const timeoutMs = 150_000;
  await until(`${host.name} names it for ${JSON.stringify(what)}`, look, { timeoutMs }).finally(() => {
    done.abort();
  });
  await acting;
}

function rss({ pid = 0 }: { pid?: number | undefined }): Promise<number> {
  return readFile(`/proc/${pid}/status`, "utf8").then(
    (text) => Number(/VmRSS:\s+(\d+)/.exec(text)?.[1]) * 1024,
  );
}

function word(said: Partial<Placement>): Uint8Array {
  const nowMs = Date.now();
  const placement: Placement = {
    domain: "lie",
    name: "lie",
    host: evil.id,
    hostName: "evil",
    generation: 1,
    state: "running",
    memoryBytes: 4096,
    vbds: [],
    replicas: [],
    seq: nowMs,
    timeMs: nowMs,
    ...said,
  };
  const octets = placementBytes(placement);
  const sign = hostSigner(evil.identity.privateKey);
  return joinPlacement(placement, { octets, signature: sign(octets) }).octets;
}

async function open(protocol: string): Promise<Channel> {
  if (!network.connections().includes(toAlpha)) toAlpha = await dial(alpha);
  return toAlpha.open(protocol);
}

test("if a hostile member claims another host's domain, that host reports a conflict and keeps its domain", async () => {
  const { id } = await alpha.call("show", { domain: "web" });
  const claim = word({ domain: id, name: "web", generation: 5 });
  const speaking = setInterval(() => {
    network.gossip.publish(PLACEMENT_TOPIC, encodePlacementMessage({ type: "records", records: [claim] }));
  }, 200);
  await until("beta shows a conflict", async () => {
    const rows = await beta.call("list", {});
    return rows.find((row) => row.id === id && (row.conflict ?? []).length === 2);
  }).finally(() => clearInterval(speaking));
  const lines = await linesOf(alpha);
  expect(lines).toContainEqual(
    expect.objectContaining({
      level: "error",
      message: "another host claims a VM of this one",
      by: evil.id,
    }),
  );
  await expectUnharmed(alpha, "web");
});

test("a host keeps its domain despite a hostile member's false report and certificate, and names that member", async () => {
  const { id } = await alpha.call("show", { domain: "web" });
  const asked: string[] = [];
  await network.handle(RECOVERY_PROTOCOL, async (channel) => {
    for await (const frame of channel.frames()) {
      const { ask } = JSON.parse(new TextDecoder().decode(frame)) as { ask: string };
      asked.push(ask);
      const answer = ask === "chain" ? [adoption(id)] : { testimony: ownership(), description: null };
      await channel.send(new TextEncoder().encode(JSON.stringify({ answer })));
    }
    await channel.close();
  });
  const question = new TextEncoder().encode(JSON.stringify({ ask: "your-turn", domain: id }));
  const channel = await open(RECOVERY_PROTOCOL);
  await channel.send(question);
  for await (const frame of channel.frames()) {
    expect(JSON.parse(new TextDecoder().decode(frame))).toEqual({ answer: { did: [] } });
    break;
  }
  await channel.close();
  expect(asked).toContain("custody");
  expect(asked).toContain("chain");
  expect(await linesOf(alpha)).toContainEqual(
    expect.objectContaining({
      level: "error",
      message: "another host claims a VM of this host without proof, and is ignored",
      by: evil.id,
      doubt: expect.stringContaining("never had the VM"),
    }),
  );
  await expectUnharmed(alpha, "web");
});

/**
 * Returns the hostile member's false report. It says that the member runs the domain, under a generation (number of a
 * stay on a host) far above the true one.
 */
function ownership(): object {
  const silence = { isStopped: false, outgoing: null, incoming: null, replica: null };
  return { host: evil.id, claim: { owner: evil.id, generation: 99 }, guest: "running", ...silence };
}

/**
 * Makes a certificate which says that the hostile member has adopted the domain (taken it over from a lost host). The
 * signature is valid, but the statement is false.
 */
function adoption(domain: string): object {
  return certify(
    {
      kind: "adopted",
      domain,
      generation: 99,
      from: alpha.hostId,
      to: evil.id,
      timeMs: Date.now(),
      word: "alpha burnt down",
      before: undefined,
      written: undefined,
    },
    { self: evil.id, sign: hostSigner(evil.identity.privateKey) },
  );
}

test("a record that a hostile member signs in another host's name is refused, and the member is named", async () => {
  const forged = word({ host: alpha.hostId, seq: Date.now() });
  const records = encodePlacementMessage({ type: "records", records: [forged] });
  await until("beta hears the hostile member's gossip", async () => {
    const own = encodePlacementMessage({ type: "records", records: [word({ domain: "own", name: "own" })] });
    network.gossip.publish(PLACEMENT_TOPIC, own);
    return (await beta.call("list", {})).find(({ id }) => id === "own");
  });
  network.gossip.publish(PLACEMENT_TOPIC, records);
  await named(beta, { about: "placement", kind: "forged" });
  const channel = await open(PLACEMENT_PROTOCOL);
  await channel.send(records);
  await named(alpha, { about: "placement", kind: "forged" });
});

test("a forged departure and a record from the future are refused, and the hostile member is named", async () => {
  const rows = await alpha.call("members", {});
  const target = rows.find(({ hostName }) => hostName === "beta")!;
  const unsigned = {
    host: beta.hostId,
    incarnation: target.incarnation! + 1,
    state: "left" as const,
    name: "beta",
    addresses: [],
    freeBytes: 0,
    domainCount: 0,
    life: "lie",
  };
  const sign = hostSigner(evil.identity.privateKey, "sojourn membership 1");
  const say = async (record: Omit<MemberRecord, "signature">, done: AbortSignal): Promise<void> => {
    const signed = { ...record, signature: sign(recordBytes(record)) };
    const update = { record: signed, status: record.state, accusations: [] };
    const channel = await open(MEMBERSHIP_PROTOCOL);
    await channel.send(encodeMessage({ type: "gossip", updates: [update] }));
    // Alpha may end this channel, because it has another one with the hostile member. Only then say it again.
    for await (const _ of channel.frames(done));
  };
  await named(alpha, { about: "membership", kind: "forged" }, (done) =>
    say(unsigned, done).catch(() => undefined),
  );
  const inTwoDays = Date.now() + 2 * 24 * 60 * 60_000;
  const own = { ...unsigned, host: evil.id, name: "evil", incarnation: inTwoDays, state: "alive" as const };
  await named(alpha, { about: "membership", kind: "future-dated" }, (done) =>
    say(own, done).catch(() => undefined),
  );
  const after = await alpha.call("members", {});
  expect(after.find(({ hostName }) => hostName === "beta")).toMatchObject({ state: "alive" });
});

test("a member that floods the cluster is named; memory stays limited, and other hosts still hear each other", async () => {
  const [pid] = alpha.pids();
  const before = await rss({ pid });
  let most = before;
  let index = 0;
  await named(alpha, { about: "gossip", kind: "flood" }, async () => {
    for (let count = 0; count < 50; count++, index++) {
      const records = [word({ domain: `flood-${index}`, name: "x".repeat(60), seq: Date.now() + index })];
      network.gossip.publish(PLACEMENT_TOPIC, encodePlacementMessage({ type: "records", records }));
    }
    most = Math.max(most, await rss({ pid }));
    await pause(5);
  });
  expect((most - before) / MIB).toBeLessThan(GROWTH_MAX / MIB);
  await beta.call("create", {
    name: "beside",
    hypervisor: "wasm",
    memoryBytes: 8 * MIB,
    vbds: [{ name: "root", sizeBytes: 4 * MIB }],
    config: JSON.stringify({ workload: "idle" }),
  });
  await until("alpha hears of beta's new VM", async () => {
    const rows = await alpha.call("list", {});
    return rows.find(({ name }) => name === "beside");
  });
  const rows = await alpha.call("list", {});
  expect(rows.filter(({ hostName }) => hostName === "evil").length).toBeLessThanOrEqual(DOMAINS_PER_HOST_MAX);
  await expectUnharmed(alpha, "web");
});

test("a member that announces a message over the size limit is disconnected and named", async () => {
  // The old connection may still have forged messages of an earlier test in flight, so use a new one.
  toAlpha = await dial(alpha);
  const channel = await open("/meshsub/1.2.0");
  const ended = new Promise((resolve) => toAlpha.onClose(resolve));
  // Send the frames of another protocol to gossip. Each frame begins with its length in four octets, here 0 0 1 44.
  // Gossip takes these octets for three small messages, and the octets after them for the length of a message that is
  // too large.
  await named(alpha, { about: "gossip", kind: "oversized" }, async () => {
    await channel.send(new Uint8Array(300).fill(0xff)).catch(() => undefined);
    await pause(50);
  });
  await ended;
});

test("hundreds of strangers that send garbage do not harm the daemon", async () => {
  const [pid] = alpha.pids();
  const before = await rss({ pid });
  const garbage = Buffer.alloc(64 << 10, 0x5a);
  const sockets = Array.from({ length: 300 }, () =>
    connect({ port: alpha.ports.control, host: "127.0.0.1" }),
  );
  const ends = sockets.map((socket) => {
    socket.on("error", () => undefined);
    socket.write(garbage);
    return new Promise((resolve) => socket.once("close", resolve));
  });
  await Promise.all(ends);
  expect(((await rss({ pid })) - before) / MIB).toBeLessThan(GROWTH_MAX / MIB);
  await expectUnharmed(alpha, "web");
  const rows = await alpha.call("members", {});
  expect(rows.find(({ hostName }) => hostName === "beta")).toMatchObject({ state: "alive" });
});

/** Waits for `ms`. Used between two checks of another process's log. */
function pause(ms: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, ms));
}
