/**
 * Tests a host after `sojourn repair`. Its repaired records may be outdated, so it must own no domain until the
 * operator says so.
 */

import { mkdtemp, readFile, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, onTestFinished, test } from "vitest";
import { keyFile } from "../../../../node/config/data-folder.ts";
import { hostPaths } from "../../../../node/config/host-paths.ts";
import { repairHost } from "../../../../node/control/recovery/repair.ts";
import { elsewhereFolder } from "../../../../node/hypervisors/libvirt/elsewhere.ts";
import { loadOrCreateIdentity } from "../../../../node/transport/identity.ts";
import { decide, NOBODY, type Testimony } from "../../../../protocol/recovery.ts";
import { LevelMetadata } from "../../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { Cluster } from "../../../../testnet/harness/cluster.ts";
import { runSojourn } from "../../cli/run-sojourn.ts";

let dataDir: string;
let self: string;

beforeEach(async () => {
  dataDir = await mkdtemp(join(tmpdir(), "sj-repair-"));
  ({ hostId: self } = await loadOrCreateIdentity(keyFile(dataDir)));
});
afterEach(() => rm(dataDir, { recursive: true, force: true }));

function record(id: string, changes: Partial<DomainRecord>): DomainRecord {
  return {
    id,
    name: `name of ${id}`,
    hypervisor: "wasm",
    memoryBytes: 1,
    config: "{}",
    vbds: [{ name: "root", sizeBytes: 4096 }],
    generation: 3,
    owner: self,
    state: "running",
    createdAt: 0,
    ...changes,
  };
}

async function metadata<T>(work: (opened: LevelMetadata) => Promise<T>): Promise<T> {
  const opened = await LevelMetadata.open({ folder: hostPaths(dataDir).metadata });
  try {
    return await work(opened);
  } finally {
    await opened.close();
  }
}

test("after `repair` this host's domains have no owner, others keep theirs, and no migration goes on", async () => {
  await metadata(async ({ journal }) => {
    const attempt = { phase: "begun", migration: "m1", destination: "B", generation: 3 } as const;
    await journal.commit({
      domain: record("mine", {}),
      journal: { role: "source", domain: "mine", record: attempt },
    });
    await journal.commit({ domain: record("theirs", { owner: "B", state: "away" }) });
  });
  const { domains, unreadable, copy } = await repairHost(dataDir);
  expect({ domains, unreadable }).toEqual({ domains: ["name of mine"], unreadable: [] });
  expect(copy).toContain("before-repair");
  await metadata(async (opened) => {
    expect(await opened.domains.get("mine")).toMatchObject({
      owner: NOBODY,
      generation: 4,
      guestGeneration: 3,
    });
    expect(await opened.domains.get("theirs")).toMatchObject({ owner: "B", generation: 3 });
    expect(await opened.journal.list()).toEqual([]);
    expect(await opened.replicas.get("mine", self)).toMatchObject({ generation: 3, state: "whole" });
  });
});

test("after `repair` libvirt refuses this host's domains, before any daemon has run", async () => {
  const uuid = "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c001";
  await metadata(async ({ journal }) => {
    await journal.commit({ domain: record("other", {}) });
    await journal.commit({
      domain: record("web", { hypervisor: "libvirt", config: JSON.stringify({ uuid }) }),
      vbds: [{ domain: "web", name: "root", sizeBytes: 4096, path: "/srv/web.img", exportToken: "t" }],
    });
  });
  expect(await runSojourn(["repair", "--data-dir", dataDir])).toMatchObject({ code: 0 });
  expect(await readFile(join(elsewhereFolder(dataDir), uuid), "utf8")).toBe("away\n/srv/web.img\n");
});

test("`repair` refuses a folder without a host, and one whose daemon runs", async () => {
  await expect(repairHost(join(dataDir, "nothing"))).rejects.toMatchObject({ code: "USAGE" });
  await metadata(async ({ journal }) => {
    await expect(repairHost(dataDir)).rejects.toMatchObject({ code: "DATA_FOLDER_LOCKED" });
    await journal.commit({ domain: record("later", {}) });
  });
  // The refused repair must not have taken the log away to which the daemon writes.
  expect(await metadata(({ domains }) => domains.get("later"))).toMatchObject({ owner: self });
});

test("no daemon starts after an interrupted `repair`, until another one has finished", async () => {
  const cluster = await Cluster.launch({ names: ["alpha"] });
  onTestFinished(() => cluster.stop());
  const alpha = cluster.host("alpha");
  const { host } = await alpha.call("info", {});
  await alpha.stop();
  const opened = await LevelMetadata.open({ folder: hostPaths(alpha.dataDir).metadata });
  await opened.journal.commit({ domain: record("mine", { owner: host, state: "stopped" }) });
  await opened.close();
  const failing = (): Promise<void> => Promise.reject(new Error("interrupted"));
  await expect(repairHost(alpha.dataDir, failing)).rejects.toThrow("interrupted");
  await expect(alpha.start()).rejects.toThrow(/`sojourn repair .*` again.*DATA_FOLDER_CORRUPT/s);
  expect(await repairHost(alpha.dataDir)).toMatchObject({ domains: ["name of mine"] });
  await alpha.start();
});

const orphan: Testimony = {
  host: "A",
  claim: { owner: NOBODY, generation: 4 },
  guest: "running",
  isStopped: false,
  outgoing: undefined,
  incoming: undefined,
  replica: 3,
};
const other: Testimony = { ...orphan, host: "B", guest: "none", replica: undefined };

test("after `repair`, `recover` waits for the operator's decision, and leaves a running guest alone", () => {
  const waits = { do: "wait", adoption: { from: "running guest", generation: 6 } };
  expect(decide({ mine: orphan, theirs: "unreachable", heard: 5 })).toMatchObject(waits);
  const ignorant = { ...other, claim: undefined };
  expect(decide({ mine: orphan, theirs: ignorant, heard: 5 })).toMatchObject(waits);
});

test("after `repair`, `recover` stops the guest here if another host's journal has the domain", () => {
  const owner = { ...other, claim: { owner: "B", generation: 4 }, guest: "running" as const };
  for (const [mine, theirs] of [
    [orphan, owner],
    [owner, orphan],
  ] as const) {
    expect(decide({ mine, theirs })).toEqual({ do: "fence", at: "A", owner: "B", generation: 4 });
  }
  const idle = { ...orphan, guest: "none" as const };
  expect(decide({ mine: idle, theirs: owner })).toMatchObject({ do: "nothing" });
});

test("a domain with blocks that have not arrived yet cannot be adopted", () => {
  const incoming = { migration: "m", peer: "B", generation: 3, phase: "owner", missingBlocks: 7 } as const;
  expect(decide({ mine: { ...orphan, incoming }, theirs: "unreachable" })).toMatchObject({
    adoption: { refused: expect.stringContaining("7 blocks") },
  });
});
