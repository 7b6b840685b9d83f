/**
 * Daemons make, keep and mend the links of a network, and claim the addresses of a real guest. `alpha` and `client` are
 * in one LAN; `gamma` is elsewhere. The tests share one cluster, and build on each other.
 */

import { execFile } from "node:child_process";
import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { promisify } from "node:util";
import { afterAll, beforeAll, describe, expect, it } from "vitest";
import { PID_FILE } from "../../node/switch/orders.ts";
import { switchFolder } from "../../node/switch/switch-folder.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { ECHO_GUEST, echoGuestConfig, writeEchoGuest } from "../../testnet/harness/links/echo-guest.ts";
import { bridgeToLan } from "../../testnet/harness/links/link-lab.ts";
import { UdpProbe } from "../../testnet/harness/links/udp-probe.ts";
import { isRunning } from "../../testnet/harness/processes.ts";
import { guestParts } from "../../testnet/hosts/qemu/qemu-cluster.ts";
import { SiteCluster } from "../../testnet/hosts/sites/site-cluster.ts";
import { maySites } from "../privileges.ts";
import { CAN_RUN_QEMU } from "./sector-stage.ts";

const NEIGHBOUR_IP = "192.168.1.60";

describe.runIf(CAN_RUN_QEMU && maySites())("links between daemons", () => {
  let cluster: SiteCluster;
  let alpha: ClusterHost;
  let gamma: ClusterHost;

  async function succeeds(host: ClusterHost, ...args: string[]): Promise<void> {
    const { code, stdout, stderr } = await cluster.sojourn(host.name, args);
    expect(code, stdout + stderr).toBe(0);
  }

  async function ping(...args: string[]): Promise<string> {
    const [program, ...words] = [...cluster.sites.within("client"), "ping", ...args, ECHO_GUEST.ip];
    return (await promisify(execFile)(program!, words)).stdout;
  }

  const guestAnswers = (): Promise<string> =>
    ping("-c1", "-w1").catch((error: unknown) => `no answer: ${error}`);
  const untilGuestAnswers = (): Promise<void> => expect.poll(guestAnswers).not.toMatch(/^no answer/);
  const taps = ({ name }: ClusterHost): string[] =>
    cluster.sites.run(name, ["bridge", "link"]).match(/sj-[\da-f]{8}(?=.* forwarding)/g) ?? [];
  const switchPid = ({ dataDir }: ClusterHost): number =>
    Number(readFileSync(join(switchFolder(dataDir), PID_FILE), "latin1"));

  beforeAll(async () => {
    const { packages, image } = await guestParts(() => undefined);
    const sites = { home: { router: "keep", hosts: ["alpha", "client"] } } as const;
    cluster = await SiteCluster.start({
      sites,
      publicHosts: ["gamma", "neighbour"],
      roundTripMs: 0,
      members: [],
    });
    const kernelFolder = join(cluster.folder, "kernels");
    await writeEchoGuest(kernelFolder, image);
    const config = { qemu: { executable: packages.executable, acceleration: "tcg", kernelFolder } };
    bridgeToLan(cluster.sites, "alpha", "br0");
    gamma = await cluster.found("gamma", { config });
    alpha = await cluster.join("alpha", (await gamma.call("invite", {})).token, { config });
    await cluster.formed();
  });
  afterAll(() => cluster?.stop());

  it("a host has no switch process before it needs a link", async () => {
    await succeeds(alpha, "network", "create", "office", "--lan", "br0");
    const vbds = [{ name: "root", sizeBytes: 8 << 20 }];
    const config = echoGuestConfig("office");
    await alpha.call("create", { name: "echo", hypervisor: "qemu", memoryBytes: 128 << 20, vbds, config });
    await untilGuestAnswers();
    expect([alpha, gamma].map(({ dataDir }) => existsSync(switchFolder(dataDir)))).toEqual([false, false]);
  });

  it("the destination has its link before the guest is frozen, and the guest keeps its address", async () => {
    await alpha.call("arm-fault", { point: "source-frozen", action: "stall:1000" });
    const migration = alpha.call("migrate", { domain: "echo", to: "gamma" });
    await expect.poll(() => readFileSync(alpha.logPath, "utf8")).toContain("fault point fires");
    const tapsAtFreeze = taps(gamma);
    await migration;
    expect(tapsAtFreeze).toHaveLength(1);
    await untilGuestAnswers();
  });

  it("killing both daemons loses no frame, and the next daemons keep the link", async () => {
    const before = [alpha, gamma].map((host) => [switchPid(host), taps(host)]);
    const pings = ping("-c400", "-i0.01", "-w60");
    await Promise.all([alpha.kill9(), gamma.kill9()]);
    await Promise.all([alpha.start(), gamma.start()]);
    const answered = [...(await pings).matchAll(/icmp_seq=(\d+)/g)].map(([, number]) => Number(number));
    expect(answered).toEqual(Array.from({ length: 400 }, (_, index) => index + 1));
    await cluster.formed();
    expect([alpha, gamma].map((host) => [switchPid(host), taps(host)])).toEqual(before);
  });

  it("a switch process that ends is replaced, and its link is made again", async () => {
    const [pid, [tap]] = [switchPid(gamma), taps(gamma)];
    process.kill(pid, "SIGKILL");
    await expect.poll(() => taps(gamma).filter((each) => each !== tap)).toHaveLength(1);
    await untilGuestAnswers();
    expect(switchPid(gamma)).not.toBe(pid);
  });

  it("after a failover, nothing leaves the old host from the guest's address", async () => {
    // This machine is on gamma's bridge, and sends from the guest's MAC address, as the old copy would.
    const { sites } = cluster;
    sites.ip("gamma", [
      `link add twin up master office type veth peer name twin netns ${sites.namespaceOf("neighbour")}`,
    ]);
    sites.ip("neighbour", [
      `link set twin address ${ECHO_GUEST.mac} up`,
      `addr add ${NEIGHBOUR_IP}/24 dev twin`,
    ]);
    const twin = await UdpProbe.open(sites.namespaceOf("neighbour"));
    const client = await UdpProbe.open(sites.namespaceOf("client"));
    const hears = (text: string): number => {
      twin.send(text, "192.168.1.255");
      return client.count(text);
    };
    await expect.poll(() => hears("before")).toBeGreaterThan(0);
    await gamma.kill9();
    await succeeds(alpha, "recover", "echo", "--adopt", "--reason", "gamma's daemon is dead");
    const port = (): string => sites.run("gamma", ["bridge", "fdb", "show", "br", "office"]);
    await expect.poll(port).toContain(`${ECHO_GUEST.mac} dev sj-`);
    for (let left = 10; left > 0; left--) hears("after");
    // The link keeps the order of frames, so those would arrive before this one from another address.
    await expect.poll(() => twin.count("after")).toBe(10);
    sites.ip("neighbour", ["link set twin address 52:54:00:00:00:60"]);
    await expect.poll(() => hears("another address")).toBeGreaterThan(0);
    expect(client.count("after")).toBe(0);
    await untilGuestAnswers();
  });

  it("the switch processes end with the last network", async () => {
    await gamma.start();
    await cluster.formed();
    const pids = [alpha, gamma].map(switchPid);
    await succeeds(alpha, "network", "remove", "office", "--force");
    await expect.poll(() => pids.filter(isRunning)).toEqual([]);
    expect([...taps(alpha), ...taps(gamma)]).toEqual([]);
  });
});
