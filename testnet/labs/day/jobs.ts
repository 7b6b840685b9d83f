/** The jobs of the operator's day, in their order. Each one types its commands, and then checks what they have done. */

import assert from "node:assert/strict";
import type { DomainRow } from "../../../node/contract/api.ts";
import { until } from "../../harness/waiting.ts";
import { HOSTS, type Site, VMS } from "./site.ts";

/** `before`: what the job took with release 0.6.0. */
export type Job = { name: string; before: string; run(site: Site): Promise<void> };

const [, ...JOINERS] = HOSTS;
const BACKUP = "/var/tmp/git";

/** These jobs need each host's own shell. */
export const JOINING: readonly Job[] = [
  {
    name: "set up four hosts",
    before: "the same",
    async run(site) {
      await site.type("alpha", `init --data-dir ${site.cluster.host("alpha").dataDir}`);
      await Promise.all(site.cluster.hosts.map((host) => host.start()));
      for (const { name, dataDir } of site.cluster.hosts) {
        await site.type(name, `setup --libvirt --yes --data-dir ${dataDir}`);
        site.libvirt.reload(name);
      }
    },
  },
  {
    name: "register nine VMs",
    before: "a loop on each host",
    async run(site) {
      await until("beta names its VMs", async () => {
        const { wants } = await site.cluster.host("beta").call("status", {});
        return wants.some(({ says }) => says.startsWith("git, mail and wiki on beta are not registered"));
      });
      await Promise.all(HOSTS.map((host) => site.type(host, "create --all")));
    },
  },
  {
    name: "join, with rights",
    before: "the same, and 12 `allow` for three hosts",
    async run(site) {
      const { stdout } = await site.type("alpha", `invite --uses ${JOINERS.length} --admin --json`);
      const { token: secret } = JSON.parse(stdout) as { token: string };
      for (const host of JOINERS) await site.type(host, "join --admin", { secret });
      await site.cluster.formed();
      await until(
        "alpha lists all VMs",
        async () => (await vms(site)).length === Object.values(VMS).flat().length,
      );
    },
  },
];

export const JOBS: readonly Job[] = [
  {
    name: "replicate all",
    before: "1 on each host",
    async run(site) {
      await site.type("alpha", "protect --all --auto --every 10s");
      await untilReplicated(site, HOSTS);
    },
  },
  {
    name: "power off, start, move",
    before: "3, one of them over ssh",
    async run(site) {
      // The guests have no operating system, so they would ignore `stop`.
      await site.type("alpha", "destroy ci");
      assert.deepEqual(await site.runningOn("delta"), ["files"]);
      await site.type("alpha", "start ci");
      await site.type("alpha", "migrate ci gamma");
      assert.equal((await vm(site, "ci", ({ hostName }) => hostName === "gamma")).state, "running");
    },
  },
  {
    name: "label, read a console's log",
    before: "2, over ssh",
    async run(site) {
      await site.type("alpha", "label mail app=post");
      await vm(site, "mail", ({ labels }) => labels?.app === "post");
      assert.match((await site.type("alpha", "logs mail --tail 3")).stdout, /boot/i);
    },
  },
  {
    name: "grow a disk",
    before: "1, over ssh",
    async run(site) {
      await site.type("alpha", "resize wiki vda 2MiB");
      await vm(site, "wiki", ({ vbds }) => vbds[0]!.sizeBytes === 2 << 20);
    },
  },
  {
    name: "rename",
    before: "1, over ssh",
    async run(site) {
      await site.type("alpha", "set files --name share");
      await vm(site, "share");
    },
  },
  {
    name: "back up, roll back",
    before: "3, over ssh",
    async run(site) {
      await site.type("alpha", `backup git --on beta --to ${BACKUP}`);
      await site.type("alpha", `restore git --from ${BACKUP} --yes --force`);
      await site.type("alpha", "start git");
      assert.equal(await site.markOf("beta", "git"), "git");
    },
  },
  {
    name: "rebalance",
    before: "2; no free memory is shown",
    async run(site) {
      assert.match(
        (await site.type("alpha", "hosts")).stdout,
        /^delta +alive +\d+ +[\d.]+[MG]iB +[\d.]+MiB/m,
      );
      await site.type("alpha", "migrate db --auto");
      await vm(site, "db", ({ hostName }) => hostName !== "alpha");
    },
  },
  {
    name: "retire a host",
    before: "2 on 2 hosts, then 2 for each replica",
    async run(site) {
      await untilReplicated(site, HOSTS);
      const { stdout } = await site.type("alpha", "drain gamma --all --to delta");
      assert.doesNotMatch(stdout, /replicated to gamma/);
      assert.deepEqual(await site.runningOn("gamma"), []);
      await untilReplicated(site, HOSTS);
      await site.type("alpha", "revoke gamma");
      await site.cutPower("gamma");
      await untilReplicated(site, ["alpha", "beta", "delta"]);
    },
  },
  {
    name: "a dead host with its VMs",
    before: "11 on 2 hosts, for three VMs",
    async run(site) {
      await site.cutPower("beta");
      const alpha = site.cluster.host("alpha");
      await until("alpha misses beta", async () => !(await alpha.call("status", {})).isFine);
      await site.type("alpha", "recover --host beta --adopt --yes");
      await until("alpha lists no VM on beta", async () =>
        (await vms(site)).every(({ hostName }) => hostName !== "beta"),
      );
      await site.type("alpha", "revoke beta");
      await untilReplicated(site, ["alpha", "delta"]);
    },
  },
  {
    name: "see that all is fine",
    before: "1",
    async run(site) {
      assert.match((await site.type("alpha", "status")).stdout, /All 9 VMs run/);
      const guests: string[] = [];
      for (const host of ["alpha", "delta"])
        for (const guest of await site.runningOn(host)) {
          assert.equal(await site.markOf(host, guest), guest);
          guests.push(guest);
        }
      assert.deepEqual(guests.sort(), Object.values(VMS).flat().sort());
    },
  },
];

function vms(site: Site): Promise<readonly DomainRow[]> {
  return site.cluster.host("alpha").call("list", {});
}

/** Waits until alpha lists the VM as `isWanted` says. */
function vm(site: Site, name: string, isWanted = (_: DomainRow): boolean => true): Promise<DomainRow> {
  return until(`alpha lists the change of ${name}`, async () =>
    (await vms(site)).find((row) => row.name === name && isWanted(row)),
  );
}

/** Waits until each VM has exactly one replica, on one of these hosts, with a point of its present stay. */
async function untilReplicated(site: Site, hosts: readonly string[]): Promise<void> {
  const hasReplica = ({ protection = [], generation }: DomainRow): boolean =>
    protection.length === 1 &&
    protection.every(
      ({ hostName, point }) => hosts.includes(hostName) && point?.name.startsWith(`${generation}.`),
    );
  await until(`each VM has a replica on ${hosts.join(", ")}`, async () =>
    (await vms(site)).every(hasReplica),
  );
}
