/**
 * Tests networks in namespaces: `a1` and `a2` share a LAN with the machine `pc`, and `far` is a public host.
 * The VMs are QEMUs without a system; the namespaces `g1` and `g2` speak in their place.
 */

import { execFile } from "node:child_process";
import { existsSync, globSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { promisify } from "node:util";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import type { Finding } from "../../node/cli/doctor/finding.ts";
import type { NetworkRow } from "../../node/contract/api.ts";
import { maintainerScripts } from "../../node/package/maintainer-scripts.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { bridgeToLan } from "../../testnet/harness/links/link-lab.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { SiteCluster } from "../../testnet/hosts/sites/site-cluster.ts";
import { QEMU_EXECUTABLE, SECTOR_GUEST_MEMORY_BYTES } from "../node/hypervisors/qemu/sector-guest.ts";
import { mayNamespaces } from "../privileges.ts";

const HOSTS = ["far", "a1", "a2"];
const CAN_RUN =
  mayNamespaces() &&
  QEMU_EXECUTABLE !== undefined &&
  ["dnsmasq", "iptables"].every((tool) => isInstalled(tool));
const GUEST_MAC = "52:54:00:00:01:01";

let cluster: SiteCluster;
let before: unknown;

function run(machine: string, ...words: readonly string[]): Promise<string> {
  const [command = "", ...args] = [...cluster.sites.within(machine), ...words];
  return promisify(execFile)(command, args).then(({ stdout }) => stdout);
}

async function sojourn(host: string, line: string): Promise<string> {
  const { code, stdout, stderr } = await cluster.sojourn(host, line.split(" "));
  expect(code, `${line}: ${stderr}`).toBe(0);
  return stdout;
}

async function refusal(host: string, line: string): Promise<string> {
  const { code, stderr } = await cluster.sojourn(host, line.split(" "));
  expect(code, line).not.toBe(0);
  return stderr;
}

/** Resolves when a packet of 1500 bytes, which may not be cut, has come back. */
async function reaches(machine: string, address: string): Promise<void> {
  const ping = (): Promise<string> => run(machine, "ping", "-c1", "-W0.5", "-s1472", "-Mdo", address);
  await until(`${machine} reaches ${address}`, () => ping().catch(() => undefined), { timeoutMs: 30_000 });
}

/** Returns everything about the hosts' networks that Sojourn may change, and the names of its lasting processes. */
function hostsNetworks(): Promise<unknown> {
  const look = `ip -o link | cut -d' ' -f2,4,5; cat /sys/class/net/*/address; ip -4 -o address | cut -d' ' -f2-7
    ip route; nft list tables | grep -v 'filter\\|silence'; grep . /proc/sys/net/ipv4/conf/*/forwarding`;
  const lasting = (host: string): string[] =>
    cluster.sites.pids(host).flatMap((pid) => /dnsmasq|switch\.[jt]s/.exec(commandOf(pid)) ?? []);
  return Promise.all(HOSTS.map(async (host) => [await run(host, "sh", "-c", look), lasting(host)]));
}

function commandOf(pid: number): string {
  try {
    return readFileSync(`/proc/${pid}/cmdline`, "utf8");
  } catch {
    return "";
  }
}

async function networkAt(host: string, name: string): Promise<NetworkRow | undefined> {
  return (await cluster.host(host).call("networks", {})).find((network) => network.name === name);
}

async function rolesAt(host: string, name: string): Promise<Record<string, string>> {
  const { hosts = [] } = (await networkAt(host, name)) ?? {};
  return Object.fromEntries(hosts.map(({ hostName, role }) => [hostName, role]));
}

async function createVm(host: string, name: string, bridge: string, mac: string): Promise<void> {
  await cluster.host(host).call("create", {
    name,
    hypervisor: "qemu",
    memoryBytes: SECTOR_GUEST_MEMORY_BYTES,
    vbds: [{ name: "root", sizeBytes: 1 << 20 }],
    config: JSON.stringify({ nics: [{ mac, backend: { type: "bridge", bridge } }] }),
  });
}

/** Connects a guest's namespace to a bridge of a host, with a new card. */
function plug(guest: string, host: string, bridge: string, mac: string): void {
  const { sites } = cluster;
  sites.run(guest, ["sh", "-c", "ip link del eth0 2>/dev/null || true"]);
  sites.ip(guest, [
    `link add eth0 address ${mac} up type veth peer name ${guest} netns ${sites.namespaceOf(host)}`,
  ]);
  sites.ip(host, [`link set ${guest} master ${bridge} up`]);
}

/** Boots a host whose power was cut. Its namespace has survived, so delete what a reboot would have taken. */
async function reboot(host: string): Promise<void> {
  const script = `for link in $(grep -l "^sojourn network" /sys/class/net/*/ifalias | cut -d/ -f5); do ip link del $link || true; done`;
  await run(host, "sh", "-c", `${script}; nft list tables | grep sojourn_ | xargs -r -L1 nft delete`);
  // The script that undoes a gateway also tells the daemon that the host has not booted since it became the gateway.
  for (const file of globSync(join(cluster.host(host).dataDir, "networks", "undo", "1-gateway*")))
    rmSync(file);
  await cluster.powerOn(host);
}

describe.skipIf(!CAN_RUN)("networks", () => {
  beforeAll(async () => {
    const qemu = { executable: QEMU_EXECUTABLE, acceleration: "tcg" };
    cluster = await SiteCluster.start({
      publicHosts: ["far"],
      sites: {
        a: { router: "keep", hosts: ["a1", "a2", "pc"] },
        spare: { router: "keep", hosts: ["g1", "g2"] },
      },
      roundTripMs: 0,
      members: [],
      all: { config: { qemu } },
      each: { a2: { config: { qemu, http: { listen: "127.0.0.1:4700" } } } },
    });
    for (const host of ["a1", "a2"]) bridgeToLan(cluster.sites, host, "br0");
    cluster.sites.ip("far", [
      "link add br0 up type bridge",
      "link add eth1 up master br0 type veth peer name cable",
      "link set cable up",
      "address add 172.20.0.1/24 dev br0",
    ]);
    const { token } = await (await cluster.found("far")).call("invite", { uses: 2 });
    await Promise.all([cluster.join("a1", token), cluster.join("a2", token)]);
    await cluster.formed();
    before = await hostsNetworks();
  });
  afterAll(() => cluster?.stop());

  test("a wrong command changes nothing, and a cluster without networks has no records", async () => {
    const said = await Promise.all([
      refusal("a1", "network create office --lan eth0"),
      refusal("a1", "network create office --lan br1"),
      refusal("a1", "network create default"),
      refusal("a1", "network create br0"),
      refusal("a1", "network create lab --subnet 192.168.0.0/16"),
      refusal("a1", "network create lab --hosts fra"),
      refusal("a1", "network remove office"),
    ]);
    expect(said).toEqual(
      [
        "name the bridge br0",
        "it has no bridge br1",
        "neither all nor default",
        "it already has a bridge br0 that Sojourn did not make",
        "its route to 192.168.1.0/24 overlaps",
        '"far"',
        'no network "office"',
      ].map((words) => expect.stringContaining(words)),
    );
    expect(await hostsNetworks()).toEqual(before);
    for (const { dataDir } of cluster.hosts)
      expect(existsSync(join(dataDir, "networks", "records.json"))).toBe(false);
  });

  test("a VM on a network keeps its LAN at another site, and `plan` says so", async () => {
    expect(await sojourn("a1", "network create office --lan br0")).toMatch(/office +br0 at a1/);
    expect(await rolesAt("a1", "office")).toEqual({ a1: "tied", a2: "bridge", far: "bridge" });
    await createVm("a1", "web", "office", "52:54:00:00:00:01");
    expect(await sojourn("a1", "plan web")).toMatch(
      /far: web keeps its address in office; its traffic goes through a1, \d+ ms more/,
    );
    await cluster.host("a1").call("migrate", { domain: "web", to: "far" });
    expect(await run("far", "ls", "/sys/class/net/office/brif")).toContain("tap0");

    plug("g1", "far", "office", GUEST_MAC);
    cluster.sites.ip("g1", ["address add 192.168.1.50/24 dev eth0"]);
    await reaches("pc", "192.168.1.50");
    const { links } = (await networkAt("far", "office"))!;
    expect(links).toMatchObject([{ hostName: "a1", state: "up" }]);
    const metrics = await cluster.host("far").call("metrics", {});
    expect(metrics.find(({ name }) => name === "sojourn_network_link_up")?.samples).toEqual([
      { labels: { network: "office", peer: "a1" }, value: 1 },
    ]);
  });

  test("a host that is not tied answers for none of its own addresses in the network", async () => {
    cluster.sites.ip("g1", ["route add 172.20.0.1 dev eth0"]);
    await run("g1", "ping", "-c1", "-W0.5", "172.20.0.1").catch(() => undefined);
    expect(await run("g1", "ip", "neighbour", "show", "172.20.0.1")).not.toContain("lladdr");
    expect(await run("far", "ip", "-o", "address", "show", "dev", "office")).toBe("");
  });

  test("a second host of the LAN is tied over HTTP; a host of another LAN is refused", async () => {
    expect(await refusal("far", "network attach office --lan br0")).toContain("seem to be two LANs");
    const { token } = await cluster.host("a2").call("token-create", { name: "script", role: "operate" });
    const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };
    const request = JSON.stringify({ method: "PUT", headers, body: '{"lan":"br0"}' });
    const url = "http://127.0.0.1:4700/api/v1/networks/office/attachment";
    expect(
      await run(
        "a2",
        process.execPath,
        "-e",
        `fetch("${url}", ${request}).then((it) => console.log(\`\${it.status}\`))`,
      ),
    ).toBe("200\n");
    await expect.poll(() => rolesAt("far", "office")).toEqual({ a1: "tied", a2: "tied", far: "bridge" });
  });

  test("a host whose records are damaged keeps its bridge, and gets its tie back from the others", async () => {
    const bridge = (): Promise<string> => run("a2", "cat", "/sys/class/net/office/ifindex");
    const [a2, index] = [cluster.host("a2"), await bridge()];
    await a2.stop();
    writeFileSync(join(a2.dataDir, "networks", "records.json"), "{");
    await a2.start();
    await expect.poll(() => rolesAt("a2", "office")).toEqual({ a1: "tied", a2: "tied", far: "bridge" });
    expect(await bridge()).toBe(index);
    await cluster.formed();
  });

  test("a network without a LAN gives addresses and a way out, only to its hosts", async () => {
    await sojourn("a1", "network create lab --hosts a2 --subnet 10.77.0.0/24");
    await expect.poll(() => rolesAt("far", "lab")).toEqual({ a1: "gateway", a2: "bridge" });
    await expect(run("far", "ip", "link", "show", "lab")).rejects.toThrow("does not exist");
    expect(await refusal("far", "network remove lab")).toContain("this host is not a member of the network");
    await createVm("a2", "db", "lab", "52:54:00:00:00:02");
    expect(await refusal("a2", "migrate db far")).toContain("it was not named in --hosts");

    plug("g2", "a2", "lab", "52:54:00:00:01:02");
    cluster.sites.ip("g2", ["route add default dev eth0"]);
    const client = join(import.meta.dirname, "dhcp-client.ts");
    const { address, router } = JSON.parse(await run("g2", process.execPath, client, "52:54:00:00:01:02"));
    expect(router).toBe("10.77.0.1");
    cluster.sites.ip("g2", [`address add ${address}/24 dev eth0`, `route replace default via ${router}`]);
    await reaches("g2", cluster.sites.outerAddressOf("far"));
    expect((await cluster.host("a1").call("info", {})).addresses.join()).not.toContain("10.77.0.1");
  });

  test("when a host is lost, others stand in for its tie and its gateway; its bridges return with its daemon", async () => {
    await cluster.cutPower("a1");
    await Promise.all([reaches("pc", "192.168.1.50"), reaches("g2", cluster.sites.outerAddressOf("far"))]);
    expect((await rolesAt("a2", "lab")).a2).toBe("gateway");
    const down = await until("status shows the link", async () =>
      (await cluster.host("far").call("status", {})).wants.find(
        ({ code, says }) => code === "NETWORK_LINK_DOWN" && says.includes("office"),
      ),
    );
    expect(down.says).toContain("In the network office, far has no link to a1");

    await reboot("a1");
    expect(await run("a1", "ls", "/sys/class/net/br0/brif", "/sys/class/net/lab/brif")).toContain("sjl");
    await until(
      "a1 leaves the gateway to a2",
      async () => (await rolesAt("a2", "lab")).a1 === "bridge" || undefined,
    );
    expect((await rolesAt("a2", "lab")).a2).toBe("gateway");
    await reaches("g2", cluster.sites.outerAddressOf("far"));
  });

  test("`doctor` finds Docker's bridge filter, and its remedy works", async () => {
    const findings = async (): Promise<Finding[]> => {
      const { stdout } = await cluster.sojourn("far", ["doctor", "--json"]);
      return (JSON.parse(stdout).findings as Finding[]).filter(({ what }) => what === "bridge filter");
    };
    const docker = "iptables -P FORWARD DROP; iptables -N DOCKER-USER; iptables -A FORWARD -j DOCKER-USER";
    await run("far", "sh", "-c", docker);
    // Without br_netfilter in the kernel, no frame passes the firewall.
    if (!existsSync("/proc/sys/net/bridge")) return expect(await findings()).toEqual([]);
    await expect(run("pc", "ping", "-c1", "-W0.5", "192.168.1.50")).rejects.toThrow();
    const [found] = await findings();
    expect(found?.found).toContain("Docker's firewall");
    await run("far", "sh", "-c", found!.remedy!.split("`")[1]!);
    await reaches("pc", "192.168.1.50");
  });

  test("`remove` refuses a network in use, and then leaves every host's network as it was", async () => {
    expect(await refusal("a1", "network remove office")).toContain("VMs on far have a card on it");
    await cluster.host("far").call("destroy", { domain: "web" });
    await cluster.host("a2").call("destroy", { domain: "db" });
    for (const guest of ["g1", "g2"]) cluster.sites.ip(guest, ["link del eth0"]);
    expect(await sojourn("far", "network remove office --force")).toBe("removed office\n");
    await sojourn("a2", "network remove lab --force");
    await expect.poll(hostsNetworks).toEqual(before);
  });

  test("a host's own bridge of the network's name is not taken over, and `plan` warns of it", async () => {
    await sojourn("a1", "network create br0 --lan br0");
    expect(await rolesAt("a1", "br0")).toEqual({ a1: "tied", a2: "none", far: "none" });
    await sojourn("a2", "network attach br0 --lan br0");
    expect(await run("far", "ls", "/sys/class/net/br0/brif")).toBe("eth1\n");
    expect(await rolesAt("a2", "br0")).toEqual({ a1: "tied", a2: "tied", far: "none" });
    // This VM stays off: QEMU would need a line in this machine's bridge.conf for a bridge that is not Sojourn's.
    const vm = { name: "shop", hypervisor: "qemu", memoryBytes: SECTOR_GUEST_MEMORY_BYTES, config: "{}" };
    await cluster.host("a1").call("create", { ...vm, vbds: [{ name: "root", sizeBytes: 1 << 20 }] });
    await cluster.host("a1").call("destroy", { domain: "shop" });
    await sojourn("a1", "set shop --nic br0");
    const plan = await sojourn("a1", "plan shop");
    expect(plan).toContain(
      "far: br0 on that host is a different LAN: it already has a bridge br0 that Sojourn did not make",
    );
    expect(plan).not.toContain("a2: br0 there");
  });

  test("a revoked host takes down the networks that none of its VMs is on", async () => {
    const interfaces = (): Promise<string> => run("a2", "ls", "/sys/class/net");
    await sojourn("a2", "network create unused");
    await sojourn("a2", "network create used --hosts a2");
    await sojourn("a2", "set db --nic 52:54:00:00:00:02=used");
    expect(await interfaces()).toMatch(/^unused$/m);
    await cluster.host("far").call("revoke", { host: "a2", force: true });
    await until("the bridge is gone", async () => !/^unused$/m.test(await interfaces()) || undefined);
    expect(await interfaces()).toMatch(/^used$/m);
  });

  test("purging the package leaves every host's network as it was", async () => {
    await sojourn("a1", "network create office");
    await sojourn("far", "network create second --lan br0");
    expect(await hostsNetworks()).not.toEqual(before);
    const { postrm } = maintainerScripts([]);
    const loop = /for undo in [\s\S]*?done/.exec(postrm)![0];
    for (const host of HOSTS) await cluster.host(host).kill9();
    for (const host of HOSTS) {
      const { dataDir } = cluster.host(host);
      await run(host, "sh", "-ec", `data=$0; ${loop}`, dataDir);
      expect(readdirSync(join(dataDir, "networks", "undo"))).toEqual([]);
    }
    await expect.poll(hostsNetworks).toEqual(before);
  });
});
