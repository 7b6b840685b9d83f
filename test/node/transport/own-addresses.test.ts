/** Tests the order in which a host announces its addresses, with the kernel's tables of hosts as people have them. */

import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { Listener } from "@libp2p/interface";
import { multiaddr } from "@multiformats/multiaddr";
import { afterEach, beforeEach, expect, test } from "vitest";
import { inOrder, ipOf, type Known, OwnAddresses, ranksOf } from "../../../node/transport/own-addresses.ts";

let root: string;
beforeEach(() => {
  root = mkdtempSync(join(tmpdir(), "sj-addresses-"));
  mkdirSync(join(root, "proc/net"), { recursive: true });
});
afterEach(() => rmSync(root, { recursive: true }));

function table(name: string, rows: readonly string[]): void {
  writeFileSync(join(root, "proc/net", name), `${rows.join("\n")}\n`);
}

const ROUTES_HEAD = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT";

/** `networks`: the interfaces and their addresses, in the kernel's order. */
function order(networks: Record<string, readonly string[]>): string[] {
  const known = Object.entries(networks).flatMap(([interfaceName, list]) =>
    list.map((address, index): Known => {
      const family = address.includes(":");
      const isFurther = list.slice(0, index).some((earlier) => earlier.includes(":") === family);
      return { address, interfaceName, isInternal: interfaceName === "lo", isFurther };
    }),
  );
  const all = known.map(({ address }) =>
    multiaddr(`/ip${address.includes(":") ? 6 : 4}/${address}/tcp/4701`),
  );
  return inOrder(all, ranksOf(known, { root })).map((address) => address.toString().split("/")[2]!);
}

test("the network with the default route comes first, then other networks, then those of containers", () => {
  table("route", [
    ROUTES_HEAD,
    "wlan0 00000000 0101A8C0 0003 0 0 600 00000000 0 0 0",
    "eth1 00000000 0100000A 0003 0 0 100 00000000 0 0 0",
    "eth1 0000000A 00000000 0001 0 0 100 00FFFFFF 0 0 0",
    "docker0 000011AC 00000000 0001 0 0 0 0000FFFF 0 0 0",
  ]);
  const containers = Object.fromEntries(
    Array.from({ length: 8 }, (_, index) => [`br-0123456789a${index}`, [`172.${18 + index}.0.1`]]),
  );
  expect(
    order({
      lo: ["127.0.0.1", "::1"],
      docker0: ["172.17.0.1"],
      ...containers,
      wg0: ["10.8.0.2"],
      wlan0: ["192.168.1.7"],
      eth1: ["10.0.0.5", "10.0.0.6"],
    }).slice(0, 5),
  ).toEqual(["10.0.0.5", "192.168.1.7", "10.0.0.6", "10.8.0.2", "172.17.0.1"]);
});

test("a lasting IPv6 address comes before one that is replaced every day; one that another machine has is left out", () => {
  const zeros = "0".repeat(32);
  table("ipv6_route", [
    `${zeros} 00 ${zeros} 00 fe800000000000000000000000000001 00000400 00000002 00000000 00000003 eth0`,
    `${zeros} 00 ${zeros} 00 ${zeros} ffffffff 00000001 00000000 00200200 lo`,
  ]);
  table("if_inet6", [
    "20010db8000000000000000000000bad 02 40 00 48 eth0",
    "20010db8000000000000000000000aaa 02 40 00 01 eth0",
    "20010db8000000000000000000000005 02 40 00 80 eth0",
  ]);
  expect(
    order({
      lo: ["::1"],
      eth1: ["fd00::5"],
      eth0: ["2001:db8::bad", "2001:db8::aaa", "2001:db8::5"],
    }),
  ).toEqual(["2001:db8::5", "2001:db8::aaa", "fd00::5", "::1"]);
});

test("a public address is announced, and one that was set by hand stays as it is", () => {
  const listener = { getAddrs: () => [multiaddr("/ip4/8.8.4.4/tcp/4701")] } as unknown as Listener;
  const found = new OwnAddresses("12D3KooWPyVob25DnaKJ37kMJYCFt6DzBoD32H1Nr53VVY2Mzsjq", undefined);
  found.listening(listener);
  expect(found.all()).toEqual([
    "/ip4/8.8.4.4/tcp/4701/p2p/12D3KooWPyVob25DnaKJ37kMJYCFt6DzBoD32H1Nr53VVY2Mzsjq",
  ]);
  const typed = ["/dns4/alpha.example.org/tcp/9", "/ip4/10.0.0.5/tcp/4701"];
  const set = new OwnAddresses("12D3KooWPyVob25DnaKJ37kMJYCFt6DzBoD32H1Nr53VVY2Mzsjq", typed);
  set.listening(listener);
  expect(set.all().map((address) => address.split("/p2p/")[0])).toEqual(typed);
});

test("the kernel is asked again only for a refresh or a new listener, and the router's address is always new", () => {
  let ip = "192.0.2.1";
  let outer: string | undefined;
  const listenerOn = (port: number) =>
    ({ getAddrs: () => [multiaddr(`/ip4/${ip}/tcp/${port}`)] }) as unknown as Listener;
  const own = new OwnAddresses(
    "12D3KooWPyVob25DnaKJ37kMJYCFt6DzBoD32H1Nr53VVY2Mzsjq",
    undefined,
    () => outer,
  );
  own.listening(listenerOn(1));
  expect(own.all().map(ipOf)).toEqual(["192.0.2.1"]);
  [ip, outer] = ["192.0.2.2", "/ip4/198.51.100.1/tcp/9"];
  expect(own.all().map(ipOf)).toEqual(["192.0.2.1", "198.51.100.1"]);
  expect(own.refreshed().map(ipOf)).toEqual(["192.0.2.2", "198.51.100.1"]);
  own.listening(listenerOn(2));
  expect(own.all()).toHaveLength(3);
});
