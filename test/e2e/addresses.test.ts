/**
 * Tests hosts whose addresses change while they run, as with DHCP, a VPN or a laptop. Each test continues from the state
 * in which the previous one ended.
 */

import { execFileSync } from "node:child_process";
import { readFile } from "node:fs/promises";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { Namespaces } from "../../testnet/labs/cluster/namespaces.ts";
import { mayNamespaces } from "../privileges.ts";
import { createDomain, expectUnharmed } from "./hosts.ts";

const SLOW = { bandwidthMaxBytesPerSecond: 64 << 10 };

describe.skipIf(!mayNamespaces())("a host's addresses change", () => {
  const networks = new Namespaces(["alpha", "beta"]);
  let cluster: Cluster;
  let alpha: ClusterHost;
  let beta: ClusterHost;

  beforeAll(async () => {
    networks.start();
    // More networks of containers than addresses can be announced.
    const bridges = Array.from({ length: 9 }, (_, index) => `br-0123456789a${index}`);
    networks.change(
      "alpha",
      bridges.flatMap((bridge, index) => [
        `link add ${bridge} type bridge`,
        `addr add 10.1.${index}.1/24 dev ${bridge}`,
        `link set ${bridge} up`,
      ]),
    );
    cluster = await Cluster.start({
      names: ["alpha", "beta"],
      place: (name) => ({ ...networks.place(name), ip: "0.0.0.0" }),
      config: { migration: { stallTimeoutMs: 5_000 } },
    });
    alpha = cluster.host("alpha");
    beta = cluster.host("beta");
    await createDomain(alpha, "web");
  });
  afterAll(async () => {
    await cluster?.stop();
    networks.stop();
  });

  /** Resolves when `from` reaches `to` at an address that contains `ip`. */
  async function finds(from: ClusterHost, to: ClusterHost, ip: string): Promise<void> {
    await until(`${from.name} finds ${to.name} at ${ip}`, async () => {
      const rows = await from.call("members", {});
      const row = rows.find(({ hostName }) => hostName === to.name);
      return row?.state === "alive" && row.addresses.some((each) => each.includes(`/${ip}/`))
        ? true
        : undefined;
    });
  }

  async function lostLinks(host: ClusterHost): Promise<number> {
    return (await readFile(host.logPath, "utf8")).split('"link lost"').length - 1;
  }

  test("a migration goes on when its destination, and then its source, gets another address", async () => {
    const moved = alpha.call("migrate", { domain: "web", to: "beta", options: SLOW });
    moved.catch(() => undefined);
    const sent = async (): Promise<number> =>
      (await alpha.call("show", { domain: "web" })).migration?.sentBytes ?? 0;
    const sendsOn = async (): Promise<void> => {
      const before = await sent();
      await until("it sends on", async () => ((await sent()) > before + (100 << 10) ? true : undefined));
    };
    await sendsOn();
    for (const [name, number] of [
      ["beta", 2],
      ["alpha", 1],
    ] as const) {
      const before = await lostLinks(alpha);
      networks.change(name, [
        `addr del 10.213.77.${number}/24 dev eth0`,
        `addr add 10.213.77.1${number}/24 dev eth0`,
      ]);
      await until("a link is lost", async () => ((await lostLinks(alpha)) > before ? true : undefined));
      await sendsOn();
    }
    await alpha.call("bandwidth", { domain: "web", bandwidth: [] });
    expect(await moved).toMatchObject({ from: "alpha", to: "beta", generation: 2 });
    await expectUnharmed(beta, "web");
  });

  test("hosts that change from IPv4 to IPv6 find each other, and domains move between them", async () => {
    networks.change("alpha", ["addr add fd77::1/64 dev eth0 nodad"]);
    networks.change("beta", ["addr add fd77::2/64 dev eth0 nodad"]);
    await Promise.all([finds(alpha, beta, "fd77::2"), finds(beta, alpha, "fd77::1")]);
    networks.change("alpha", ["addr del 10.213.77.11/24 dev eth0"]);
    networks.change("beta", ["addr del 10.213.77.12/24 dev eth0"]);
    // An old address is gone only when the member list has the new one. The next test needs that, because a host that
    // starts knows no other addresses.
    for (const [from, to] of [
      [alpha, beta],
      [beta, alpha],
    ] as const)
      await until(`${from.name} knows only IPv6 of ${to.name}`, async () => {
        const row = (await from.call("members", {})).find(({ hostName }) => hostName === to.name);
        return row?.state === "alive" && !row.addresses.some((each) => each.includes("10.213"))
          ? true
          : undefined;
      });
    await beta.call("migrate", { domain: "web", to: "alpha" });
    await expectUnharmed(alpha, "web");
  });

  test("a host is found that starts without an address, or wakes from sleep with another one", async () => {
    await beta.stop();
    networks.change("beta", ["addr del fd77::2/64 dev eth0"]);
    await beta.start();
    networks.change("beta", ["addr add fd77::3/64 dev eth0 nodad"]);
    await finds(alpha, beta, "fd77::3");
    await alpha.call("migrate", { domain: "web", to: "beta" });
    const asleep = beta.pids();
    for (const pid of asleep) process.kill(pid, "SIGSTOP");
    networks.change("beta", ["addr del fd77::3/64 dev eth0", "addr add fd77::4/64 dev eth0 nodad"]);
    await until("alpha misses beta", async () =>
      (await alpha.call("members", {})).some(({ state }) => state === "dead") ? true : undefined,
    );
    for (const pid of asleep) process.kill(pid, "SIGCONT");
    await finds(alpha, beta, "fd77::4");
    await beta.call("migrate", { domain: "web", to: "alpha" });
    await expectUnharmed(alpha, "web");
  });

  test("a domain moves although large packets get lost on the way, and the status says so", async () => {
    networks.narrow(1300);
    await alpha.call("migrate", { domain: "web", to: "beta" });
    await expectUnharmed(beta, "web");
    await until("alpha knows why", async () => {
      const { wants } = await alpha.call("status", {});
      return wants.some(({ code }) => code === "PATH_NARROW") ? true : undefined;
    });
  });

  test("a domain moves on that path also if the kernel gives the handshake up before the daemon does", async () => {
    const [program, ...within] = networks.place("beta").within!;
    execFileSync(program!, [...within, "sysctl", "-qw", "net.ipv4.tcp_retries2=4"]);
    await beta.call("migrate", { domain: "web", to: "alpha" });
    await expectUnharmed(alpha, "web");
  });
});
