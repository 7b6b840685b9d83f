/** Another program replaces the files of a disk or of a replica while a daemon has them open. */

import { readFileSync, renameSync, rmSync, statSync, writeFileSync } from "node:fs";
import { afterEach, beforeEach, expect, test } from "vitest";
import { CopyAttachment } from "../../../../node/data/attachment/copy-attachment.ts";
import { foreignWriteOf } from "../../../../node/data/replicas/foreign-writes.ts";
import { ID, type PointHost, TwoHosts } from "./two-hosts.ts";

let hosts: TwoHosts;

beforeEach(async () => {
  hosts = new TwoHosts();
  await hosts.start();
  await hosts.write(0, 0, 1);
  await hosts.send();
  await hosts.write(0, 1, 2);
});
afterEach(() => hosts.stop());

const rootOf = ({ paths }: PointHost): string => paths.vbdFile(ID, "root");

function replace(path: string): void {
  writeFileSync(`${path}.new`, Buffer.alloc(statSync(path).size, 0x22));
  renameSync(`${path}.new`, path);
}

function expectReplica(bytes: Buffer): void {
  expect(readFileSync(rootOf(hosts.beta)).equals(bytes)).toBe(true);
}

test.each([
  ["replaced", replace],
  ["deleted", (path: string): void => rmSync(path)],
])(
  "a point fails if the replica's file is %s meanwhile, and the next one mends the replica",
  async (_how, change) => {
    const { alpha, beta } = hosts;
    beta.steps.on = (step) => void (step === "destination-point-before-whole" && change(rootOf(beta)));
    await expect(hosts.send()).rejects.toThrow("deleted or replaced");
    beta.steps.on = () => undefined;
    const write = await hosts.beta.domains.jobs.run({ id: ID }, "rollback", () =>
      foreignWriteOf(beta.parts, ID),
    );
    expect(write).toEqual({ path: rootOf(beta), isWritten: true });
    await hosts.send();
    expectReplica(readFileSync(rootOf(alpha)));
  },
);

test("points come from the guest's file until the guest ends, and then from the file that has replaced it", async () => {
  const guests = readFileSync(rootOf(hosts.alpha));
  replace(rootOf(hosts.alpha));
  await hosts.send();
  expectReplica(guests);
  await hosts.openDisks();
  await hosts.send();
  expectReplica(readFileSync(rootOf(hosts.alpha)));
});

test("an arriving guest gets the file that has its blocks, although that is replaced just before the handover", async () => {
  const { domains } = hosts.alpha;
  const record = await domains.mine(ID);
  await domains.vbds.close(ID);
  const copies = CopyAttachment.open(await domains.vbds.filesOf(record));
  replace(rootOf(hosts.alpha));
  const staged = await domains.vbds.stage(record, undefined, copies.links);
  await copies.close();
  const first = new Uint8Array(1);
  await staged.store(0).read(0, first);
  await domains.vbds.unstage(staged);
  expect([...first]).toEqual([1]);
});

test("a disk that was untrusted before is compared again if it is overwritten between two boots", async () => {
  const { domains } = hosts.alpha;
  await domains.vbds.abandon(await domains.mine(ID), "a test");
  await hosts.openDisks();
  await hosts.send();
  const other = Buffer.alloc(statSync(rootOf(hosts.alpha)).size, 0x22);
  writeFileSync(rootOf(hosts.alpha), other);
  await domains.vbds.attachment(ID)!.distrustChanged();
  await hosts.send();
  expectReplica(other);
});
