/** Tests restores of a VM to a recovery point, without daemons, and what its replica gets afterwards. */

import { afterEach, beforeEach, expect, test } from "vitest";
import { Replication } from "../../../../node/data/replication/replication.ts";
import { servePoints } from "../../../../node/data/restore/point-source.ts";
import { Restores } from "../../../../node/data/restore/restores.ts";
import { ID, TwoHosts } from "../replication/two-hosts.ts";

let hosts: TwoHosts;
let replication: Replication;
let restores: Restores;

beforeEach(async () => {
  hosts = new TwoHosts();
  await hosts.start();
  await servePoints({ ...hosts.beta.parts, points: hosts.points });
  const { parts } = hosts.alpha;
  replication = new Replication({ ...parts, changed: () => {}, pointsOf: () => hosts.points.held(ID) });
  hosts.alpha.onChange = (domain) => void replication.changed(domain);
  restores = new Restores({
    ...parts,
    hypervisors: new Map(),
    points: hosts.points,
    refuseBusy: () => {},
    withoutPoints: (domain, work) => replication.without(domain, work),
  });
});
afterEach(async () => {
  await restores.stop();
  await replication.stop();
  await hosts.stop();
});

/** Sends one point to beta, and leaves the VM without a schedule. */
async function sendPoint(): Promise<void> {
  const before = (await hosts.points.list(ID))[0]?.name;
  await replication.protect("web", { host: "beta", name: "beta", everyMs: 20, keep: 1000 });
  await expect.poll(async () => (await hosts.points.list(ID))[0]?.name).not.toBe(before);
  await replication.catchUp(ID);
  await replication.unprotect("web", "beta");
  await hosts.points.stop();
}

/** Records the end of a guest that has powered off by itself. Its disks stay open, as `noteEnd` leaves them. */
async function powerOff(): Promise<void> {
  const { domains } = hosts.alpha;
  await domains.store({ domain: { ...(await domains.mine(ID)), state: "stopped" } });
}

async function restore(point: string): Promise<void> {
  await restores.open("run", { host: "beta", domain: ID, point });
  await restores.plan("run", { domain: ID });
  await restores.fetch("run");
  await restores.commit("run");
  await restores.end("run");
}

test("after the guest has powered off by itself, a migration and the replica get the restored blocks", async () => {
  await hosts.write(0, 5, 1);
  await sendPoint();
  await hosts.write(0, 5, 2);
  // A QEMU guest's disks are opened anew as it powers off, so that all its writes stay known.
  await hosts.openDisks();
  await sendPoint();
  const { exact } = await hosts.points.held(ID);
  expect(hosts.beta.disks()[0]![5 * 4096]).toBe(2);
  await powerOff();
  await restore("3.1");
  expect(hosts.alpha.disks()[0]![5 * 4096]).toBe(1);

  // A migration sends only these blocks to a replica that is at this point.
  expect.soft(await replication.since(await hosts.alpha.domains.mine(ID), "beta", exact!)).toBeUndefined();
  await sendPoint();
  expect(hosts.beta.disks()[0]![5 * 4096]).toBe(1);
});
