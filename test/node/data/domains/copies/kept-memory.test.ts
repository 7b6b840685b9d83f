/** Tests the files in which a host keeps the memory of domains that have left it. */

import { randomBytes } from "node:crypto";
import {
  closeSync,
  existsSync,
  fstatSync,
  mkdtempSync,
  openSync,
  readFileSync,
  rmSync,
  statSync,
  utimesSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { hostPaths } from "../../../../../node/config/host-paths.ts";
import { KeptMemory } from "../../../../../node/data/domains/copies/kept-memory.ts";
import { NO_LOG } from "../../../../../node/system/log.ts";

const MIB = 1 << 20;
const SOURCE = { owner: "B", generation: 3 };
let folder: string;
let doubt: string | undefined;
const removed = new Set<string>();
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-kept-memory-"));
  doubt = undefined;
});
afterEach(() => rmSync(folder, { recursive: true }));

function keptWith({ bytesMax = 3 * MIB, spareBytes = 100 * MIB } = {}): KeptMemory {
  return new KeptMemory({
    paths: hostPaths(folder),
    log: NO_LOG,
    bytesMax,
    control: { doubtOfArrival: async () => doubt, isInMaintenance: async () => false },
    spareBytes: async () => spareBytes,
    isRemoved: async (domain) => removed.has(domain),
  });
}

/** Keeps 1 MiB of memory for the domain, as if the domain had left `ageSeconds` ago. */
async function keep(kept: KeptMemory, domain: string, ageSeconds = 0): Promise<string> {
  const file = await kept.begin(domain, MIB);
  file?.write(0, Buffer.alloc(MIB, 1));
  await file?.close();
  const path = hostPaths(folder).keptMemory(domain);
  if (file !== undefined) utimesSync(path, Date.now() / 1000, Date.now() / 1000 - ageSeconds);
  return path;
}

test("the file has the latest contents of each page, and only the daemon's user can read it", async () => {
  const file = await keptWith().begin("web", 2 * MIB);
  file?.write(4096, Buffer.alloc(8192, 1));
  file?.write(8192, Buffer.alloc(4096, 2));
  file?.write(2 ** 40, Buffer.alloc(4096, 3));
  await file?.close();
  const path = await keptWith().fileFor(SOURCE, "web");
  const wanted = Buffer.concat([Buffer.alloc(4096), Buffer.alloc(4096, 1), Buffer.alloc(4096, 2)]);
  expect(readFileSync(path!).equals(wanted)).toBe(true);
  expect(statSync(path!).mode & 0o777).toBe(0o600);
});

test("the file gets each part at its address, also when more has passed than may wait", async () => {
  const file = await keptWith({ bytesMax: Infinity }).begin("web", 64 * MIB);
  const [path, memory] = [hostPaths(folder).keptMemory("web"), randomBytes(35 * MIB)];
  for (let at = 0; at < memory.length; at += 7 * MIB) {
    for (let from = at; from < at + 7 * MIB; from += 7168)
      file?.write(from, memory.subarray(from, from + 7168));
    await expect.poll(() => statSync(path).size).toBe(at + 7 * MIB);
  }
  await file?.close();
  expect(readFileSync(path).equals(memory)).toBe(true);
});

test("when the files take too much space, the oldest one is deleted", async () => {
  const kept = keptWith();
  const oldest = await keep(kept, "oldest", 300);
  const older = await keep(kept, "older", 200);
  const old = await keep(kept, "old", 100);
  const latest = await keep(kept, "latest");
  expect([oldest, older, old, latest].map((path) => existsSync(path))).toEqual([false, true, true, true]);
  await kept.shrink(0);
  expect(existsSync(latest)).toBe(false);
});

test("no memory is kept if the setting is 0, or on a full disk", async () => {
  expect(existsSync(await keep(keptWith({ bytesMax: 0 }), "web"))).toBe(false);
  expect(existsSync(await keep(keptWith({ spareBytes: 1000 }), "web"))).toBe(false);
  const path = await keep(keptWith(), "web");
  await keptWith({ bytesMax: 0 }).giveWay();
  expect(existsSync(path)).toBe(false);
});

test("the files never take more space than they leave spare", async () => {
  const [old, path] = [await keep(keptWith(), "old", 100), await keep(keptWith(), "web")];
  const existing = (): boolean[] => [old, path].map((each) => existsSync(each));
  await keptWith({ spareBytes: 3 * MIB }).giveWay();
  expect(existing()).toEqual([true, true]);
  await keptWith({ spareBytes: MIB }).giveWay();
  expect(existing()).toEqual([false, true]);
  await keptWith({ spareBytes: 0 }).giveWay();
  expect(existing()).toEqual([false, false]);
});

test("without a limit, a VM keeps as much as half of the spare space takes", async () => {
  const file = await keptWith({ bytesMax: Infinity, spareBytes: 12 * 2 ** 30 }).begin("web", 2 ** 34);
  for (const gib of [5, 7]) file?.write(gib * 2 ** 30, Buffer.alloc(4096, 1));
  await file?.close();
  expect(statSync(hostPaths(folder).keptMemory("web")).size).toBe(5 * 2 ** 30 + 4096);
});

test("a source that has not proved that the domain is its own cannot use the memory that was kept", async () => {
  const kept = keptWith();
  const path = await keep(kept, "web");
  expect(await kept.fileFor(SOURCE, "web")).toBe(path);
  doubt = "it shows no certificate";
  expect(await kept.fileFor(SOURCE, "web")).toBeUndefined();
});

test("a file that is deleted while its domain leaves takes no space any more", async () => {
  const kept = keptWith();
  const file = await kept.begin("web", 2 * MIB);
  const seen = openSync(hostPaths(folder).keptMemory("web"), "r");
  file?.write(0, Buffer.alloc(MIB, 1));
  await expect.poll(() => fstatSync(seen).size).toBe(MIB);
  await kept.shrink(0);
  expect(fstatSync(seen).size).toBe(0);
  file?.write(MIB, Buffer.alloc(MIB, 1));
  await file?.close();
  expect(fstatSync(seen).size).toBe(0);
  closeSync(seen);
});

test("the memory of a domain is deleted when the domain was removed on another host", async () => {
  const kept = keptWith();
  const [web, mail] = [await keep(kept, "web"), await keep(kept, "mail")];
  removed.add("web");
  await kept.forgetRemoved();
  expect([web, mail].map((path) => existsSync(path))).toEqual([false, true]);
});
