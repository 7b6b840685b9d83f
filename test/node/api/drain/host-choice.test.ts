/** Tests which host each VM of a drain gets, and how many hosts are asked for that. */

import { expect, test } from "vitest";
import { chooseHosts, type Traveller } from "../../../../node/api/drain/host-choice.ts";
import { Groups } from "../../../../node/control/labels/groups.ts";
import type { HostLabels } from "../../../../protocol/labels.ts";

const GIB = 2 ** 30;
const DRAINED = { maintenance: { sinceMs: 0, by: "anna" } };

type Host = Partial<HostLabels> & {
  memory?: number;
  disk?: number;
  warnings?: string[];
  refusal?: string;
  silence?: string;
};

async function plan(hosts: Record<string, Host>, vms: readonly Partial<Traveller>[], groups = new Groups()) {
  let requests = 0;
  const travellers = vms.map((vm, index): Traveller => {
    const id = `vm${index}`;
    return { id, name: id, memoryBytes: GIB, diskBytes: GIB, requires: {}, copies: [], ...vm };
  });
  const chosen = await chooseHosts(
    {
      hosts: Object.entries(hosts).map(([host, facts]) => ({
        ...facts,
        host,
        hostName: host,
        freeBytes: 99 * GIB,
      })),
      groups,
      labelsOf: (host) => ({ labels: {}, ...hosts[host] }),
      ask: async ({ memoryBytes, diskBytes, copies }, { host }) => {
        requests++;
        const { memory = 99, disk = 99, warnings = [], refusal } = hosts[host]!;
        if (refusal !== undefined) return { refusal };
        const room = [
          { pool: "memory", bytes: memoryBytes, spareBytes: memory * GIB },
          { pool: "disk space", bytes: diskBytes, spareBytes: disk * GIB },
        ];
        return { bytes: copies.includes(host) ? 4096 : diskBytes, room, warnings };
      },
    },
    travellers,
  );
  const choices = travellers.map(({ id }) => chosen.get(id)!);
  return {
    choices,
    requests,
    places: choices.map((choice) => ("to" in choice ? choice.to.host : choice.obstacleKind)),
  };
}

function many(count: number, host: Host = {}): Record<string, Host> {
  return Object.fromEntries(Array.from({ length: count }, (_, index) => [`h${index}`, host]));
}

const ON_A = { copies: ["a"] };
const BERLIN = { site: "berlin" };

test.each<[string, Record<string, Host>, Partial<Traveller>[], string[]]>([
  ["a copy attracts", { b: {}, a: {} }, [ON_A, ON_A], ["a", "a"]],
  ["equal hosts share", { a: {}, b: {} }, [{}, {}], ["a", "b"]],
  ["earlier moves take memory", { a: { memory: 2 }, b: {} }, [ON_A, ON_A, ON_A], ["a", "a", "b"]],
  ["earlier moves take space", { a: { disk: 1 } }, [{}, {}], ["a", "room"]],
  [
    "large VMs choose first",
    { a: { memory: 2 }, b: { memory: 1 } },
    [{}, { memoryBytes: 2 * GIB }],
    ["b", "a"],
  ],
  ["a warning outweighs a copy", { a: { warnings: ["old CPU"] }, b: {} }, [ON_A], ["b"]],
  ["a warning excludes no host", { a: { warnings: ["old CPU"] }, b: { refusal: "no" } }, [{}], ["a"]],
  ["maintenance excludes a host", { a: DRAINED, b: { refusal: "no" } }, [ON_A], ["hosts-out"]],
  ["all hosts are down", { a: { silence: "down" } }, [{}], ["hosts-out"]],
  ["the living hosts refuse", { a: { silence: "down" }, b: { refusal: "no" } }, [{}], ["other"]],
  ["a required label binds", { a: { labels: { site: "rome" } } }, [{ requires: BERLIN }], ["other"]],
  [
    "VMs with a rule choose first",
    { a: { labels: BERLIN, memory: 1 }, b: {} },
    [ON_A, { requires: BERLIN }],
    ["b", "a"],
  ],
  ["a group spreads if it can", { a: {}, b: {} }, Array(3).fill({ ...ON_A, group: "dns" }), ["a", "b", "a"]],
  ["the one host that agrees is found", { ...many(60, { refusal: "no" }), z: {} }, [{}], ["z"]],
])("%s", async (_, hosts, vms, places) => {
  expect((await plan(hosts, vms)).places).toEqual(places);
});

test("a choice says why, and an obstacle names each host's reason", async () => {
  const groups = new Groups();
  groups.put({ id: "ns1", name: "ns1", group: "dns" }, "a");
  const vm = { ...ON_A, group: "dns" };
  expect(
    (await plan({ a: { memory: 1.5 }, b: { memory: 1.5 }, c: DRAINED }, [vm, vm, vm], groups)).choices,
  ).toMatchObject([
    { to: { host: "b" }, why: "it has the fewest VMs of the same group", warnings: [] },
    {
      to: { host: "a" },
      why: "no other host can take the VM",
      warnings: ["it also has ns1 of the same group"],
    },
    {
      obstacle:
        "a and b: the other moves leave 512MiB of its memory, and the VM needs 1GiB; " +
        "c: it is in maintenance, which `sojourn undrain` there ends",
    },
  ]);
});

test("500 VMs spread evenly over 200 hosts, with one request for each VM", async () => {
  const { places, requests } = await plan(many(200), Array(500).fill({}));
  expect(requests).toBe(500);
  expect(new Set([...Map.groupBy(places, (host) => host).values()].map(({ length }) => length))).toEqual(
    new Set([2, 3]),
  );
});

test("a warning that all hosts give does not make the plan ask them all", async () => {
  expect((await plan(many(200, { warnings: ["old CPU"] }), [{}])).requests).toBe(5);
});

test("among equal hosts, a VM goes to the one with much more free memory", async () => {
  const choice = await chooseHosts(
    {
      hosts: ["beta", "gamma"].map((host) => ({
        host,
        hostName: host,
        freeBytes: host === "beta" ? 99 * GIB : 9 * GIB,
      })),
      groups: new Groups(),
      labelsOf: () => ({ labels: {} }),
      ask: async (_, { host }) => {
        const room = [{ pool: "memory", bytes: GIB, spareBytes: (host === "beta" ? 2 : 30) * GIB }];
        return { bytes: GIB, room, warnings: [] };
      },
    },
    [{ id: "web", name: "web", memoryBytes: GIB, diskBytes: GIB, requires: {}, copies: [] }],
  );
  expect(choice.get("web")).toMatchObject({ to: { host: "gamma" }, why: "it has the most free memory" });
});
