/**
 * A cluster with both kinds of networks, and a Linux guest on each. `b1` reaches site `a` only through the relay `hub`.
 *
 *   pc ══ a1, a2 ── router-a ── hub ── router-b ── b1
 *
 * `office` extends a second LAN of `a1` and `a2` (══), 10.1.0.0/24. `pc` is that LAN's switch, router and client.
 * `lab` has a gateway, which forwards a port to its guest.
 */

import { execFile } from "node:child_process";
import { join } from "node:path";
import { promisify } from "node:util";
import type { StatusProblem } from "../../../node/contract/api.ts";
import { ECHO_GUEST, echoGuestConfig, writeEchoGuest } from "../../harness/links/echo-guest.ts";
import { until } from "../../harness/waiting.ts";
import { guestParts } from "../qemu/qemu-cluster.ts";
import type { SiteCluster, SiteClusterOptions } from "./site-cluster.ts";

export const NETWORK_SITES: SiteClusterOptions = {
  publicHosts: ["hub"],
  sites: { a: { router: "keep", hosts: ["a1", "a2", "pc"] }, b: { router: "random", hosts: ["b1"] } },
  roundTripMs: 0,
  members: [],
};

export const TIED: readonly string[] = ["a1", "a2"];
export const VM_HOSTS: readonly string[] = [...TIED, "b1"];
export const LAN_ROUTER = "10.1.0.1";
export const VMS = {
  web: { network: "office", mac: "52:54:00:00:00:50", ip: "10.1.0.50", router: LAN_ROUTER },
  db: { network: "lab", mac: "52:54:00:00:00:51", ip: "10.77.0.5", router: "10.77.0.1" },
} as const;
export type Vm = keyof typeof VMS;
export const VM_NAMES: readonly Vm[] = ["web", "db"];

const FORWARDED_PORT = 7007;
const BOOT_MS = 180_000;

export class NetworkLab {
  readonly cluster: SiteCluster;

  private constructor(cluster: SiteCluster) {
    this.cluster = cluster;
  }

  /** Forms the cluster in `NETWORK_SITES`. Resolves when both guests answer on `b1`. */
  static async start(cluster: SiteCluster): Promise<NetworkLab> {
    const lab = new NetworkLab(cluster);
    lab.#layLan();
    await lab.#form();
    const [a1, a2, b1] = [cluster.host("a1"), cluster.host("a2"), cluster.host("b1")];
    await a1.call("create-network", { network: "office", lan: "br0" });
    await a1.call("create-network", { network: "lab", subnet: "10.77.0.0/24" });
    await a2.call("attach-network", { network: "office", lan: "br0" });
    await a2.call("attach-network", { network: "lab" });
    await until("b1 has the networks", () => lab.run("b1", "ip link show lab").catch(() => undefined));
    for (const name of VM_NAMES) {
      const [vbds, config] = [
        [{ name: "root", sizeBytes: 1 << 20 }],
        echoGuestConfig(VMS[name].network, VMS[name]),
      ];
      await b1.call("create", { name, hypervisor: "qemu", memoryBytes: 128 << 20, vbds, config });
    }
    const ports = [{ protocol: "tcp", port: FORWARDED_PORT, toPort: ECHO_GUEST.port } as const];
    await b1.call("reserve-address", { network: "lab", domain: "db", ip: VMS.db.ip, ports });
    for (const vm of VM_NAMES) await lab.answers(vm);
    return lab;
  }

  async run(machine: string, script: string): Promise<string> {
    const [command = "", ...args] = [...this.cluster.sites.within(machine), "bash", "-ec", script];
    return (await promisify(execFile)(command, args)).stdout;
  }

  /** Whether a client gets an echo: from `web` in its LAN, and from `db` at the forwarded port of any host. */
  reaches(vm: Vm): Promise<boolean> {
    const echo = (client: string, ip: string, port: number): Promise<string> =>
      this.run(client, `timeout 1.5 bash -ec 'exec 3<>/dev/tcp/${ip}/${port}; echo >&3; read <&3'`);
    const atGateway = (host: string): Promise<string> =>
      echo(TIED.includes(host) ? "pc" : "router-b", this.cluster.sites.place(host).ip, FORWARDED_PORT);
    return Promise.any(
      vm === "web" ? [echo("pc", VMS.web.ip, ECHO_GUEST.port)] : VM_HOSTS.map(atGateway),
    ).then(
      () => true,
      () => false,
    );
  }

  async answers(vm: Vm): Promise<void> {
    await until(`${vm} answers`, async () => (await this.reaches(vm)) || undefined, { timeoutMs: BOOT_MS });
  }

  /** Returns the urgent problems in the host's `status` that name the VM. */
  async alarms(host: string, vm: Vm): Promise<StatusProblem[]> {
    const { wants } = await this.cluster.host(host).call("status", {});
    return wants.filter(
      ({ isUrgent, domain, domains }) => isUrgent && (domain === vm || domains?.includes(vm)),
    );
  }

  /** Changes the switch's port of a tied host: `down` pulls its cable, and `nomaster` leaves it its carrier. */
  setCable(host: string, change: "down" | "nomaster" | "master lan up"): void {
    this.cluster.sites.ip("pc", [`link set dev to-${host} ${change}`]);
  }

  #layLan(): void {
    const { sites } = this.cluster;
    // A port that is off the switch must be dead, although it is an interface of `pc`.
    sites.run("pc", [
      "sysctl",
      "-qw",
      "net.ipv4.conf.all.arp_ignore=1",
      "net.ipv6.conf.default.disable_ipv6=1",
    ]);
    sites.ip("pc", [
      "link add lan address 02:00:00:00:00:99 up type bridge",
      "address add 10.1.0.99/24 dev lan",
      `address add ${LAN_ROUTER}/24 dev lan`,
    ]);
    for (const [index, host] of TIED.entries()) {
      sites.ip("pc", [
        `link add to-${host} up master lan type veth peer name eth1 netns ${sites.namespaceOf(host)}`,
      ]);
      sites.ip(host, [
        "link add br0 up type bridge",
        "link set eth1 up master br0",
        `address add 10.1.0.${11 + index}/24 dev br0`,
        `route add default via ${LAN_ROUTER} metric 500`,
      ]);
    }
  }

  async #form(): Promise<void> {
    const { cluster } = this;
    const { packages, image } = await guestParts(() => undefined);
    const kernelFolder = join(cluster.folder, "kernels");
    await writeEchoGuest(kernelFolder, image);
    const qemu = { executable: packages.executable, acceleration: "tcg", kernelFolder };
    const config = { qemu, restart: { afterBootMs: 1000 } };
    const hub = await cluster.found("hub", { config: { ...config, relay: { bytesPerMonthMax: "100GiB" } } });
    const { token } = await hub.call("invite", { uses: VM_HOSTS.length });
    // The cluster's own traffic stays off the second LAN.
    const listening = (ip: string): string[] => ["--listen", `${ip}:4701`, "--data-listen", `${ip}:4702`];
    await Promise.all(
      VM_HOSTS.map((host) =>
        cluster.join(host, token, { config, args: listening(cluster.sites.place(host).ip) }),
      ),
    );
    await cluster.formed();
  }
}
