/**
 * OWNERSHIP.md §15.4, §15.7: tests `recover`, and `recover --adopt`, which makes this host the domain's owner. The
 * other host that had the domain is silent, is alive, or lies.
 */

import { beforeEach, describe, expect, test } from "vitest";
import type { CustodyKeeper } from "../../../../node/control/recovery/custody-keeper.ts";
import { Recovery } from "../../../../node/control/recovery/recovery.ts";
import type { RecoveryAsker } from "../../../../node/control/recovery/requests.ts";
import type { AdoptionWord } from "../../../../node/ipc/data-side.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { custodyCrypto } from "../../../../node/transport/certificates.ts";
import type { Placement } from "../../../../protocol/placement.ts";
import type { Testimony } from "../../../../protocol/recovery.ts";
import { withUnsavedParts } from "../../../../protocol/unsaved-disks.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";

const nothing = { claim: undefined, outgoing: undefined, incoming: undefined, replica: undefined };
const word = { reason: "B burnt down", user: "root" };

let mine: Testimony;
/** What host B says about the domain. Undefined if B does not answer. */
let theirs: Testimony | undefined;
/**
 * The generation (stay of the domain on a host) up to which host C's copy of the domain is complete. Undefined if C
 * has no copy.
 */
let copyOfC: number | undefined;
let placed: { host: string; generation: number }[];
/** The newest recovery point of each host that has one. */
let points: Record<string, { name: string; atMs: number }>;
/** The hosts with a copy, as the domain's host has published them. */
let published: string[];
/** The names of the older recovery points that this host keeps. */
let earlier: string[];
let did: string[];
let aliveFor: number;
let recovery: Recovery;
let metadata: MemoryMetadata;
/** This host's own record of a later generation than its journal has. */
let later: Placement | undefined;
let config: string;

beforeEach(async () => {
  [theirs, copyOfC, placed, did, aliveFor] = [undefined, undefined, [], [], 0];
  [later, config] = [undefined, "{}"];
  [points, published, earlier] = [{}, [], []];
  metadata = new MemoryMetadata();
  const vbds = { vbds: [], memoryBytes: 1, config: "{}", hypervisor: "wasm", createdAt: 0 };
  await metadata.domains.put(
    { id: "d", name: "web", generation: 2, owner: "A", state: "crashed", ...vbds },
    { sync: true },
  );
  // The present time. Each time the clock is read, it advances.
  let nowMs = 0;
  const data = {
    recovery: {
      find: async () => ({ id: "d", name: "web", description: { id: "d", name: "web", ...vbds, config } }),
      testify: async () => mine,
      checkReplica: async () => undefined,
      pointsObstacle: async () => undefined,
      setPointsAside: async () => undefined,
      adopt: async (_: string, { heard }: AdoptionWord) => {
        did.push(`adopted above ${heard}`);
        mine = { ...mine, claim: { owner: "A", generation: heard + 1 }, guest: "running" };
        return { did: "adopted" };
      },
      retire: async () => {},
      endReception: async () => {},
      abandonPostCopy: async () => [],
      fallback: async () => undefined,
      carryOut: async () => ({ isStale: true }) as const,
      carryOutAlone: async () => {
        did.push("booted");
        mine = { ...mine, guest: "running" };
        return { did: "booted it" };
      },
    },
    status: { reportAll: async () => [] },
  };
  const custody = async (host: string) => {
    if (host === "C") {
      const testimony = { ...nothing, host, guest: "none", isStopped: false, replica: copyOfC };
      return { testimony, description: undefined };
    }
    if (theirs === undefined) throw Object.assign(new Error("silent"), { code: "NETWORK_NO_PROTOCOL" });
    return { testimony: theirs, description: undefined };
  };
  recovery = new Recovery({
    self: "A",
    hostName: "alpha",
    metadata,
    log: NO_LOG,
    nameOf: (host) => host,
    clock: { nowMs: () => (nowMs += 5000), wallMs: () => nowMs },
    asker: { custody, ask: async () => ({ did: [] }) } as unknown as RecoveryAsker,
    custody: {
      chain: async () => [],
      completeAll: async () => new Map(),
      shownBy: async () => ({ chain: [], crypto: custodyCrypto }),
    } as unknown as CustodyKeeper,
    data: () => data,
    isMember: () => true,
    removedIn: () => 0,
    members: () => [],
    isTwice: () => false,
    isExcluded: () => false,
    dataDir: "/var/lib/sojourn",
    isAlive: () => aliveFor-- > 0,
    living: () => ["C"],
    claimants: () => placed,
    copiesOf: () => published,
    pointsOf: async (host) => {
      const older = host === "A" ? earlier.map((name) => ({ name, atMs: 0 })) : [];
      const all = points[host] ? [points[host], ...older] : [];
      return { points: all.map((point) => ({ ...point, isFrozen: false, bytes: 0 })) };
    },
    relativesOf: () => [],
    heardOf: () => undefined,
    ownPast: async () => {},
    laterStay: () => later,
  });
  await recovery.start();
  await recovery.stop();
});

describe("if a domain was handed over to a host that does not answer", () => {
  beforeEach(() => {
    mine = {
      ...nothing,
      host: "A",
      guest: "none",
      isStopped: false,
      replica: 1,
      claim: { owner: "B", generation: 2 },
    };
  });

  test("a domain is not adopted while its host is believed alive, unless with `--although-alive`", async () => {
    aliveFor = Number.POSITIVE_INFINITY;
    await expect(recovery.recover("web", { adopt: word })).rejects.toMatchObject({
      code: "USAGE",
      message: expect.stringContaining("--although-alive"),
    });
    expect(did).toEqual([]);
    await recovery.recover("web", { adopt: { ...word, althoughAlive: true } });
    expect(did).toEqual(["adopted above 0"]);
  });

  test("the parts that a replica lacks are named before its adoption", async () => {
    config = withUnsavedParts(JSON.stringify({ xml: "<domain/>" }), ["the shared folder media"]);
    expect((await recovery.recover("web", {})).advice).toMatch(
      /--adopt.*The replica lacks the shared folder media/,
    );
  });

  test("a domain is not adopted from an older copy than another host has, unless with `--although-older`", async () => {
    placed = [{ host: "B", generation: 4 }];
    copyOfC = 3;
    const waits = await recovery.recover("web", {});
    expect(waits).toMatchObject({ decision: "wait", where: "B" });
    expect(waits.advice).toContain("C has a newer replica, of generation 3");
    expect(waits).not.toHaveProperty("adoption");
    await expect(recovery.recover("web", { adopt: word })).rejects.toMatchObject({
      code: "USAGE",
      message: expect.stringMatching(/C has a replica of generation 3.* is of 1.*--although-older/),
    });
    expect(did).toEqual([]);
    await recovery.recover("web", { adopt: { ...word, althoughOlder: true } });
    expect(did).toEqual(["adopted above 4"]);
  });

  test("a domain is adopted from this host's copy if no other copy is newer", async () => {
    copyOfC = 1;
    expect(await recovery.recover("web", {})).toMatchObject({ adoption: { from: "replica" } });
    await recovery.recover("web", { adopt: word });
    expect(did).toEqual(["adopted above 0"]);
  });

  test("the advice and the adoption warn that a removed VM may still run", async () => {
    theirs = { ...nothing, host: "B", guest: "none", isStopped: false };
    expect((await recovery.recover("web", {})).advice).not.toContain("may still run");
    const record = (await metadata.domains.get("d"))!;
    await metadata.domains.put({ ...record, owner: "B", generation: 3, state: "gone" }, { sync: true });
    expect((await recovery.recover("web", {})).advice).toMatch(/WARNING.*may still run on B.*--image/);
    expect((await recovery.recover("web", { adopt: word })).advice).toMatch(/WARNING.*may still run on B/);
    expect(did).toEqual(["adopted above 0"]);
  });

  const [EARLY, LATE] = [Date.UTC(2026, 2, 1, 2, 12), Date.UTC(2026, 2, 1, 3, 12)];
  test.each([
    ["a later point", { name: "1.7", atMs: LATE }, "at point 1.7 of 2026-03-01 03:12:00 UTC"],
    ["a later point with a lower number", { name: "1.2", atMs: LATE }, "at point 1.2"],
    ["the end of the generation", undefined, "of generation 1, and"],
  ])("a recovery point is not adopted if another host has %s", async (_, point, words) => {
    copyOfC = 1;
    points = { A: { name: "1.5", atMs: EARLY }, ...(point && { C: point }) };
    expect((await recovery.recover("web", {})).advice).toContain("C has a newer replica");
    await expect(recovery.recover("web", { adopt: word })).rejects.toMatchObject({
      message: expect.stringMatching(
        new RegExp(`${words}.* point 1.5 of 2026-03-01 02:12:00 UTC: adopt .* on C`),
      ),
    });
    expect(did).toEqual([]);
    const { found } = await recovery.recover("web", { adopt: { ...word, althoughOlder: true } });
    expect(found.join()).toMatch(/C has a newer replica, .* whose newer writes are given up/);
  });

  test("an earlier point that the operator names is adopted, unless a later generation is elsewhere", async () => {
    points = { A: { name: "1.5", atMs: EARLY }, C: { name: "1.7", atMs: LATE } };
    earlier = ["1.4"];
    const adopt = (point: string) => recovery.recover("web", { adopt: { ...word, point } });
    copyOfC = 2;
    await expect(adopt("1.4")).rejects.toMatchObject({ code: "USAGE" });
    copyOfC = 1;
    await expect(adopt("1.9")).rejects.toMatchObject({ code: "POINT_UNKNOWN" });
    await expect(adopt("1.5")).rejects.toMatchObject({ code: "USAGE" });
    expect(did).toEqual([]);
    expect((await adopt("1.4")).found.join()).toMatch(
      /C has a newer replica, .* whose newer writes are given up/,
    );
    expect(did).toEqual(["adopted above 0"]);
  });

  test("the newest recovery point is adopted, and a replica that could not be compared is named", async () => {
    copyOfC = 1;
    points = { A: { name: "1.7", atMs: LATE }, C: { name: "1.5", atMs: EARLY } };
    published = ["A", "C", "D"];
    const { found } = await recovery.recover("web", { adopt: word });
    expect(found.at(-1)).toMatch(/^D: no answer; a replica there may be newer/);
    expect(did).toEqual(["adopted above 0"]);
  });

  test("a domain is adopted as soon as its host is no longer believed alive", async () => {
    aliveFor = 2;
    await recovery.recover("web", { adopt: word });
    expect(did).toEqual(["adopted above 0"]);
  });
});

describe("if another host claims a domain of this one", () => {
  beforeEach(() => {
    mine = {
      ...nothing,
      host: "A",
      guest: "none",
      isStopped: false,
      claim: { owner: "A", generation: 2 },
    };
    placed = [{ host: "B", generation: 9 }];
  });

  test("a domain waits while the host that claims it is silent, and its adoption exceeds the claimed generation", async () => {
    const waits = await recovery.recover("web", {});
    expect(waits).toMatchObject({ decision: "wait", did: [], adoption: { from: "disk", generation: 10 } });
    await recovery.recover("web", { adopt: word });
    expect(did).toEqual(["adopted above 9"]);
  });

  test("a domain boots if the host that claims it shows no certificate, and its adoption exceeds the claim", async () => {
    theirs = {
      ...nothing,
      host: "B",
      guest: "running",
      isStopped: false,
      claim: { owner: "B", generation: 9 },
    };
    const report = await recovery.recover("web", {});
    expect(report).toMatchObject({ decision: "nothing", where: "alpha", did: ["alpha booted it"] });
    expect(report.found.join()).toContain("cannot prove it: it shows no certificate");
    await recovery.recover("web", { adopt: word });
    expect(did).toEqual(["booted", "adopted above 9"]);
  });
});

describe("if this host's journal came from a backup", () => {
  beforeEach(() => {
    mine = {
      ...nothing,
      host: "A",
      guest: "none",
      isStopped: false,
      claim: { owner: "A", generation: 2 },
    };
    later = { generation: 7, replicas: [] } as unknown as Placement;
  });

  test("recover names the copy that is newer, and the line to type for each", async () => {
    copyOfC = 6;
    const report = await recovery.recover("web", {});
    expect(report).toMatchObject({ decision: "wait", did: [], adoption: { from: "disk", generation: 8 } });
    expect(report.advice).toContain(
      "`sojourn recover web --adopt --reason TEXT` on C runs the newer replica",
    );
    expect(report.advice).toContain("--adopt --reason TEXT --although-older` on alpha runs it from the disk");
  });

  test("the older state is adopted only with `--although-older` if another host has a newer copy", async () => {
    // The copy is complete up to the end of the generation in which the backup was made.
    copyOfC = 2;
    await expect(recovery.recover("web", { adopt: word })).rejects.toMatchObject({
      message: expect.stringMatching(
        /C has a replica of generation 2, and the one here is of 2: adopt .* on C/,
      ),
    });
    expect(did).toEqual([]);
    await recovery.recover("web", { adopt: { ...word, althoughOlder: true } });
    expect(did).toEqual(["adopted above 7"]);
  });

  test("the older state is adopted if no other host has a newer copy", async () => {
    copyOfC = 1;
    await recovery.recover("web", { adopt: word });
    expect(did).toEqual(["adopted above 7"]);
  });

  test("the domain does not move, because that would replace the newer copy", async () => {
    await expect(recovery.knowCustody("d")).rejects.toMatchObject({ code: "DOMAIN_OUTDATED" });
  });
});
