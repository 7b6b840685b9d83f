/** Tests which earlier point an incremental backup takes for its base when the names of points repeat. */

import { afterEach, beforeEach, expect, test } from "vitest";
import { BackupMarks } from "../../../../node/data/backup/backup-marks.ts";
import { replicaSnapshot } from "../../../../node/data/backup/replica-snapshot.ts";
import { ID, TwoHosts } from "../replication/two-hosts.ts";

let hosts: TwoHosts;
beforeEach(async () => {
  hosts = new TwoHosts();
  await hosts.start();
});
afterEach(() => hosts.stop());

async function backUp(base: { since?: string; sinceAtMs?: number } = {}, marks?: BackupMarks) {
  const request = { ...base, ...(marks && { marks }), onEnd: async () => {} };
  const { name, atMs, changed, close } = await replicaSnapshot(hosts, ID, request);
  await close();
  return { name, atMs, changed: changed && [...changed[0]!] };
}

async function writeAndSend(block: number): Promise<void> {
  await hosts.write(0, block, block);
  await hosts.send({ keep: 2 });
}

test("a later point of the same name is not the base of an earlier backup", async () => {
  const marks = new BackupMarks(hosts.beta.parts);
  await writeAndSend(1);
  const setBack = await hosts.backUpAlpha();
  await writeAndSend(2);
  const first = await backUp({}, marks);
  await writeAndSend(3);
  await writeAndSend(4);
  await setBack();
  await writeAndSend(5);
  const second = await backUp();
  expect(second.name).toBe(first.name);
  await writeAndSend(6);

  expect((await backUp({ since: second.name, sinceAtMs: second.atMs })).changed).toEqual([6]);
  expect((await backUp({ since: first.name, sinceAtMs: first.atMs })).changed).toBeUndefined();
  // Without a time, the mark of the first backup shows that the name is ambiguous.
  expect((await backUp({ since: first.name }, marks)).changed).toBeUndefined();
});
