/** Tests what hosts conclude from each other's probes, and what they warn of beforehand. */

import { describe, expect, test } from "vitest";
import { risksOn } from "../../../node/api/networks/failover-risks.ts";
import { guestRows } from "../../../node/api/networks/guest-rows.ts";
import { fullRelays } from "../../../node/api/ways/relay-quotas.ts";
import { faultOf } from "../../../node/control/networks/guest-faults.ts";
import { cardsOf } from "../../../node/hypervisors/cards.ts";
import type { HostPart } from "../../../protocol/networks/records.ts";
import { gatewayOf, hasStandIn, mayBeGateway, peersOf } from "../../../protocol/networks/roles.ts";
import { LAB, lan, OFFICE, viewOf } from "../control/networks/parts.ts";

const web = { name: "web", mac: "52:54:00:00:00:01", isRunning: true };
const guests = [web];
const exitFault = { reason: "eth1 has no carrier", remedy: "", isTotal: true };
const nameOf = (host: string): string => host;

function living(hosts: string) {
  const isActive = (host: string): boolean => hosts.includes(host);
  return { self: "onlooker", nameOf, isActive, isThere: isActive };
}

describe("why a VM is cut off", () => {
  const causes = (hosts: Record<string, Partial<HostPart>>, alive = "abc") =>
    guestRows(viewOf(OFFICE, hosts), living(alive)).map(({ problem }) => problem);

  test("the cable of its own exit counts, and neither another one nor a silent router", () => {
    const b = { guests, through: "a" };
    expect(causes({ a: { lan, exitFault }, b })).toEqual(["on a, eth1 has no carrier"]);
    expect(causes({ a: { lan }, b, c: { lan, exitFault } })).toEqual([undefined]);
    expect(causes({ a: { lan, exitFault: { ...exitFault, isTotal: false } }, b })).toEqual([undefined]);
    expect(causes({ a: { lan, exitFault, guests: [{ ...web, isRunning: false }] } })).toEqual([undefined]);
  });

  test("the tied hosts speak for a silent host, until its VM runs elsewhere", () => {
    const b = { guests, cutOff: { reason: "it has old news", remedy: "" } };
    expect(causes({ a: { lan }, b }, "a")).toEqual([undefined]);
    expect(causes({ a: { lan, down: ["b"] }, b }, "a")).toEqual(["b has no link to a"]);
    expect(causes({ a: { lan, down: ["b"], guests }, b }, "a")).toEqual([undefined]);
  });

  test("an isolated port reaches its LAN only on a tied host", () => {
    const xml = `<domain><devices><interface type='bridge'><mac address='${web.mac}'/><source bridge='office'/>
      <port isolated='yes'/></interface></devices></domain>`;
    const uuid = "00000000-0000-4000-8000-000000000000";
    const config = JSON.stringify({ uuid, xml, definition: xml });
    const card = { ...web, ...cardsOf({ hypervisor: "libvirt", config })[0]! };
    const faults = viewOf(OFFICE, { a: { lan }, b: {} }).parts.map((part) => faultOf(card, part, []));
    const remedy = expect.stringContaining(`virsh edit ${uuid}`);
    expect(faults).toEqual([undefined, { reason: expect.stringContaining("isolated port"), remedy }]);
  });
});

describe("the choice of the exit", () => {
  test("a host gives way only to a living one that is better off", () => {
    const givesWay = (b: Partial<HostPart>, isTotal: boolean, alive = "ab"): boolean =>
      hasStandIn(viewOf(OFFICE, { a: { lan }, b }), { self: "a", isTotal }, living(alive));
    expect([givesWay({ lan }, true), givesWay({ lan, router: "10.1.0.1" }, false)]).toEqual([true, true]);
    const stays = [
      givesWay({}, true),
      givesWay({ lan, exitFault }, true),
      givesWay({ lan }, false),
      givesWay({ lan }, true, "a"),
    ];
    expect(stays).not.toContain(true);
  });

  test("no host links with one that has lost its LAN and cannot be untied", () => {
    const hosts = { a: { lan, noExit: exitFault }, b: { lan } };
    expect(peersOf(viewOf(OFFICE, hosts), "b")).toEqual(["a"]);
    expect(peersOf(viewOf({ ...OFFICE, name: "br0" }, hosts), "b")).toEqual([]);
  });

  test("a gateway needs an attachment or a running VM, and an attached host comes first", () => {
    const off = [{ ...web, isRunning: false }];
    const able = { a: { guests }, b: { guests: [], isAttached: true } };
    const { parts } = viewOf(LAB, {
      ...able,
      replica: {},
      parked: { guests: off },
      stays: { guests: off, gatewaySinceMs: 1 },
    });
    expect(parts.filter(mayBeGateway).map(({ host }) => host)).toEqual(["a", "b", "stays"]);
    expect(gatewayOf(viewOf(LAB, able), living("ab"))).toBe("b");
  });
});

test("a failover that would leave the LAN behind is named, with the voter that avoids it", () => {
  const risks = (anna: Partial<HostPart>, voters: string[]): string[] => {
    const facts = { self: "a", name: "web", voters, majority: 2, site: ["a", "anna"], nameOf };
    return risksOn(viewOf(OFFICE, { a: { lan, guests }, anna }), facts).map(
      ({ says, remedy }) => `${says}; ${remedy}`,
    );
  };
  expect(risks({}, ["a", "anna", "c"])).toEqual([expect.stringContaining("only a is tied")]);
  expect(risks({ lan }, ["a", "b", "c"])).toEqual([
    expect.stringMatching(/voters b and c .* --witness anna/),
  ]);
  expect(risks({ lan }, ["a", "anna", "c"])).toEqual([]);
});

test("a relay is reported from 80 % of its monthly limit on", () => {
  const said = (mib: number) =>
    fullRelays({
      relays: [{ hostName: "hub", monthBytes: mib << 20, bytesMax: 100 << 20, diskBytesMax: 90 << 20 }],
    })[0]?.says;
  expect(said(79)).toBeUndefined();
  expect(said(80)).toMatch(/80MiB of its 100MiB.*stop at 90MiB.*frames stop at 100MiB/);
  expect(said(95)).toMatch(/have stopped.*frames stop at/);
});
