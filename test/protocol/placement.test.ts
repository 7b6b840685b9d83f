/**
 * Tests which placement records (statements of where a domain is) a host believes. Uses real keys, but no network.
 */

import { beforeAll, describe, expect, it } from "vitest";
import { hostSigner } from "../../node/transport/host-signer.ts";
import { verifyByHost } from "../../node/transport/signing.ts";
import {
  decodePlacement,
  joinPlacement,
  PLACEMENT_SIZE_MAX,
  type Placement,
  placementBytes,
} from "../../protocol/placement.ts";
import {
  decodePlacementMessage,
  encodePlacementMessage,
  recordMessages,
  summaryOf,
} from "../../protocol/placement-messages.ts";
import {
  CLAIMANTS_MAX,
  DISPUTE_KEPT_MS,
  DOMAINS_PER_HOST_MAX,
  FUTURE_MAX_MS,
  GENERATION_JUMP_MAX,
  GONE_KEPT_MS,
  PlacementTable,
} from "../../protocol/placement-table.ts";
import { makeHosts, type TestHost } from "./members-hosts.ts";

const NOW = 1_700_000_000_000;
let hosts: TestHost[];
let [alpha, beta, gamma, stranger] = [] as unknown as [TestHost, TestHost, TestHost, TestHost];

beforeAll(async () => {
  hosts = await makeHosts(CLAIMANTS_MAX + 4);
  [stranger, alpha, beta, gamma] = hosts as [TestHost, TestHost, TestHost, TestHost];
});

function placement(by: TestHost, changes: Partial<Placement> = {}): Placement {
  return {
    domain: "d1",
    name: "web",
    host: by.id,
    hostName: by.name,
    generation: 3,
    state: "running",
    memoryBytes: 1 << 26,
    vbds: [{ name: "root", sizeBytes: 1 << 30 }],
    seq: NOW,
    timeMs: NOW,
    replicas: [{ host: "somewhere", generation: 2, atMs: NOW - 1000, dirtyBlocks: 7 }],
    ...changes,
  };
}

/** Returns a record signed by `by`, even if the record is about another host. */
function signed(by: TestHost, changes: Partial<Placement> = {}): Uint8Array {
  const said = placement(by, changes);
  const octets = placementBytes(said);
  return joinPlacement(said, { octets, signature: hostSigner(by.key)(octets) }).octets;
}

function table(): PlacementTable {
  const members = new Set(hosts.slice(1).map(({ id }) => id));
  return new PlacementTable({ isMember: (host) => members.has(host), verify: verifyByHost });
}

function heard(...records: Uint8Array[]): PlacementTable {
  const all = table();
  for (const record of records) all.offer(record, { from: gamma.id, nowMs: NOW });
  return all;
}

function refusal(all: PlacementTable, record: Uint8Array, nowMs = NOW) {
  const verdict = all.offer(record, { from: gamma.id, nowMs });
  if (verdict.kind !== "refused") throw new Error(`not refused but ${verdict.kind}`);
  return verdict.offence;
}

const hostsOf = (all: PlacementTable, domain = "d1") => all.claims(domain).map(({ host }) => host);

describe("placement record", () => {
  it("a placement record decodes to what was encoded", () => {
    const said = placement(alpha, { disputes: { host: beta.id, generation: 9 } });
    const octets = placementBytes(said);
    const whole = joinPlacement(said, { octets, signature: hostSigner(alpha.key)(octets) });
    expect(decodePlacement(whole.octets).placement).toEqual(said);
  });

  it("names that no honest host gives are replaced by ids, and the record still counts and is relayed", () => {
    const record = signed(alpha, { name: "../$(run)", hostName: "`run`" });
    const all = heard(record);
    expect(all.claims("d1")).toMatchObject([{ name: "d1", hostName: alpha.id }]);
    expect([...all.all()][0]!.octets).toEqual(record);
    const ordinary = signed(alpha, { name: "web-1.example", hostName: "Rack 3, 東京" });
    expect(heard(ordinary).claims("d1")).toMatchObject([{ name: "web-1.example", hostName: "Rack 3, 東京" }]);
  });

  it("a placement record is refused if any one of its octets was changed", () => {
    const record = signed(alpha);
    for (let index = 0; index < record.length; index++) {
      const changed = record.slice();
      changed[index]! ^= 1;
      const all = table();
      expect(all.offer(changed, { from: gamma.id, nowMs: NOW }).kind).toBe("refused");
      expect(all.size).toBe(0);
    }
  });

  it("a truncated placement record is refused, and the host that sent it is named", () => {
    const record = signed(alpha);
    for (let size = 0; size < record.length; size++) {
      expect(refusal(table(), record.subarray(0, size)).by).toBe(gamma.id);
    }
  });
});

describe("newest claim to a domain", () => {
  it("the claim with the highest generation wins, in whatever order the records arrive", () => {
    const older = signed(alpha, { generation: 3 });
    const newer = signed(beta, { generation: 4, seq: NOW - 5000, timeMs: NOW - 5000 });
    for (const records of [
      [older, newer],
      [newer, older],
    ]) {
      expect(hostsOf(heard(...records))).toEqual([beta.id]);
    }
  });

  it("of two records from one host in one generation, the one with the higher seq counts", () => {
    const all = heard(signed(alpha, { state: "stopped", seq: NOW }), signed(alpha, { seq: NOW - 1 }));
    expect(all.claims("d1")[0]?.state).toBe("stopped");
  });

  it("a record is news the first time it arrives, and old when it arrives again", () => {
    const all = table();
    const record = signed(alpha);
    expect(all.offer(record, { from: gamma.id, nowMs: NOW }).kind).toBe("news");
    expect(all.offer(record, { from: gamma.id, nowMs: NOW }).kind).toBe("old");
  });
});

describe("conflicting claims to a domain", () => {
  it("if two hosts claim a domain under the same generation, both claims stay visible", () => {
    expect(hostsOf(heard(signed(alpha), signed(beta))).sort()).toEqual([alpha.id, beta.id].sort());
  });

  it("if more hosts claim a domain than are kept, the same ones are kept in any order of arrival", () => {
    const claims = hosts.slice(1, CLAIMANTS_MAX + 3).map((host) => signed(host));
    const kept = hostsOf(heard(...claims));
    expect(kept).toHaveLength(CLAIMANTS_MAX);
    expect(hostsOf(heard(...claims.reverse()))).toEqual(kept);
  });

  it("a conflict over a domain ends as soon as the host withdraws its dispute", () => {
    const taken = signed(beta, { generation: 4 });
    const disputed = signed(alpha, { seq: NOW + 1, disputes: { host: beta.id, generation: 4 } });
    const givenIn = signed(alpha, { seq: NOW + 2 });
    expect(hostsOf(heard(taken, disputed, givenIn))).toEqual([beta.id]);
    expect(hostsOf(heard(taken, givenIn))).toEqual([beta.id]);
    // In a dispute, alpha objects to beta's claim. Only a later record of alpha can withdraw the dispute, and this
    // one is older.
    expect(hostsOf(heard(taken, disputed, signed(alpha)))).toEqual([beta.id, alpha.id]);
  });

  it("a host that disputes a takeover stays visible as a claimant until its dispute expires", () => {
    const taken = signed(beta, { generation: 4 });
    const disputed = signed(alpha, { seq: NOW + 1, disputes: { host: beta.id, generation: 4 } });
    const all = heard(signed(alpha), taken, disputed);
    expect(hostsOf(all)).toEqual([beta.id, alpha.id]);
    expect(hostsOf(heard(disputed, taken))).toEqual([beta.id, alpha.id]);
    all.sweep(NOW + DISPUTE_KEPT_MS + 1);
    expect(hostsOf(all)).toEqual([beta.id]);
  });
});

describe("refused placement records", () => {
  it("a record signed by another host than the one it is about is refused, and its sender is named", () => {
    const said = { ...placement(alpha), hostName: "forged" };
    const octets = placementBytes(said);
    const forged = joinPlacement(said, { octets, signature: hostSigner(beta.key)(octets) }).octets;
    expect(refusal(table(), forged)).toMatchObject({ by: gamma.id, kind: "forged" });
  });

  it("a correctly signed record of a host that is no member is refused", () => {
    expect(refusal(table(), signed(stranger))).toMatchObject({ by: gamma.id, kind: "stranger" });
  });

  it("a record dated too far in the future is refused, and the host that signed it is named", () => {
    const [inTime, late] = [NOW + FUTURE_MAX_MS, NOW + FUTURE_MAX_MS + 1];
    expect(refusal(table(), signed(alpha, { timeMs: late }))).toMatchObject({
      by: alpha.id,
      kind: "future-dated",
    });
    expect(refusal(table(), signed(alpha, { seq: late }))).toMatchObject({
      by: alpha.id,
      kind: "future-dated",
    });
    expect(heard(signed(alpha, { timeMs: inTime, seq: inTime })).size).toBe(1);
  });

  it("a record that contradicts itself is refused", () => {
    const wrong: Partial<Placement>[] = [
      { generation: 0, replicas: [] },
      { state: "gone" },
      { replicas: [{ host: "x", generation: 4, atMs: 0 }] },
      { vbds: [1, 2].map((sizeBytes) => ({ name: "root", sizeBytes })) },
      { replicas: [1, 2].map((generation) => ({ host: "x", generation, atMs: 0 })) },
      { disputes: { host: alpha.id, generation: 9 } },
      { disputes: { host: beta.id, generation: 3 } },
    ];
    for (const changes of wrong) {
      expect(refusal(table(), signed(alpha, changes))).toMatchObject({ by: alpha.id, kind: "contradiction" });
    }
  });

  it("a record whose generation jumps too far ahead is refused, so that other hosts can still exceed it", () => {
    const all = heard(signed(alpha, { generation: 3 }));
    const jump = signed(beta, { generation: 3 + GENERATION_JUMP_MAX + 1 });
    expect(refusal(all, jump)).toMatchObject({ by: beta.id, kind: "generation-jump" });
    expect(hostsOf(all)).toEqual([alpha.id]);
  });

  it("if a host signs two records with one seq, it is named, and all hosts keep the same one of the two", () => {
    const [one, other] = [signed(alpha, { name: "one" }), signed(alpha, { name: "other" })];
    const names = [heard(one, other), heard(other, one)].map((all) => all.claims("d1")[0]?.name);
    expect(names[0]).toBe(names[1]);
    const all = heard(one);
    const verdict = all.offer(other, { from: gamma.id, nowMs: NOW });
    expect(verdict).toMatchObject({ offence: { by: alpha.id, kind: "two-words" } });
  });
});

it("the indexes and digests follow a VM that is renamed, moves and is removed", () => {
  const other = signed(alpha, { domain: "other", name: "other" });
  const all = heard(other);
  const after = (record: Uint8Array) => {
    all.offer(record, { from: gamma.id, nowMs: NOW });
    expect(all.digest()).toEqual(heard(other, record).digest());
    return [all.named("web"), all.named("shop"), all.shareOf(alpha.id).domains, all.shareOf(beta.id).domains];
  };
  expect(after(signed(alpha))).toEqual([["d1"], [], 2, 0]);
  expect(after(signed(alpha, { name: "shop", seq: NOW + 1 }))).toEqual([[], ["d1"], 2, 0]);
  expect(after(signed(beta, { generation: 4 }))).toEqual([["d1"], [], 1, 1]);
  expect(after(signed(beta, { generation: 5, state: "gone", vbds: [], replicas: [] })).at(-1)).toBe(0);
  all.forget(beta.id);
  expect(all.ofLineage("d1")).toEqual([]);
});

describe("memory for placement records", () => {
  it("one host can fill only its own share of the records; the records of other hosts stay", () => {
    const all = heard(signed(beta, { domain: "beta's" }));
    for (let index = 0; index < DOMAINS_PER_HOST_MAX; index++) {
      expect(all.offer(signed(alpha, { domain: `d${index}` }), { from: gamma.id, nowMs: NOW }).kind).toBe(
        "news",
      );
    }
    expect(refusal(all, signed(alpha, { domain: "one more" }))).toMatchObject({
      by: alpha.id,
      kind: "flood",
    });
    expect(all.size).toBe(DOMAINS_PER_HOST_MAX + 1);
    expect(all.shareOf(alpha.id)).toEqual({ domains: DOMAINS_PER_HOST_MAX, isFull: true });
    expect(hostsOf(all, "beta's")).toEqual([beta.id]);
  });

  it("a record above the size limit is refused", () => {
    expect(refusal(table(), new Uint8Array(PLACEMENT_SIZE_MAX + 1)).kind).toBe("malformed");
  });

  it("records are deleted when their host is forgotten, and some time after their domain is gone", () => {
    const all = heard(signed(alpha), signed(beta, { domain: "d2" }));
    expect(all.forget(alpha.id)).toEqual(["d1"]);
    const gone = { domain: "d2", state: "gone", vbds: [], replicas: [], seq: NOW + 1 } as const;
    all.offer(signed(beta, gone), { from: gamma.id, nowMs: NOW });
    expect(all.sweep(NOW + GONE_KEPT_MS)).toEqual([]);
    all.sweep(NOW + GONE_KEPT_MS + 1);
    expect(all.size).toBe(0);
    expect(all.digest()).toEqual([]);
  });

  it("a record accepted while this host's clock was ahead is deleted, so that it does not outrank newer ones", () => {
    const early = { seq: NOW + 2 * FUTURE_MAX_MS, timeMs: NOW + 2 * FUTURE_MAX_MS };
    const all = table();
    all.offer(signed(alpha, early), { from: gamma.id, nowMs: early.timeMs });
    expect(all.offer(signed(alpha, { seq: NOW }), { from: gamma.id, nowMs: NOW }).kind).toBe("old");
    expect(all.sweep(NOW)).toMatchObject([early]);
    expect(all.offer(signed(alpha, { seq: NOW }), { from: gamma.id, nowMs: NOW }).kind).toBe("news");
  });
});

describe("digest of the placement records", () => {
  it("comparing digests finds the placement records that the other host lacks", () => {
    const records = Array.from({ length: 40 }, (_, index) =>
      signed(alpha, { domain: `d${index}`, seq: NOW + index }),
    );
    // One host has all records. The other one has missed some of the gossip: a few records in the middle, and the
    // last ones.
    const [full, holed] = [
      heard(...records),
      heard(...records.slice(0, 35).filter((_, index) => index % 5 !== 0)),
    ];
    expect(summaryOf(full.digest())).not.toEqual(summaryOf(holed.digest()));
    for (let round = 0; round < 2; round++) {
      for (const { octets } of full.lackedBy(holed.digest()))
        holed.offer(octets, { from: gamma.id, nowMs: NOW });
    }
    expect(summaryOf(holed.digest())).toEqual(summaryOf(full.digest()));
    expect(full.lackedBy(holed.digest())).toEqual([]);
  });

  it("a thousand records and their digest survive encoding, in messages of limited size", () => {
    const all = heard(...Array.from({ length: 1000 }, (_, index) => signed(alpha, { domain: `d${index}` })));
    const messages = [...recordMessages([...all.all()])];
    expect(messages.length).toBeGreaterThan(1);
    const back = messages.map((message) => decodePlacementMessage(encodePlacementMessage(message)));
    expect(back.flatMap((message) => (message.type === "records" ? message.records : []))).toHaveLength(1000);
    const digest = { type: "digest", wantsAnswer: true, hosts: all.digest() } as const;
    expect(decodePlacementMessage(encodePlacementMessage(digest))).toEqual(digest);
  });
});
