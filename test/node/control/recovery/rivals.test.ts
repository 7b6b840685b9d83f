/**
 * OWNERSHIP.md §15.7: another host may have adopted a domain (taken it over) while this host was away. These tests
 * check that a host asks for this before it lets the domain run.
 */

import { generateKeyPair } from "@libp2p/crypto/keys";
import { peerIdFromPrivateKey } from "@libp2p/peer-id";
import { beforeEach, expect, test } from "vitest";
import { type ArrivalDeps, doubtOfArrival } from "../../../../node/control/recovery/custody-arrival.ts";
import type { Custody } from "../../../../node/control/recovery/requests.ts";
import { type Claim, Rivals } from "../../../../node/control/recovery/rivals.ts";
import { signVote } from "../../../../node/control/recovery/votes.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { certify, custodyCrypto } from "../../../../node/transport/certificates.ts";
import { hostSigner } from "../../../../node/transport/host-signer.ts";
import type { SignedCertificate } from "../../../../protocol/custody.ts";
import type { Placement } from "../../../../protocol/placement.ts";
import { NOBODY, type Testimony } from "../../../../protocol/recovery.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";

const SYNC = { sync: true };
const keys = await Promise.all(["A", "B", "C"].map(() => generateKeyPair("Ed25519")));
const [A, B, C] = keys.map((key) => peerIdFromPrivateKey(key).toString()) as [string, string, string];

let metadata: MemoryMetadata;
let nowMs: number;
/** What each host answers. A host that is not in this map does not answer. */
let answers: Map<string, Partial<Testimony>>;
let chains: Map<string, SignedCertificate[]>;
/** The step that a busy host misses. */
let missed: "giving up" | "chain" | undefined;
let placed: Claim[];
let asked: string[];
let given: string[];
let isTwice: boolean;
/** This host's own record of a later generation than its journal has. */
let later: Placement | undefined;
let rivals: Rivals;
let arrivalDeps: ArrivalDeps;

/**
 * Every test begins like this: host A has the domain in generation 2 (its second stay on a host), and host B has a
 * copy from generation 1.
 */
beforeEach(async () => {
  [nowMs, answers, chains, placed, asked, given] = [1000, new Map(), new Map(), [], [], []];
  isTwice = false;
  later = undefined;
  missed = undefined;
  metadata = new MemoryMetadata();
  await metadata.domains.put(record(A, 2), SYNC);
  const copy = { domain: "d", host: B, generation: 1, updatedAt: 0, state: "whole" } as const;
  await metadata.replicas.put(copy, SYNC);
  const parts = {
    self: A,
    metadata,
    log: NO_LOG,
    clock: { nowMs: () => nowMs, wallMs: () => nowMs },
    nameOf: (host: string) => (host === B ? "beta" : "gamma"),
    isMember: () => true,
    members: () => [B, C],
    isTwice: () => isTwice,
    ownPast: async () => {},
    laterStay: () => later,
    claimants: () => placed,
    testify: async () => testimony(A, { guest: "running" }),
    giveUp: async (_: string, owner: string) => {
      given.push(owner);
      if (chains.has(owner) && missed === undefined) await metadata.domains.put(record(owner, 3), SYNC);
    },
    idle: async () => [],
    asker: {
      custody: async (host: string): Promise<Custody> => answerOf(host),
      claims: async (host: string, domains: readonly string[]) =>
        domains.map(() => answerOf(host).testimony.claim),
    },
    custody: {
      chain: async () => [],
      shownBy: async (host: string) =>
        missed === "chain" ? undefined : { chain: chains.get(host) ?? [], crypto: custodyCrypto },
    },
  };
  rivals = new Rivals(parts, { answerWithinMs: 1 });
  arrivalDeps = parts;
});

function record(owner: string, generation: number): DomainRecord {
  const facts = { hypervisor: "wasm", memoryBytes: 1, config: "{}", vbds: [], createdAt: 0 };
  return { id: "d", name: "web", generation, owner, state: "running", ...facts };
}

function testimony(host: string, said: Partial<Testimony>): Testimony {
  const nothing = { claim: undefined, outgoing: undefined, incoming: undefined, replica: undefined };
  return { host, guest: "none", isStopped: false, ...nothing, ...said };
}

function answerOf(host: string): Custody {
  asked.push(host);
  const answer = answers.get(host);
  if (answer === undefined) throw new Error("no connection");
  return { testimony: testimony(host, answer), description: undefined };
}

function claims(host: string, generation: number): Partial<Testimony> {
  return { claim: { owner: host, generation } };
}

/**
 * Lets `host` answer that it has adopted the domain (taken it over). The answer contains the certificate of this
 * adoption.
 */
function adoptedBy(host: string, generation: number): void {
  const sign = hostSigner(keys[[A, B, C].indexOf(host)]!);
  const facts = { kind: "adopted", domain: "d", generation, from: A, to: host, timeMs: 1, word: "" } as const;
  chains.set(host, [certify({ ...facts, before: undefined, written: undefined }, { self: host, sign })]);
  answers.set(host, claims(host, generation));
}

test("before a domain starts, the hosts with a copy are asked for its owner, once for each connection", async () => {
  answers.set(B, { claim: { owner: A, generation: 2 } });
  expect(await rivals.refuse("d")).toEqual([]);
  expect(await rivals.refuse("d")).toEqual([]);
  expect(asked).toEqual([B]);
  nowMs += 1;
  expect(await rivals.met(C)).toEqual([]);
  expect(await rivals.met(B)).toEqual(["d"]);
  nowMs += 1;
  await rivals.refuse("d");
  expect(asked).toEqual([B, B]);
});

test("a domain starts even if the host with a copy does not answer, and that host is named", async () => {
  expect(await rivals.refuse("d")).toEqual(["beta"]);
  const attempts = asked.length;
  // Beta has just failed to answer. So the next start of a domain must not ask beta again, because it would wait in
  // vain.
  await rivals.refuse("d");
  expect(asked.length).toBe(attempts);
});

test("an adoption by another host is found by asking it, even if gossip has not reported it", async () => {
  adoptedBy(B, 3);
  expect(await rivals.refuse("d")).toEqual([]);
  expect(given).toEqual([B]);
});

test("a host that was silent after it had connected is asked again soon when it claims the domain", async () => {
  await rivals.met(B);
  nowMs += 1;
  expect(await rivals.look("d")).toEqual({ claims: [], silent: [B] });
  adoptedBy(B, 3);
  placed = [{ host: B, generation: 3 }];
  expect(await rivals.look("d")).toEqual({ claims: placed, silent: [B] });
  nowMs += 10_000;
  await rivals.look("d");
  expect(given).toEqual([B]);
});

test("if the host with a copy names a third one as the domain's owner, that one is asked, too", async () => {
  adoptedBy(C, 3);
  answers.set(B, { claim: { owner: C, generation: 3 } });
  expect(await rivals.refuse("d")).toEqual([]);
  expect(asked).toEqual([B, C]);
  expect(given).toEqual([C]);
});

test("a host that got points of the domain has a copy: it is asked, and its adoption is believed", async () => {
  answers.set(B, {});
  adoptedBy(C, 3);
  const claim = { host: C, generation: 3 };
  expect(await rivals.unprovedReason("d", claim)).toContain("never had the VM");
  await metadata.replications.put({ domain: "d", host: C }, SYNC);
  expect(await rivals.unprovedReason("d", claim)).toBeUndefined();
  expect(await rivals.refuse("d")).toEqual([]);
  expect(given).toEqual([C]);
});

/** B has adopted the domain from A, and then C, which A does not know as a host with a copy, from B. */
function adoptedTwice(word = ""): Claim {
  adoptedBy(B, 3);
  const [first] = chains.get(B)!;
  const facts = { kind: "adopted", domain: "d", generation: 4, from: B, to: C, timeMs: 2, word } as const;
  const second = certify(
    { ...facts, before: first, written: undefined },
    { self: C, sign: hostSigner(keys[2]!) },
  );
  chains.set(C, [first!, second]);
  return { host: C, generation: 4 };
}

test("an adopter that this host does not know is believed if the host that lost the domain to it says so", async () => {
  const claim = adoptedTwice();
  expect(await rivals.unprovedReason("d", claim)).toContain("never had the VM");
  answers.delete(B);
  expect(await rivals.unprovedReason("d", claim)).toContain("never had the VM");
  answers.set(B, claims(C, 4));
  expect(await rivals.unprovedReason("d", claim)).toBeUndefined();
});

test("a host that has a mere copy cannot vouch for an adopter", async () => {
  const facts = { kind: "adopted", domain: "d", generation: 3, from: B, to: C, timeMs: 1, word: "" } as const;
  chains.set(C, [
    certify({ ...facts, before: undefined, written: undefined }, { self: C, sign: hostSigner(keys[2]!) }),
  ]);
  answers.set(B, claims(C, 3));
  expect(await rivals.unprovedReason("d", { host: C, generation: 3 })).toContain("never had the VM");
});

test.each([
  ["this host has voted for it", { voter: 0, signer: 0 }, undefined],
  ["only another host has voted for it", { voter: 2, signer: 2 }, expect.stringContaining("never had")],
  ["it has forged this host's vote", { voter: 0, signer: 2 }, expect.stringContaining("never had")],
])("an unknown adopter while the former owner is down: %s", async (_, { voter, signer }, unprovedReason) => {
  const ballot = { term: 2, generation: 4, from: B };
  const signature = signVote({ ...ballot, domain: "d", to: C }, hostSigner(keys[signer]!));
  const claim = adoptedTwice(
    JSON.stringify({ election: { ...ballot, votes: [{ host: [A, B, C][voter], signature }] } }),
  );
  answers.delete(B);
  expect(await rivals.unprovedReason("d", claim)).toEqual(unprovedReason);
});

test("after an export any member may have a copy: all are asked, and an adoption is believed", async () => {
  answers.set(B, {});
  adoptedBy(C, 3);
  expect(await rivals.met(C)).toEqual([]);
  await metadata.exports.put({ domain: "d", generation: 2, number: 1 }, SYNC);
  expect(await rivals.met(C)).toEqual(["d"]);
  expect(await rivals.unprovedReason("d", { host: C, generation: 3 })).toBeUndefined();
  await rivals.refuse("d");
  expect(given).toEqual([C]);
  await metadata.domains.remove("d", SYNC);
  expect(await metadata.exports.list()).toEqual([]);
});

test("after an export, a host with a replica takes points from any member that has adopted the domain", async () => {
  await metadata.domains.put(record(B, 3), SYNC);
  adoptedBy(C, 4);
  const unprovedReason = () =>
    doubtOfArrival(arrivalDeps, { domain: "d", source: { owner: C, generation: 4 } });
  expect(await unprovedReason()).toContain("never had the VM");
  await metadata.exports.put({ domain: "d", generation: 1, number: 1 }, SYNC);
  expect(await unprovedReason()).toBeUndefined();
});

test("a domain never starts while another host names an owner that does not answer", async () => {
  answers.set(B, { claim: { owner: C, generation: 3 } });
  for (const _ of [1, 2])
    await expect(rivals.refuse("d")).rejects.toMatchObject({ code: "OWNERSHIP_UNCERTAIN" });
});

test("a domain does not start while a host with a newer generation is silent, but a running guest goes on", async () => {
  placed = [{ host: C, generation: 9 }];
  answers.set(B, {});
  await expect(rivals.refuse("d")).rejects.toMatchObject({
    code: "OWNERSHIP_UNCERTAIN",
    detail: { reason: "gamma is said to have generation 9 of it, this host has 2" },
  });
  expect(given).toEqual([]);
});

test.each([
  ["does not claim it when asked", {}],
  ["shows no certificate", { claim: { owner: C, generation: 9 } }],
] as const)(
  "a false claim does not keep a domain from starting if the host that is said to have it %s",
  async (_, answer) => {
    placed = [{ host: C, generation: 9 }];
    answers.set(B, {}).set(C, answer);
    expect(await rivals.refuse("d")).toEqual([]);
    expect((await metadata.domains.get("d"))!.owner).toBe(A);
  },
);

test.each([
  { step: "chain", generation: 3 },
  { step: "chain", generation: 2 },
  { step: "giving up", generation: 3 },
] as const)(
  "a domain does not start if a host claims generation $generation, and then misses a question: $step",
  async ({ step, generation }) => {
    adoptedBy(B, generation);
    missed = step;
    await expect(rivals.refuse("d")).rejects.toMatchObject({ code: "OWNERSHIP_UNCERTAIN" });
    // An open claim is checked again soon.
    expect((await rivals.look("d")).claims).toEqual([{ host: B, generation }]);
  },
);

test("a domain does not start if another host proves that it has the same generation", async () => {
  answers.set(B, claims(B, 2));
  expect(await rivals.refuse("d")).toEqual([]);
  adoptedBy(B, 2);
  await expect(rivals.refuse("d")).rejects.toMatchObject({ code: "OWNERSHIP_UNCERTAIN" });
  expect(given).toEqual([]);
});

test("a domain does not start while two daemons run with the same host key", async () => {
  answers.set(B, {});
  isTwice = true;
  await expect(rivals.refuse("d")).rejects.toMatchObject({ code: "HOST_TWICE" });
});

test("a running guest is given up if this host's own journal names another host as the owner", async () => {
  await metadata.domains.put(record(B, 3), SYNC);
  await rivals.look("d");
  expect(given).toEqual([B]);
});

test("a running guest without an owner is given up only to a host that proves its ownership", async () => {
  await metadata.domains.put(record(NOBODY, 3), SYNC);
  await rivals.look("d");
  placed = [{ host: B, generation: 3 }];
  await rivals.look("d");
  expect(given).toEqual([]);
  adoptedBy(B, 3);
  await rivals.look("d");
  expect(given).toEqual([B]);
});

test("a domain does not start if this host has had a later generation, and the error names both states", async () => {
  answers.set(B, { claim: { owner: A, generation: 4 } });
  const replicas = [
    { host: C, generation: 1, atMs: 0 },
    { host: B, generation: 3, atMs: Date.UTC(2026, 1, 2, 3, 4, 5) },
  ];
  later = { generation: 4, replicas } as unknown as Placement;
  await expect(rivals.refuse("d")).rejects.toMatchObject({
    code: "DOMAIN_OUTDATED",
    message: expect.stringMatching(
      /here is of generation 2.* beta has a replica of generation 3, of 2026-02-02 03:04:05/,
    ),
    remedy: expect.stringContaining("sojourn recover web"),
  });
  expect(given).toEqual([]);
});
