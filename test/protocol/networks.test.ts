/** Tests what hosts conclude from the records of networks. */

import { describe, expect, test } from "vitest";
import {
  type HostRecord,
  type NetworkDefinition,
  networksIn,
  networksOfHost,
  type Part,
} from "../../protocol/networks/records.ts";
import { gatewayOf, peersOf } from "../../protocol/networks/roles.ts";
import { freeSubnet, isGatewaySubnet, overlap } from "../../protocol/networks/subnets.ts";

const OFFICE: NetworkDefinition = { name: "office", createdBy: "a", createdAtMs: 5 };
const LAB = { ...OFFICE, subnet: "10.77.0.0/24" };
const LIMITED = { ...OFFICE, hosts: ["a", "b"] };
const lan = { bridge: "br0", subnets: [] };
const obstacle = { reason: "no", remedy: "none" };

function record(host: string, definition: NetworkDefinition, more: Partial<Part> = {}): HostRecord {
  const part = {
    id: "1",
    definition,
    added: [],
    isAttached: false,
    domains: 0,
    wantsLinks: false,
    down: [],
    ...more,
  };
  return { host, seq: 1, parts: [part], removed: [] };
}

function removal(host: string): HostRecord {
  return { host, seq: 2, parts: [], removed: ["1"] };
}

function only(...records: HostRecord[]) {
  const { networks } = networksIn(records, "onlooker");
  expect(networksIn(records.toReversed(), "onlooker").networks).toEqual(networks);
  return networks[0]!;
}

describe("who is in a network", () => {
  test("a host outside --hosts can neither take part, nor let itself in, nor remove the network", () => {
    const network = only(
      record("a", LIMITED),
      record("x", LIMITED, { added: ["x"], wantsLinks: true }),
      removal("y"),
    );
    expect([...network.hosts!]).toEqual(["a", "b"]);
    expect(network.parts.map(({ host }) => host)).toEqual(["a"]);
  });

  test("a host that was let in may let others in", () => {
    const network = only(record("a", LIMITED, { added: ["c"] }), record("c", LIMITED, { added: ["d"] }));
    expect([...network.hosts!]).toEqual(["a", "b", "c", "d"]);
  });

  test("a host that was let in stays when the record of the host that let it in is gone", () => {
    expect(networksIn([record("c", LIMITED, { added: ["c"] })], "c").networks).toHaveLength(1);
  });

  test("the old record of an absent host does not bring a removed network back", () => {
    expect(networksIn([record("a", LIMITED), removal("b")], "a")).toEqual({ networks: [], removed: ["1"] });
  });

  test("of two networks with one name, a host keeps its own, and a new host takes the older", () => {
    const records = [record("a", OFFICE), record("b", { ...OFFICE, createdAtMs: 4 }, { id: "2" })];
    const chosen = (host: string) =>
      networksOfHost(networksIn(records, host).networks, host).map(({ id }) => id);
    expect(["a", "b", "c"].map(chosen)).toEqual([["1"], ["2"], ["2"]]);
  });
});

describe("who links with whom", () => {
  const network = only(
    record("a", OFFICE, { lan }),
    record("b", OFFICE, { lan, wantsLinks: true }),
    record("c", OFFICE, { wantsLinks: true }),
    record("d", OFFICE),
    record("e", OFFICE, { wantsLinks: true, obstacle }),
    record("f", OFFICE, { lan, noExit: obstacle, wantsLinks: true }),
  );

  test("tied hosts do not link with each other, unless the tie of one does not work", () => {
    expect(peersOf(network, "a")).toEqual(["c", "f"]);
  });

  test("other hosts link with the tied ones, and with those that have VMs and the bridge", () => {
    expect(peersOf(network, "d")).toEqual(["a", "b", "c", "f"]);
  });
});

describe("who is the gateway", () => {
  const living = (active: string, linked = "") => ({
    isActive: (host: string) => active.includes(host),
    isThere: (host: string) => `${active}${linked}`.includes(host),
  });
  const network = only(
    record("a", LAB),
    record("b", LAB, { wantsLinks: true, noExit: obstacle }),
    record("c", LAB, { wantsLinks: true }),
    record("d", LAB, { wantsLinks: true }),
    record("e", LAB, { gatewaySinceMs: 7 }),
  );

  test("the gateway stays while its link is up, even without its daemon", () => {
    expect(gatewayOf(network, living("abcd", "e"))).toBe("e");
  });

  test("the first live host that has links and is able takes over", () => {
    expect(gatewayOf(network, living("abcd"))).toBe("c");
    expect(gatewayOf(network, living("abd", "c"))).toBe("d");
  });

  test("after a partition the older gateway stays", () => {
    const both = only(record("a", LAB, { gatewaySinceMs: 9 }), record("b", LAB, { gatewaySinceMs: 7 }));
    expect(gatewayOf(both, living("ab"))).toBe("b");
  });

  test("a network with a LAN has none", () => {
    expect(gatewayOf(only(record("a", OFFICE, { wantsLinks: true })), living("a"))).toBeUndefined();
  });
});

test("a gateway serves only whole private subnets, and a free one avoids those in use", () => {
  const wrong = [
    "8.8.8.0/24",
    "10.0.0.1/24",
    "10.0.0.0/8",
    "10.0.0.0/30",
    "10.0.256.0/24",
    "010.0.0.0/24",
    "10.0.0.0",
  ];
  expect(["172.31.0.0/16", "192.168.7.16/28", ...wrong].filter(isGatewaySubnet)).toEqual([
    "172.31.0.0/16",
    "192.168.7.16/28",
  ]);
  expect([overlap("10.1.0.0/16", "10.1.255.7/32"), overlap("10.1.0.0/16", "10.2.0.0/24")]).toEqual([
    true,
    false,
  ]);
  expect(freeSubnet(65_535, ["10.255.0.0/16", "10.0.0.0/23"])).toBe("10.0.2.0/24");
  expect(freeSubnet(0, ["10.0.0.0/8"])).toBeUndefined();
});
