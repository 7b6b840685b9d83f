/** Damages each file that two hosts keep of a VM, in turn. A reader must fail, or get the right data. */

import { hash } from "node:crypto";
import { readFileSync, truncateSync } from "node:fs";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { BackupMarks } from "../../../../node/data/backup/backup-marks.ts";
import { replicaSnapshot } from "../../../../node/data/backup/replica-snapshot.ts";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { bytesOf } from "../../../contract/block-store.contract.ts";
import { filesBelow, HARMS, harm, putBack } from "../../../harms.ts";
import { flipBit } from "../../../rot.ts";
import { forSeeds } from "../../../storage/random.ts";
import { silently } from "./silent-damage.ts";
import { ID, TwoHosts } from "./two-hosts.ts";

let hosts: TwoHosts;
const digestOf = (disks: readonly Uint8Array[]): string => hash("sha1", Buffer.concat(disks));

beforeEach(async () => {
  hosts = new TwoHosts();
  await hosts.start();
});
afterEach(() => hosts.stop());

async function read(point: string): Promise<string> {
  const { vbds, close } = await replicaSnapshot(hosts, ID, { point, onEnd: async () => undefined });
  try {
    const disks = [];
    for (const { store } of vbds) disks.push(await bytesOf(store));
    return digestOf(disks);
  } finally {
    await close();
  }
}

test("the files of a replica, of its older points, and of points that were set aside", async () => {
  const truth = new Map<string, string>();
  for (let number = 1; number <= 4; number++) {
    for (const vbd of [0, 1])
      for (let block = 0; block < 64; block += number) await hosts.write(vbd, block, number + block);
    truth.set(`3.${number}`, digestOf(hosts.alpha.disks()));
    await hosts.send({ keep: 2 });
    await hosts.points.stop();
    if (number === 2) await hosts.points.setAside(ID, new AbortController().signal);
  }
  const files = filesBelow(hosts.beta.paths.vbds);
  expect(files).toHaveLength(13);
  await forSeeds(1, async (random) => {
    for (const path of files) {
      const sound = readFileSync(path);
      for (const kind of HARMS) {
        await silently(hosts.beta, () => harm(path, kind, random));
        const codes: unknown[] = [];
        for (const [point, digest] of truth) {
          const found = await read(point).catch((error: { code?: string }) => void codes.push(error.code));
          expect(found ?? digest, `${point} after: ${kind} ${path}`).toBe(digest);
        }
        const expected = ["REPLICA_DAMAGED", "POINT_DAMAGED", "POINT_UNKNOWN"];
        for (const code of codes) expect(expected, `${kind} ${path}`).toContain(code);
        if (path.endsWith(".sums")) expect(codes).toEqual([]);
        await silently(hosts.beta, () => putBack(path, sound));
      }
    }
  });
  for (const [point, digest] of truth) expect(await read(point)).toBe(digest);
});

test.each([
  ["header", (path: string) => flipBit(path, 30)],
  ["index", (path: string) => flipBit(path, 512)],
  ["map", (path: string) => flipBit(path, 8192, 5)],
  ["end", (path: string) => truncateSync(path, 8193)],
])("no write is missed after damage to the %s of the owner's dirty log", async (_part, damage) => {
  const { domains, metadata, paths } = hosts.alpha;
  await hosts.write(0, 5, 1);
  await metadata.journal.commit({ vbds: await domains.vbds.identify((await metadata.domains.get(ID))!) });
  damage(paths.dirtyLog(ID, "root"));
  await hosts.openDisks();
  expect(domains.vbds.attachment(ID)!.written()[0]!.has(5)).toBe(true);
});

test("no flipped bit in the marks of backups hides a changed block", async () => {
  const marks = new BackupMarks(hosts.beta.parts);
  const base = { name: "3.1", atMs: 1 };
  const point = { ...base, vbds: [{ name: "root", sizeBytes: 64 * 4096 }], newest: async () => base };
  const mark = (blocks: number[]) =>
    marks.mark(ID, { ...point, overwritten: () => [BlockBitmap.of(64, blocks)] }, base);
  await mark([5]);
  const [path] = filesBelow(join(hosts.beta.paths.dataDir, "backup-marks")) as [string];
  const sound = readFileSync(path);
  expect([...(await mark([]))![0]!]).toEqual([5]);
  for (let at = 0; at < 6; at++) {
    putBack(path, sound);
    flipBit(path, sound.indexOf('"encoded":"') + 11 + at, 1);
    expect(await mark([])).toBeUndefined();
  }
});
