/** Tests that a replica's sums follow its points, show damage to every reader, and raise no false alarm. */

import { afterEach, beforeEach, expect, test } from "vitest";
import { replicaSnapshot } from "../../../../node/data/backup/replica-snapshot.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { scan } from "../../../../storage/sums/scan.ts";
import { bytesOf } from "../../../contract/block-store.contract.ts";
import { flipAt, silently } from "./silent-damage.ts";
import { ID, TwoHosts } from "./two-hosts.ts";

const SOUND = { damaged: [], unknown: 0 };
const DAMAGED = { code: "REPLICA_DAMAGED", detail: { vbd: "root", offset: 5 * BLOCK_SIZE_BYTES } };
let hosts: TwoHosts;

beforeEach(async () => {
  hosts = new TwoHosts();
  await hosts.start();
});
afterEach(() => hosts.stop());

async function send(block: number, byte: number, keep = 4): Promise<void> {
  await hosts.write(0, block, byte);
  await hosts.send({ keep });
  await hosts.points.stop();
}

const rootFile = (): string => hosts.beta.paths.vbdFile(ID, "root");
const rot = (): Promise<void> => silently(hosts.beta, () => flipAt(rootFile(), 5 * BLOCK_SIZE_BYTES + 7));

async function read(point?: string): Promise<Uint8Array> {
  const snapshot = await replicaSnapshot(hosts, ID, { point, onEnd: async () => undefined });
  return bytesOf(snapshot.vbds[0]!.store).finally(snapshot.close);
}

async function scanned(): Promise<{ damaged: number[]; unknown: number }> {
  const sums = await hosts.beta.domains.vbds.sums.read(ID, "root");
  const { damaged, unknownBlocks } = await scan(rootFile(), sums).finally(() => sums.close());
  return { damaged: [...damaged], unknown: unknownBlocks };
}

test("a damaged block fails its reader, also one that ignores the failed read, and is reported", async () => {
  await send(5, 1);
  expect(await scanned()).toEqual(SOUND);
  await rot();
  await send(6, 2);
  const reported: string[] = [];
  hosts.beta.domains.vbds.sums.onDamage = (domain) => void reported.push(domain);
  const snapshot = await replicaSnapshot(hosts, ID, { onEnd: async () => undefined });
  await expect(
    snapshot.vbds[0]!.store.read(5 * BLOCK_SIZE_BYTES + 512, new Uint8Array(512)),
  ).rejects.toMatchObject(DAMAGED);
  await expect(snapshot.refuseChanged!()).rejects.toMatchObject(DAMAGED);
  await snapshot.close();
  expect(reported).toEqual([ID]);
});

test("damage that a newer point has overwritten stays with the older points, and returns with them", async () => {
  await send(5, 1);
  await send(6, 2);
  await rot();
  await send(5, 3);
  expect(await scanned()).toEqual(SOUND);
  await read("3.3");
  await expect(read("3.2")).rejects.toMatchObject(DAMAGED);
  // The pinned point absorbs the logs of the points that are dropped.
  const pin = await hosts.points.pin(ID, { point: "3.1", onEnd: async () => undefined });
  await send(7, 4, 1);
  await expect(read("3.1")).rejects.toMatchObject(DAMAGED);
  await pin.release();
  await hosts.points.fromWhole(ID, () => hosts.points.goBackTo(ID, "3.1"));
  expect(await scanned()).toEqual({ damaged: [5], unknown: 0 });
});

test("after a kill within a point, its blocks are unknown, and get their sums back with the rollback", async () => {
  await send(5, 1);
  await hosts.write(0, 5, 2);
  hosts.beta.steps.on = (step) => {
    if (step !== "destination-point-before-whole") return undefined;
    hosts.cutLink();
    return "kill";
  };
  await expect(hosts.send()).rejects.toThrow();
  await hosts.startBeta();
  expect(await scanned()).toEqual({ damaged: [], unknown: 1 });
  await hosts.points.fromWhole(ID, async () => undefined);
  expect(await scanned()).toEqual(SOUND);
});

test("another program's write is no damage, and the comparison gives the replica new sums", async () => {
  await send(5, 1);
  flipAt(rootFile(), 9 * BLOCK_SIZE_BYTES);
  await hosts.copies.disks.store(0).write(9 * BLOCK_SIZE_BYTES, Uint8Array.of(1));
  await send(6, 2);
  expect(await scanned()).toEqual(SOUND);
});

test("a new identity without a new seal, as an earlier release stores it, makes all sums unknown", async () => {
  await send(5, 1);
  const { metadata, domains } = hosts.beta;
  flipAt(rootFile(), 5 * BLOCK_SIZE_BYTES);
  await metadata.journal.commit({ vbds: await domains.vbds.identify((await metadata.domains.get(ID))!) });
  expect(await scanned()).toEqual({ damaged: [], unknown: 64 });
  await send(6, 2);
  expect(await domains.vbds.sums.summary(ID)).toMatchObject([{ unknownBlocks: 63 }, { unknownBlocks: 64 }]);
});
