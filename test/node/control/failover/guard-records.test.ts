/** Tests what the guard stores and signs, and how it orders copies and replaces voters. */

import { chmodSync, cpSync, mkdtempSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { keyFile } from "../../../../node/config/data-folder.ts";
import { hostPaths } from "../../../../node/config/host-paths.ts";
import { tickMsOf } from "../../../../node/control/failover/failover.ts";
import { withoutLost } from "../../../../node/control/failover/failover-upkeep.ts";
import { bestFirst } from "../../../../node/control/failover/journal-facts.ts";
import { reportOf } from "../../../../node/control/recovery/chain-report.ts";
import { repairHost } from "../../../../node/control/recovery/repair.ts";
import { signVote } from "../../../../node/control/recovery/votes.ts";
import { certify, custodyCrypto } from "../../../../node/transport/certificates.ts";
import { hostSigner } from "../../../../node/transport/host-signer.ts";
import { loadOrCreateIdentity } from "../../../../node/transport/identity.ts";
import type { Claim } from "../../../../protocol/failover/claim.ts";
import { LevelMetadata, type Metadata } from "../../../../storage/metadata/metadata.ts";

let folder: string;
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-guard-"));
});
afterEach(() => rmSync(folder, { recursive: true }));

it("after a repair a voter is blank, and has neither an invitation nor an election", async () => {
  const { hostId: self } = await loadOrCreateIdentity(keyFile(folder));
  const guard = { born: 1, number: 1, voters: ["alpha", self, "gamma"], patience: 1 };
  const claim: Claim = {
    guard,
    term: 2,
    generation: 3,
    serial: 1,
    owner: self,
    copies: [],
    since: 3,
    wish: "on",
  };
  const open = (): Promise<LevelMetadata> => LevelMetadata.open({ folder: hostPaths(folder).metadata });
  const before = await open();
  const election = { term: 2, generation: 3, from: "alpha", votes: [] };
  await before.guards.put({ domain: "web", claim, promised: 2, isBlank: false, election });
  await before.guards.invite({ domain: "web", guard: { born: 1, number: 1 }, by: "alpha" });
  await before.close();
  await repairHost(folder);
  const after = await open();
  const found = [await after.guards.list(), await after.guards.invitations()];
  await after.close();
  expect(found).toEqual([[{ domain: "web", claim, promised: 2, isBlank: true }], []]);
});

describe("a voter's records", () => {
  const guard = { born: 1, number: 1, voters: ["alpha", "beta", "gamma"], patience: 1 };
  const owned = { generation: 1, serial: 1, owner: "alpha", copies: [], since: 1 };
  const claim: Claim = { ...owned, guard, term: 1, wish: "on" };
  const at = (...names: string[]): string => join(folder, ...names);
  const copy = (from: string, to: string): void =>
    cpSync(from, to, { recursive: true, preserveTimestamps: true });
  const seals = (): string[] => readdirSync(at("host")).filter((name) => name.includes("seal"));

  async function opened<T>(work: (guards: Metadata["guards"]) => Promise<T>): Promise<T> {
    const metadata = await LevelMetadata.open({ folder: at("host", "metadata") });
    return work(metadata.guards).finally(() => metadata.close());
  }
  const vote = (domain: string, promised: number) => (guards: Metadata["guards"]) =>
    guards.put({ domain, claim, promised, isBlank: false });
  const areRestored = (): Promise<boolean> => opened((guards) => guards.areRestored());
  const replace = (...names: string[]): void => {
    rmSync(at("host", ...names), { recursive: true });
    copy(at("backup", ...names), at("host", ...names));
  };

  it.each([
    ["the whole folder", () => replace()],
    ["the journal alone", () => replace("metadata")],
    ["old files over the new ones", () => copy(at("backup"), at("host"))],
  ])("count as restored until they are doubted: %s", async (_, restore) => {
    await opened(vote("web", 1));
    copy(at("host"), at("backup"));
    await opened(vote("web", 2));
    await opened(vote("db", 1));
    restore();
    expect([await areRestored(), await areRestored()]).toEqual([true, true]);
    await opened((guards) => guards.doubt((record) => record));
    expect(await areRestored()).toBe(false);
  });

  it("do not count as restored after a crash in a write, or a change of permissions", async () => {
    expect([await areRestored(), seals()]).toEqual([false, []]);
    await opened((guards) => guards.invite({ domain: "web", guard: { born: 1, number: 1 }, by: "alpha" }));
    const [before] = seals();
    await opened((guards) =>
      Promise.all([vote("web", 1), vote("db", 1), vote("web", 2)].map((put) => put(guards))),
    );
    expect(seals()).toHaveLength(1);
    chmodSync(at("host", seals()[0]!), 0o400);
    // A crash leaves the last write's old file, or the next write's new one.
    for (const name of [before!, "metadata.seal-next"]) writeFileSync(at("host", name), "");
    expect(await areRestored()).toBe(false);
  });
});

it("a chain of custody names who voted, and a vote for another host makes it unsound", async () => {
  const [beta, gamma] = await Promise.all(
    ["beta", "gamma"].map((name) => loadOrCreateIdentity(join(folder, name))),
  );
  const self = beta!.hostId;
  const facts = { domain: "web", term: 2, generation: 3, from: "alpha" };
  const reportWith = (to: string) => {
    const votes = [
      { host: self, signature: signVote({ ...facts, to: self }, hostSigner(beta!.privateKey)) },
      { host: gamma!.hostId, signature: signVote({ ...facts, to }, hostSigner(gamma!.privateKey)) },
    ];
    const word = JSON.stringify({ election: { ...facts, votes } });
    const adopted = {
      ...facts,
      kind: "adopted",
      to: self,
      timeMs: 1,
      word,
      before: undefined,
      written: undefined,
    } as const;
    const chain = [certify(adopted, { self, sign: hostSigner(beta!.privateKey) })];
    return reportOf(chain, { nameOf: (host) => (host === self ? "beta" : "gamma"), crypto: custodyCrypto });
  };
  expect(reportWith(self)).toMatchObject({ certificates: [{ votedBy: ["beta", "gamma"] }], problems: [] });
  expect(reportWith("delta")).toMatchObject({
    certificates: [{ votedBy: ["beta"] }],
    problems: ["generation 3: the failover vote of gamma has an invalid signature"],
  });
});

it("the copy with the shortest interval takes over first; an archive comes after its equals, and a late copy last", () => {
  const copy = (host: string, everyMs: number, ageMs: number) => ({
    domain: "web",
    host,
    everyMs,
    point: { generation: 1, number: 1, atMs: 1e9 - ageMs },
  });
  const copies = [
    copy("late", 10_000, 60_000),
    copy("archive", 10_000, 0),
    copy("hourly", 3_600_000, 600_000),
    copy("fresh", 60_000, 30_000),
  ];
  expect(bestFirst([...copies, { domain: "web", host: "ended" }], ["archive"])).toEqual([
    "fresh",
    "archive",
    "hourly",
    "late",
  ]);
});

it("a lost voter is replaced only if another host can vote", () => {
  const guard = { voters: ["alpha", "beta", "gamma"] };
  const isLost = (host: string): boolean => host === "gamma";
  expect(withoutLost(guard, { isLost, spare: ["alpha", "gamma", "delta", "epsilon"] })).toEqual([
    "alpha",
    "beta",
    "delta",
  ]);
  expect(withoutLost(guard, { isLost, spare: ["alpha", "gamma"] })).toBeUndefined();
  expect(withoutLost(guard, { isLost: () => false, spare: ["delta"] })).toBeUndefined();
});

it("ticks slow down with the least patience of the host's guards, up to four times", () => {
  expect([[], [1, 10], [3, 10], [10]].map(tickMsOf)).toEqual([500, 500, 1_500, 2_000]);
});
