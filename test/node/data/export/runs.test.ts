/** Tests exports and imports between two hosts in one process, with writes and interruptions at exact steps. */

import { readFileSync, rmSync, truncateSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { laterStates } from "../../../../node/api/replication/later-states.ts";
import { FileReader } from "../../../../node/archive/export/file-reader.ts";
import { FileWriter } from "../../../../node/archive/export/file-writer.ts";
import { type ExportDeps, ExportRun } from "../../../../node/data/export/export-run.ts";
import { importFile } from "../../../../node/data/export/import-run.ts";
import { KeptPoints } from "../../../../node/data/replicas/kept-points.ts";
import { stoppedDisks } from "../../../../node/data/snapshot/disks.ts";
import { type ImportSource, offerFile } from "../../../../node/formats/export/file-link.ts";
import { CheckedHosts } from "../check/checked-hosts.ts";
import { ID, TwoHosts } from "../replication/two-hosts.ts";

let hosts: TwoHosts;
let path: string;

beforeEach(async () => {
  hosts = new TwoHosts();
  await hosts.start();
  path = join(hosts.folder, "web.sojourn");
  for (const block of [0, 1, 40]) for (const vbd of [0, 1]) await hosts.write(vbd, block, 10 + block);
});
afterEach(() => hosts.stop());

type Steps = {
  beforePiece?(): Promise<void>;
  beforeCut?(): Promise<void>;
  afterCut?(): Promise<void>;
  onProgress?(fileBytes: number, leftBytes?: number): void;
};

/** Returns how many blocks of data were added to the file. */
async function exportDomain(
  { beforePiece, beforeCut, afterCut, onProgress = () => {} }: Steps = {},
  isRunning = true,
): Promise<number> {
  const { alpha, copies } = hosts;
  const domain = (await alpha.metadata.domains.get(ID))!;
  const contents = {
    source: "alpha",
    sourceName: "alpha",
    cluster: "c1",
    generation: domain.generation,
    domain: alpha.domains.describe(domain),
  };
  const writer = await FileWriter.open(path, { isEncrypted: false, passphrase: async () => "", onProgress });
  let blocks = 0;
  let nowMs = 0;
  const append = writer.append.bind(writer);
  writer.append = async (piece, left) => {
    blocks += piece.data.length / 4096;
    return append(piece, left);
  };
  const parts: ExportDeps = {
    ...alpha.parts,
    // Each step seems to take a minute.
    clock: { nowMs: () => (nowMs += 60_000), wallMs: Date.now },
    faults: { point: () => beforePiece?.() },
    freezer: {
      async around(_domain, cut) {
        await beforeCut?.();
        const result = await cut();
        await afterCut?.();
        return { result, notFrozen: undefined };
      },
    },
  };
  try {
    await writer.begin(contents);
    const run = new ExportRun(parts, { domain, file: writer, signal: new AbortController().signal });
    const disks = isRunning ? copies.disks : await stoppedDisks(alpha.domains, domain);
    const snapshot = await run.write(disks, { quiesce: true }).finally(() => disks.close());
    await writer.finish(contents, { number: 1, ...snapshot });
    return blocks;
  } finally {
    await writer.close();
  }
}

async function importIt({
  isSalvage = false,
  hasLayers = true,
  beforeNext = async (): Promise<void> => {},
} = {}) {
  const reader = await FileReader.open(path, { isSalvage, passphrase: async () => "" });
  const file: ImportSource = {
    describe: () => reader.describe(),
    next: () => beforeNext().then(() => reader.next()),
    data: (index) => reader.data(index),
  };
  return importFile(hosts.points, {
    ...(await reader.describe()),
    file,
    takeLayers: async () => hasLayers,
  }).finally(() => reader.close());
}

/** Imports as the command does, with the checks that come first. */
async function importAsCommand() {
  const { seeding } = hosts.beta.parts;
  const reader = await FileReader.open(path, { isSalvage: false, passphrase: async () => "" });
  const socket = await seeding.listen();
  const disconnect = offerFile(socket, reader);
  try {
    return await seeding.import(socket, { file: path, cluster: "c1" });
  } finally {
    disconnect();
    await reader.close();
  }
}

/** Lets an import fail when it has handed on the file's only record of blocks. */
function failingAtTheEnd(meanwhile = async (): Promise<void> => {}) {
  let calls = 0;
  const beforeNext = async (): Promise<void> => {
    if (++calls < 2) return;
    await meanwhile();
    throw new Error("pulled");
  };
  return { beforeNext };
}

function expectCopy(disks = hosts.alpha.disks()): void {
  expect(hosts.beta.disks().map((disk, vbd) => disk.equals(disks[vbd]!))).toEqual([true, true]);
}

test("the file is one instant of a guest that writes on, and the next point sends only later writes", async () => {
  await hosts.send();
  await hosts.points.stop();
  rmSync(hosts.beta.paths.domainFolder(ID), { recursive: true });
  let atCut: Buffer[] = [];
  let pieces = 0;
  await exportDomain({
    // The first vbd is in the file by now.
    beforePiece: async () => {
      if (++pieces !== 2) return;
      await hosts.write(0, 0, 50);
      await hosts.write(0, 40, 0);
    },
    beforeCut: () => hosts.write(1, 7, 51).then(() => void (atCut = hosts.alpha.disks())),
    afterCut: () => hosts.write(0, 0, 52).then(() => hosts.write(1, 7, 53)),
  });
  expect(await importIt()).toMatchObject({ isWhole: true });
  expectCopy(atCut);
  expect(await hosts.send()).toBe(2);
  expectCopy();
});

test("an export takes no writes away from the points of the domain", async () => {
  await hosts.send();
  await hosts.write(0, 5, 60);
  await exportDomain({ beforeCut: () => hosts.write(1, 5, 61) });
  expect(await hosts.send()).toBe(2);
  expectCopy();
});

test("an export shows progress while it reads only zeroes, so that its link is not silent", async () => {
  let shown: (number | undefined)[] = [];
  await exportDomain({
    beforeCut: () => hosts.write(0, 9, 0).then(() => void (shown = [])),
    onProgress: (_fileBytes, leftBytes) => void shown.push(leftBytes),
  });
  expect(shown).toEqual([0]);
});

test("a continued export adds only what has changed since, also blocks that have become zero", async () => {
  expect(await exportDomain()).toBe(6);
  truncateSync(path, readFileSync(path).length - 1);
  await hosts.write(0, 1, 70);
  await hosts.write(1, 40, 0);
  await hosts.write(1, 41, 71);
  expect(await exportDomain()).toBe(2);
  await importIt();
  expectCopy();
});

test("an older copy gets only what it lacks, loses what the file does not have, and stays whole until then", async () => {
  await hosts.send();
  const old = hosts.alpha.disks();
  await hosts.write(0, 1, 80);
  await hosts.write(1, 40, 0);
  await exportDomain();
  const written = async (): Promise<void> =>
    expect.poll(() => hosts.beta.disks()[0]![4096], { timeout: 60_000 }).toBe(80);
  await expect(importIt(failingAtTheEnd(written))).rejects.toThrow("pulled");
  await new KeptPoints(hosts.beta.parts).goBackToWhole(ID);
  expectCopy(old);
  expect(await importIt()).toEqual({ isWhole: true, writtenBytes: 3 * 4096 });
  expectCopy();
});

test("an interrupted import continues, and the domain's host does not trust a copy that it has touched", async () => {
  await exportDomain();
  await hosts.write(0, 1, 90);
  await hosts.send();
  const meanwhile = async (): Promise<void> => {
    await expect(hosts.send()).rejects.toThrow(/being imported/);
    await expect.poll(() => hosts.beta.disks()[0]![4096], { timeout: 60_000 }).toBe(11);
  };
  await expect(importIt(failingAtTheEnd(meanwhile))).rejects.toThrow("pulled");
  expect(await importIt()).toEqual({ isWhole: true, writtenBytes: 0 });
  await hosts.send();
  await expect(importIt(failingAtTheEnd(meanwhile))).rejects.toThrow("pulled");
  expect(await hosts.send()).toBe(1);
  expectCopy();
});

test("a salvaged file makes no whole copy, and a point sends only the damaged piece", async () => {
  await exportDomain();
  const bytes = readFileSync(path);
  bytes[bytes.lastIndexOf("SJRC") - 20]! ^= 1;
  writeFileSync(path, bytes);
  expect(await importIt({ isSalvage: true })).toEqual({ isWhole: false, writtenBytes: 3 * 4096 });
  expect(await new KeptPoints(hosts.beta.parts).goBackToWhole(ID)).toBeUndefined();
  expect(await hosts.send()).toBe(3);
  expectCopy();
});

test("a second import of a file mends the blocks that are marked as damaged", async () => {
  const { domains, metadata } = hosts.beta;
  await exportDomain();
  await importAsCommand();
  const vbd = (await metadata.vbds.get(ID, "root"))!;
  const sums = await domains.vbds.sums.edit(ID);
  sums.of(vbd).damaged.add(1);
  await sums.store().finally(() => sums.close());
  await CheckedHosts.prototype.rot(hosts.beta, 1);
  expect((await importAsCommand()).writtenBytes).toBeGreaterThan(0);
  expectCopy();
  expect(await domains.vbds.sums.damagedBytes(ID)).toBe(0);
});

test("the import of an intact file fails if a layer has come out wrong", async () => {
  await exportDomain();
  await expect(importIt({ hasLayers: false })).rejects.toThrow("run the import again");
  expect(await importIt()).toMatchObject({ isWhole: true });
});

test.each([true, "unknown"] as const)(
  "an import keeps a point if a failover has lost its writes: %s",
  async (isLost) => {
    const { alpha, beta } = hosts;
    await hosts.send();
    await hosts.write(0, 1, 80);
    await alpha.metadata.journal.commit({ domain: { ...(await alpha.domains.mine(ID)), generation: 4 } });
    await exportDomain();
    beta.parts.control.isPointLost = async () => isLost;
    await importIt();
    expect((await beta.metadata.keptPoints.get(ID))?.older).toMatchObject([{ isLaterState: true }]);
    expect(await laterStates({ ...beta.parts, dataDir: beta.paths.dataDir })).toMatchObject([
      { isCertain: isLost === true },
    ]);
  },
);

test("the export of a domain that is off fails if another program writes to a disk", async () => {
  await hosts.alpha.domains.vbds.close(ID);
  const beforePiece = async (): Promise<void> =>
    writeFileSync(hosts.alpha.paths.vbdFile(ID, "root"), "x", { flag: "r+" });
  await expect(exportDomain({ beforePiece }, false)).rejects.toThrow(/root.raw was written to meanwhile/);
  await exportDomain({}, false);
  await importIt();
  expectCopy();
});
