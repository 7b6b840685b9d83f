/** Tests `network create --lan virbr0` with two real libvirts, each of which has a network `default` of its own. */

import { writeFile } from "node:fs/promises";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { until } from "../../testnet/harness/waiting.ts";
import { IMAGES } from "../../testnet/hosts/libvirt/install.ts";
import { libvirtLacks } from "../../testnet/hosts/libvirt/libvirt-hosts.ts";
import { LibvirtSites } from "../../testnet/labs/journey/libvirt-sites.ts";

const HOSTS = ["alpha", "beta"];
/** libvirt makes the bridge and its address, as for its usual network. The hosts have neither dnsmasq nor a firewall. */
const DEFAULT_NETWORK = `<network><name>default</name><forward mode='open'/><bridge name='virbr0' stp='on' delay='0'/><dns enable='no'/>
  <ip address='192.168.122.1' netmask='255.255.255.0'/></network>`;
const DOMAIN = `<domain type='qemu'><name>web</name><memory unit='MiB'>64</memory><os><type arch='x86_64' machine='pc'>hvm</type></os>
  <features><acpi/></features>
  <devices>
    <disk type='file' device='disk'><driver name='qemu' type='raw'/><source file='${IMAGES}/web.img'/><target dev='vda' bus='virtio'/></disk>
    <interface type='network'><source network='default'/><model type='virtio'/><rom enabled='no'/></interface>
  </devices></domain>`;

describe.skipIf(libvirtLacks() !== undefined)("libvirt's default network follows its guests", () => {
  let lab: LibvirtSites;
  const defaultAt = (host: string, ...options: string[]) =>
    lab.libvirt.virsh(host, "net-dumpxml", "default", ...options);
  const addressesAt = (host: string) =>
    lab.libvirt.run(host, "ip", "-4", "-o", "address", "show", "dev", "virbr0");
  const spanningTreeAt = async (host: string) =>
    (await lab.libvirt.run(host, "cat", "/sys/class/net/virbr0/bridge/stp_state")).trim();

  beforeAll(async () => {
    lab = await LibvirtSites.start({
      publicHosts: HOSTS,
      sites: { spare: { router: "keep", hosts: ["guest"] } },
      roundTripMs: 0,
      members: HOSTS,
      withLibvirt: HOSTS,
    });
    for (const host of HOSTS) {
      await lab.libvirt.run(host, "mkdir", "-p", "/var/lib/libvirt/dnsmasq");
      await writeFile(lab.libvirt.path(host, "/var/tmp/network.xml"), DEFAULT_NETWORK);
      await lab.libvirt.virsh(
        host,
        "net-define /var/tmp/network.xml; net-autostart default; net-start default",
      );
    }
    await lab.libvirt.run("alpha", "qemu-img", "create", "-q", `${IMAGES}/web.img`, "1M");
    await writeFile(lab.libvirt.path("alpha", "/var/tmp/web.xml"), DOMAIN);
    await lab.libvirt.virsh("alpha", "define /var/tmp/web.xml; start web");
    await lab.sojourn("alpha", "create", "--from-libvirt", "web");
  });
  afterAll(() => lab?.stop());

  test("another host's own network is replaced only when asked, and comes back with `remove`", async () => {
    const stored = await defaultAt("beta", "--inactive");
    expect(await lab.sojourn("alpha", "network", "create", "virbr0", "--lan", "virbr0")).toContain(
      "beta lacks virbr0: libvirt has a network default of its own there",
    );
    expect(await addressesAt("beta")).toContain("192.168.122.1");
    expect(await Promise.all(HOSTS.map(spanningTreeAt))).toEqual(["0", "1"]);
    expect(await lab.sojourn("alpha", "plan", "web")).toContain(
      "beta: virbr0 on that host is a different LAN",
    );

    await lab.sojourn("beta", "network", "attach", "virbr0");
    expect(await addressesAt("beta")).toBe("");
    expect(await defaultAt("beta", "--inactive")).toBe(stored);
    await lab.cluster.host("alpha").call("migrate", { domain: "web", to: "beta" });
    expect(await lab.libvirt.run("beta", "ls", "/sys/class/net/virbr0/brif")).toContain("vnet");
    expect(await lab.libvirt.virsh("beta", "dumpxml", "web", "--inactive")).toContain(
      "<source network='default'/>",
    );

    // A neighbour of the VM on beta reaches libvirt's gateway, which only alpha has now.
    const { sites } = lab.cluster;
    sites.ip("guest", [
      `link add eth1 up type veth peer name guest netns ${sites.namespaceOf("beta")}`,
      "address add 192.168.122.9/24 dev eth1",
    ]);
    sites.ip("beta", ["link set guest master virbr0 up"]);
    const ping = ["sh", "-c", "ping -c1 -W0.2 192.168.122.1 || true"];
    await until("the gateway answers", () => sites.run("guest", ping).includes("1 received") || undefined);

    await expect(lab.sojourn("alpha", "network", "remove", "virbr0")).rejects.toThrow(
      "VMs on beta have a card on it",
    );
    await lab.cluster.host("beta").call("migrate", { domain: "web", to: "alpha" });
    await lab.sojourn("beta", "network", "detach", "virbr0", "--force");
    expect(await addressesAt("beta")).toContain("192.168.122.1");
    await lab.sojourn("beta", "network", "attach", "virbr0");
    await until("the network is removed", () =>
      lab.sojourn("alpha", "network", "remove", "virbr0").catch(() => undefined),
    );
    for (const host of HOSTS) expect(await addressesAt(host)).toContain("192.168.122.1");
    expect(await defaultAt("beta")).toContain("<forward mode='open'/>");
    expect(await Promise.all(HOSTS.map(spanningTreeAt))).toEqual(["1", "1"]);
  });

  test("a stopped network keeps its name and its bridge's name, until the host is attached", async () => {
    const interfaces = () => lab.libvirt.run("beta", "ls", "/sys/class/net");
    await lab.libvirt.virsh("beta", "net-destroy default");
    await expect(lab.sojourn("beta", "network", "create", "virbr0")).rejects.toThrow(
      /libvirt's stopped network default has a bridge virbr0.*delete the definition.*repeat `sojourn network create`/s,
    );
    expect(await lab.sojourn("alpha", "network", "create", "virbr0", "--lan", "virbr0")).toContain(
      "beta lacks virbr0: libvirt has a network default of its own there",
    );
    expect(await interfaces()).not.toContain("virbr0");

    await lab.sojourn("beta", "network", "attach", "virbr0");
    expect(await defaultAt("beta")).toContain("<forward mode='bridge'/>");
    lab.cluster.sites.ip("beta", ["tuntap add dev tap7 mode tap", "link set tap7 master virbr0"]);
    for (const verb of ["detach", "remove"])
      await expect(lab.sojourn("beta", "network", verb, "virbr0")).rejects.toThrow("through tap7");
    lab.cluster.sites.ip("beta", ["link del tap7"]);
    await lab.sojourn("beta", "network", "detach", "virbr0");
    expect(await interfaces()).not.toContain("virbr0");
    await lab.libvirt.virsh("beta", "net-start default");
    await lab.sojourn("alpha", "network", "remove", "virbr0");
  });

  test("`remove` counts a tied host's VMs on the network's own bridge, not those on libvirt's", async () => {
    const create = () => lab.sojourn("alpha", "network", "create", "office", "--lan", "virbr0");
    await create();
    await lab.sojourn("alpha", "network", "remove", "office");
    await create();
    await lab.libvirt.virsh("alpha", "attach-interface web bridge office --model virtio --config");
    // A backup reads the VM's definition again.
    await lab.sojourn("alpha", "backup", "web", "--to", "/var/tmp/backup");
    for (const host of HOSTS)
      await expect(lab.sojourn(host, "network", "remove", "office")).rejects.toThrow(
        "VMs on alpha have a card on it",
      );
  });

  test("a gateway's subnet may not contain another member's address", async () => {
    lab.cluster.sites.ip("beta", ["link add br9 up type bridge", "address add 10.99.0.7/24 dev br9"]);
    lab.cluster.sites.ip("beta", ["link add wire up master br9 type veth peer name far", "link set far up"]);
    const create = () => lab.sojourn("alpha", "network", "create", "lab", "--subnet", "10.99.0.0/24");
    await expect
      .poll(() => create().catch(String), { timeout: 45_000, interval: 1_000 })
      .toContain("10.99.0.0/24 contains 10.99.0.7, an address of beta");
  });
});
