/** Tests how hosts learn each other's versions, and which replicas a failover then leaves alone. */

import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { versionGaps } from "../../../../node/api/status/version-gaps.ts";
import type { FailoverDeps } from "../../../../node/control/failover/failover-deps.ts";
import { readFacts } from "../../../../node/control/failover/journal-facts.ts";
import { StaleReplicas } from "../../../../node/control/failover/stale-replicas.ts";
import type { MemberView } from "../../../../node/control/membership/host-membership.ts";
import { HostVersions } from "../../../../node/control/peers/host-versions.ts";
import { answerOn } from "../../../../node/control/peers/request.ts";
import { answerVersion, ToldRelease } from "../../../../node/control/peers/version-request.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { HOSTS_PROTOCOL } from "../../../../protocol/limits.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";
import { MemoryHub } from "../../transport/memory-network.ts";

const OWN = { version: "0.7.0", oldest: "0.6.0" };

/** alpha runs 0.7.0. `beta` starts the other host's daemon anew: with a release, with an old version, or not at all. */
function stage() {
  const folder = mkdtempSync(join(tmpdir(), "sj-versions-"));
  onTestFinished(() => rmSync(folder, { recursive: true }));
  const hub = new MemoryHub();
  const network = hub.join("alpha");
  const metadata = new MemoryMetadata();
  const counts = { lives: 0, questions: 0 };
  const view = () => ({ host: "beta", status: "alive", life: `life ${counts.lives}` }) as MemberView;
  const beta = async (runs?: string | typeof OWN) => {
    counts.lives++;
    hub.leave("beta");
    if (runs === undefined) return;
    const other = hub.join("beta");
    if (typeof runs === "object") await answerVersion(other, runs, () => counts.questions++);
    const facts = { protocol: HOSTS_PROTOCOL, question: ToldRelease.partial() };
    await answerOn(other, facts, async () => ({ version: runs }));
    await other.start();
  };
  const alpha = ({ isStarted = true } = {}) => {
    const versions = new HostVersions(
      {
        own: { ...OWN, name: "alpha" },
        links: { connect: () => network.dial("/memory/beta/p2p/beta"), existing: () => undefined },
        membership: { view, views: () => [view()], isMember: () => true, onChange: () => () => undefined },
        nameOf: (host) => host,
        log: NO_LOG,
      },
      join(folder, "versions.json"),
    );
    if (isStarted) versions.start();
    const stale = new StaleReplicas(
      { self: "alpha", metadata, versions, log: NO_LOG },
      join(folder, "stale.json"),
    );
    return { versions, stale };
  };
  return { alpha, beta, counts, metadata, started: network.start() };
}

test.each([["0.6.0"], [OWN], [{ version: "0.8.0", oldest: "0.7.0", more: true }]])(
  "0.7.0 works with %j",
  async (runs) => {
    const { alpha, beta } = stage();
    await beta(runs);
    const { versions } = alpha();
    expect([await versions.verdictOn("beta"), await versions.survey()]).toEqual(["fits", []]);
  },
);

test.each([
  ["0.6.0", false],
  [undefined, false],
  [OWN, true],
])("all hosts run 0.7.0, if the other one tells %j: %s", async (runs, expected) => {
  const { alpha, beta } = stage();
  await beta(runs);
  expect(await alpha().versions.allRun("0.7.0")).toBe(expected);
});

test.each([
  ["0.4.0", "beta runs a Sojourn before 0.6.0", "update beta to 0.6.0, or stop its VMs and install 0.7.0"],
  [
    { version: "0.9.0", oldest: "0.8.0" },
    "alpha runs a Sojourn before 0.8.0",
    "update alpha to 0.8.0, or stop its VMs and install 0.9.0",
  ],
])("0.7.0 refuses %j, and status says: %s", async (runs, says, remedy) => {
  const { alpha, beta } = stage();
  await beta(runs);
  const { versions } = alpha();
  expect(versionGaps({ gaps: await versions.survey() })).toMatchObject([
    { code: "HOST_TOO_OLD", isUrgent: true, says: expect.stringContaining(says), remedy },
  ]);
  await expect(versions.refuse("beta")).rejects.toMatchObject({ code: "HOST_TOO_OLD", remedy });
});

test("a host is asked once for each start of its daemon, and not before this host's network runs", async () => {
  const { alpha, beta, counts } = stage();
  const { versions } = alpha({ isStarted: false });
  const early = versions.verdictOn("beta");
  await beta(OWN);
  versions.start();
  expect([await early, await versions.verdictOn("beta"), counts.questions]).toEqual(["fits", "fits", 1]);
  await beta(OWN);
  expect([await versions.verdictOn("beta"), counts.questions]).toEqual(["fits", 2]);
});

test("a silent host counts as it last answered, also after a restart of this one, until it is updated", async () => {
  const { alpha, beta } = stage();
  expect(await alpha().versions.verdictOn("beta")).toBe("unknown");
  await beta("0.4.0");
  await alpha().versions.survey();
  await beta();
  const { versions } = alpha();
  expect(await versions.verdictOn("beta")).toMatchObject({ older: "beta" });
  await beta("0.6.0");
  expect(await versions.survey()).toEqual([]);
  await beta();
  expect([await versions.verdictOn("beta"), await alpha().versions.survey()]).toEqual(["fits", []]);
});

function guardOf(owner: string, copy: string) {
  const guard = { born: 1, number: 1, voters: ["alpha", "beta", "gamma"], patience: 1 };
  const claim = {
    guard,
    term: 1,
    generation: 1,
    serial: 1,
    owner,
    copies: [copy],
    since: 1,
    wish: "on",
  } as const;
  return { domain: "web", claim, promised: 1, isBlank: false };
}

const pointOf = (number: number) => ({ generation: 1, number, atMs: 1000 * number });
const SYNC = { sync: true };

test("no failover uses the replica of an older host's VM, until a point has come after its update", async () => {
  const { alpha, beta, metadata } = stage();
  const receive = (number: number) => {
    const whole = { generation: 0, point: pointOf(number) };
    return metadata.journal.commit({
      point: { domain: "web", labelledAt: 1, source: "beta", state: "s", whole },
    });
  };
  const whyStale = async () => {
    const { versions, stale } = alpha();
    await versions.survey();
    return stale.whyStale({ domain: "web", host: "alpha", owner: "beta" });
  };
  await metadata.guards.put(guardOf("beta", "alpha"));
  await receive(1);
  await beta("0.4.0");
  expect(await whyStale()).toContain("beta runs a Sojourn before 0.6.0");
  await beta();
  expect(await whyStale()).toContain("beta runs a Sojourn before 0.6.0");
  await beta("0.6.0");
  expect(await whyStale()).toContain("has got no recovery point since");
  await receive(2);
  expect(await whyStale()).toBeUndefined();
});

test("no failover uses a replica whose VM has visited an older host since its point", async () => {
  const { alpha, beta, metadata } = stage();
  const { versions, stale } = alpha();
  await beta("0.4.0");
  await versions.survey();
  const whole = { generation: 0, point: pointOf(1) };
  await metadata.journal.commit({
    point: { domain: "web", labelledAt: 1, source: "gamma", state: "s", whole },
  });
  const moveTo = async (owner: string) => {
    await metadata.guards.put(guardOf(owner, "alpha"));
    await stale.noteOwner(owner);
  };
  const whyStale = () => stale.whyStale({ domain: "web", host: "alpha", owner: "gamma" });
  await moveTo("gamma");
  expect(await whyStale()).toBeUndefined();
  await moveTo("beta");
  await moveTo("gamma");
  expect(await whyStale()).toContain("has got no recovery point since");
});

test("an owner names no older host as a successor, until that has got a point after its update", async () => {
  const { alpha, beta, metadata } = stage();
  const { versions, stale } = alpha();
  const send = (host: string, number: number) =>
    metadata.replications.put({ domain: "web", host, everyMs: 1000, point: pointOf(number) }, SYNC);
  const successors = async () => {
    await versions.survey();
    const deps = { self: "alpha", metadata, stale, labels: { drawbackOf: () => 0 } };
    return (await readFacts(deps as unknown as FailoverDeps, "web")).copies;
  };
  const vm = { id: "web", name: "web", hypervisor: "wasm", memoryBytes: 1 << 20, config: "{}", vbds: [] };
  await metadata.journal.commit({
    domain: { ...vm, generation: 1, owner: "alpha", state: "running", createdAt: 1 },
  });
  await metadata.guards.put(guardOf("alpha", "beta"));
  for (const host of ["beta", "gamma"]) await send(host, 1);
  await beta("0.4.0");
  expect(await successors()).toEqual(["gamma"]);
  await beta("0.6.0");
  expect(await successors()).toEqual(["gamma"]);
  await send("beta", 2);
  expect(await successors()).toEqual(["beta", "gamma"]);
});
