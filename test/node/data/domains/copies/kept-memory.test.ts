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
import { decrypt } from "../../../../../node/data/domains/copies/memory-cipher.ts";
import { NO_LOG } from "../../../../../node/system/log.ts";
import { MEMORY_KEYS_MAX } from "../../../../../protocol/limits.ts";
import type { MemoryKey } from "../../../../../protocol/messages.ts";

const MIB = 1 << 20;
const SOURCE = { owner: "B", generation: 3 };
const OWN = { host: "A", key: randomBytes(32) };
let folder: string;
let unprovedReason: string | undefined;
const removed = new Set<string>();
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-kept-memory-"));
  unprovedReason = undefined;
});
afterEach(() => rmSync(folder, { recursive: true }));

function keptWith({ bytesMax = 3 * MIB, spareBytes = 100 * MIB } = {}): KeptMemory {
  return new KeptMemory({
    self: "A",
    paths: hostPaths(folder),
    log: NO_LOG,
    bytesMax,
    control: { doubtOfArrival: async () => unprovedReason, isInMaintenance: async () => false },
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

function decrypted(path: string, key: Uint8Array): Buffer {
  const bytes = readFileSync(path);
  decrypt(key, 0, bytes);
  return bytes;
}

test("the file is encrypted, no address twice, and only the daemon's user can read it", async () => {
  const file = (await keptWith().begin("web", 2 * MIB))!;
  const [path, key] = [hostPaths(folder).keptMemory("web"), Buffer.from(file.key!)];
  file.write(4096, Buffer.alloc(8192, 1));
  file.write(8192, Buffer.alloc(4096, 2));
  file.write(12_800, Buffer.alloc(3584, 1));
  file.write(2 ** 40, Buffer.alloc(4096, 3));
  await file.close();
  const wanted = Buffer.alloc(16_384).fill(1, 4096, 12_288).fill(1, 12_800);
  expect(decrypted(path, key).equals(wanted)).toBe(true);
  // Equal contents must not look alike.
  const parts = readFileSync(path).subarray(4096, 12_288).toString("hex").match(/.{32}/g)!;
  expect(new Set(parts).size).toBe(parts.length);
  expect(statSync(path).mode & 0o777).toBe(0o600);
});

test("each file has a key of its own, which this host erases when the file is written", async () => {
  const kept = keptWith();
  const keys = new Set<string>();
  for (let round = 0; round < 2; round++) {
    const file = await kept.begin("web", MIB);
    const [{ host, key }] = kept.keysFor("web", file) as [MemoryKey];
    keys.add(Buffer.from(key).toString("hex"));
    await file?.close();
    expect([host, key, kept.keysFor("web", file)]).toEqual(["A", Buffer.alloc(32), []]);
  }
  expect(keys.size).toBe(2);
});

test("a host has other hosts' keys only while the VM runs there, and passes on the newest", async () => {
  const kept = keptWith();
  const others = Array.from({ length: MEMORY_KEYS_MAX }, (_, index) => ({ host: `H${index}`, key: OWN.key }));
  const arrival = kept.arrivalOf("web", SOURCE);
  arrival.takeKeys([OWN, ...others]);
  expect(kept.keysFor("web")).toEqual([]);
  await arrival.arrived();
  expect(kept.keysFor("web")).toEqual(others);
  const file = await kept.begin("web", MIB);
  expect(kept.keysFor("web", file)).toEqual([...others.slice(1), { host: "A", key: file!.key }]);
  await file?.close();
  removed.add("web");
  await kept.forgetRemoved();
  removed.clear();
  expect(kept.keysFor("web")).toEqual([]);
});

test("the file gets each part at its address, also when more has passed than may wait", async () => {
  const file = await keptWith({ bytesMax: Infinity }).begin("web", 64 * MIB);
  const [path, memory] = [hostPaths(folder).keptMemory("web"), randomBytes(35 * MIB)];
  const key = Buffer.from(file!.key!);
  for (let at = 0; at < memory.length; at += 7 * MIB) {
    for (let from = at; from < at + 7 * MIB; from += 7168)
      file?.write(from, memory.subarray(from, from + 7168));
    await expect.poll(() => statSync(path).size).toBe(at + 7 * MIB);
  }
  await file?.close();
  expect(decrypted(path, key).equals(memory)).toBe(true);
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
  const arrival = kept.arrivalOf("web", SOURCE);
  expect(await arrival.file()).toBeUndefined();
  arrival.takeKeys([OWN]);
  expect(await arrival.file()).toEqual({ path, key: OWN.key });
  unprovedReason = "it shows no certificate";
  expect(await arrival.file()).toBeUndefined();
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
