/**
 * Tests what commands say and refuse when a network's LAN or gateway is at stake. `a1` is tied to its site's LAN. `b1`
 * reaches it only through `hub`, which relays no data. The VMs are QEMUs without a system.
 */

import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { bridgeToLan } from "../../testnet/harness/links/link-lab.ts";
import { SiteCluster } from "../../testnet/hosts/sites/site-cluster.ts";
import { QEMU_EXECUTABLE, SECTOR_GUEST_MEMORY_BYTES } from "../node/hypervisors/qemu/sector-guest.ts";
import { maySites } from "../privileges.ts";

let cluster: SiteCluster;

async function said(host: string, line: string, exitCode = 0): Promise<string> {
  const { code, stdout, stderr } = await cluster.sojourn(host, line.split(" "));
  expect(code, `${line}: ${stdout}${stderr}`).toBe(exitCode);
  return stdout + stderr;
}

async function wants(host: string, code: string): Promise<string> {
  const status = await cluster.host(host).call("status", {});
  return status.wants.flatMap((want) => (want.code === code ? want.says : [])).join("\n");
}

async function createVm(host: string, name: string, bridge: string, mac: string): Promise<void> {
  const config = JSON.stringify({ nics: [{ mac, backend: { type: "bridge", bridge } }] });
  const vbds = [{ name: "root", sizeBytes: 1 << 20 }];
  await cluster
    .host(host)
    .call("create", { name, hypervisor: "qemu", memoryBytes: SECTOR_GUEST_MEMORY_BYTES, vbds, config });
}

const sh = (host: string, script: string): string => cluster.sites.run(host, ["sh", "-ec", script]);

describe.runIf(maySites() && QEMU_EXECUTABLE !== undefined && isInstalled("dnsmasq"))(
  "a network's health",
  () => {
    beforeAll(async () => {
      const qemu = { executable: QEMU_EXECUTABLE, acceleration: "tcg" };
      const config = {
        qemu,
        restart: { afterBootMs: 1000 },
        relay: { carries: "control", bytesPerMonthMax: "1GiB" },
      };
      cluster = await SiteCluster.start({
        publicHosts: ["hub"],
        sites: { a: { router: "keep", hosts: ["a1"] }, b: { router: "random", hosts: ["b1"] } },
        roundTripMs: 0,
        members: ["hub", "b1"],
        all: { config },
      });
      bridgeToLan(cluster.sites, "a1", "br0");
      sh("a1", "ip link set eth0 mtu 1400");
      await cluster.join("a1", (await cluster.host("hub").call("invite", {})).token);
      await cluster.formed();
      await said("a1", "network create office --lan br0");
      await createVm("hub", "web", "office", "52:54:00:00:00:01");
    });
    afterAll(() => cluster?.stop());

    test("a far host's bridge and taps have the LAN's MTU", () => {
      expect(sh("hub", "cd /sys/class/net; cat office/mtu tap0/mtu")).toBe("1400\n1400\n");
    });

    test("a move to a host that gets no link is refused, and `plan` says so", async () => {
      const plan = await said("hub", "plan web");
      expect(plan).toMatch(/b1: web would be cut off in office: it gets no link to a1: .*relay.carries/);
      expect(plan).not.toContain("its traffic goes through");
      await expect(cluster.host("hub").call("migrate", { domain: "web", to: "b1" })).rejects.toThrow(
        "would be cut off",
      );
    });

    test("every host names a VM that is cut off, and no other", async () => {
      await createVm("b1", "lost", "office", "52:54:00:00:00:03");
      for (const { name } of cluster.hosts)
        await expect
          .poll(() => wants(name, "NETWORK_CUT_OFF"))
          .toMatch(/^lost is cut off from the LAN of office: b1 has no link to a1.*$/);
      expect(await said("a1", "status", 1)).toMatch(/hub has relayed \S+ of its 1GiB/);
      await cluster.host("b1").call("destroy", { domain: "lost" });
    });

    test("a test boot is refused on the LAN of the VM's network", async () => {
      await cluster.host("hub").call("migrate", { domain: "web", to: "a1" });
      const { code, stderr } = await cluster.sojourn("a1", ["try", "web", "--on", "a1", "--bridge", "br0"]);
      expect([code === 0, stderr]).toEqual([
        false,
        expect.stringContaining("both in the LAN of the network office"),
      ]);
    });

    test("a failover away from the LAN is warned of, on every host", async () => {
      expect(await said("a1", "protect web --on hub --failover")).toMatch(
        /only a1 is tied.*the voters b1 and hub are outside/s,
      );
      await expect
        .poll(() => wants("hub", "RESTART_WITHOUT_LAN"))
        .toContain("web would have no LAN after a failover");
      await cluster.host("a1").call("unguard", { domain: "web" });
    });

    test("a fixed address and a forwarded port show on every host", async () => {
      await said("hub", "network create lab --subnet 10.77.0.0/24");
      await createVm("hub", "db", "lab", "52:54:00:00:00:02");
      expect(
        await said("hub", "network forward lab --vm db --ip 10.77.0.5 --port 8080:80 --port 4701", 1),
      ).toContain("port 4701/tcp is not forwarded");
      expect(await wants("a1", "NETWORK_PORT_BUSY")).toContain("Port 4701/tcp");
      expect(await said("a1", "network release lab --vm db --port 4701")).toMatch(
        /lab +db +10.77.0.5 +8080\/tcp to 80\n/,
      );
      expect(await said("b1", "show db")).toMatch(/network lab:? +10.77.0.5, fixed/);
      expect(await said("a1", "list")).toMatch(/^db .* 10.77.0.5$/m);
    });

    test("a replica makes no host a gateway; a running VM does, and the audit log says so", async () => {
      const [hub, a1] = [cluster.host("hub"), cluster.host("a1")];
      const lab = async () => (await a1.call("networks", {})).find(({ name }) => name === "lab")!;
      await hub.call("protect", { domain: "db", host: "a1", everyMs: 10_000 });
      await expect.poll(async () => (await lab()).links).toMatchObject([{ state: "up" }]);
      // This route keeps hub from being the gateway.
      sh("hub", "ip route add 10.77.0.128/25 dev eth0");
      await expect
        .poll(() => wants("a1", "NETWORK_CUT_OFF"))
        .toContain("db is cut off from the outside of lab");
      expect(sh("a1", "ip route")).not.toContain("10.77.");
      await hub.call("migrate", { domain: "db", to: "a1" });
      await expect.poll(() => sh("a1", "nft list ruleset")).toContain("dport 8080 dnat to 10.77.0.5:80");
      await expect.poll(() => said("a1", "audit")).toContain("begin-gateway network=lab");
    });

    test("a VM whose network was removed is named, and gets its port back with the network", async () => {
      await said("hub", "network remove lab --force");
      await expect
        .poll(() => wants("hub", "NETWORK_REMOVED"))
        .toContain("lab is gone from a1, so db cannot be reached");
      await said("a1", "network create lab");
      expect(sh("a1", "ls /sys/class/net/lab/brif")).toContain("tap");
      expect(await wants("a1", "NETWORK_REMOVED")).toBe("");
      await cluster.host("a1").call("destroy", { domain: "db" });
      await cluster.host("a1").call("remove-network", { network: "lab", force: true });
      await expect(cluster.host("a1").call("start", { domain: "db" })).rejects.toThrow(
        "sojourn network create lab",
      );
    });

    test("`leave` says that the LAN hangs on this host", async () => {
      expect(await said("a1", "leave")).toContain("Only a1 ties office to its LAN");
    });
  },
);
