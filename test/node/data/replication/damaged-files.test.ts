/** Damages each file that two hosts keep of a VM, in turn. A reader must fail, or get the right data. */

import { hash } from "node:crypto";
import { readFileSync } from "node:fs";
import { afterEach, beforeEach, expect, test } from "vitest";
import { replicaSnapshot } from "../../../../node/data/backup/replica-snapshot.ts";
import { bytesOf } from "../../../contract/block-store.contract.ts";
import { filesBelow, HARMS, harm, putBack } from "../../../harms.ts";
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

test("the owner's log of written blocks", async () => {
  const { domains, metadata, paths } = hosts.alpha;
  await hosts.send();
  await forSeeds(2, async (random) => {
    for (const kind of HARMS) {
      await hosts.write(0, random.below(64), random.below(256));
      await metadata.journal.commit({ vbds: await domains.vbds.identify((await metadata.domains.get(ID))!) });
      harm(paths.dirtyLog(ID, "root"), kind, random);
      await hosts.openDisks();
      await hosts.send();
      expect(digestOf(hosts.beta.disks()), kind).toBe(digestOf(hosts.alpha.disks()));
    }
  });
});
