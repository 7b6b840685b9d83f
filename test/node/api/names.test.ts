import { expect, test } from "vitest";
import type { ApiDeps } from "../../../node/api/deps.ts";
import { domainElsewhere, rowCalled } from "../../../node/api/names.ts";
import { presentDomain } from "../../../node/api/typed-names.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { domainRecord } from "../../contract/metadata-records.ts";
import { MemoryMetadata } from "../../storage/metadata/memory-metadata.ts";
import { published } from "./published.ts";
import { domainRow } from "./samples.ts";

type Claim = {
  domain: string;
  name?: string;
  host: string;
  generation?: number;
  state?: string;
  rivals?: number;
};

/**
 * Returns the other host on which alpha finds the domain `web`. `records` are the domains in alpha's journal.
 * `claims` are the domains that other hosts say they have.
 */
async function found({ records = [], claims = [] }: { records?: Partial<DomainRecord>[]; claims?: Claim[] }) {
  const metadata = new MemoryMetadata();
  for (const record of records) await metadata.domains.put(domainRecord(record), { sync: true });
  const views = claims.map(({ rivals = 0, ...claim }) => ({
    claim: { name: "web", generation: 1, state: "running", ...claim },
    others: Array.from({ length: rivals }, () => ({})),
  }));
  const peers = { views: () => [{ host: "beta" }, { host: "gamma" }] };
  const deps = {
    self: "alpha",
    metadata,
    placements: published(() => views.filter(({ claim }) => claim.state !== "gone")),
    peers,
  } as unknown as ApiDeps;
  return (await domainElsewhere(deps, "web"))?.host;
}

const replica = { id: "d", owner: "beta", generation: 4, state: "away" } as const;

test.each([
  ["no other host if no host knows this name", {}, undefined],
  [
    "no other host if alpha has it itself",
    { records: [{ id: "d", owner: "alpha" }], claims: [{ domain: "d", host: "beta" }] },
    undefined,
  ],
  ["the host that claims to have it", { claims: [{ domain: "d", host: "beta" }] }, "beta"],
  ["the host that alpha handed it over to, before any host claims it", { records: [replica] }, "beta"],
  [
    "the host that claims a newer generation than alpha's journal has",
    { records: [replica], claims: [{ domain: "d", host: "gamma", generation: 5 }] },
    "gamma",
  ],
  [
    "the host in alpha's journal, not the one that claims an older generation",
    { records: [replica], claims: [{ domain: "d", host: "gamma", generation: 3 }] },
    "beta",
  ],
  ["no host while two hosts claim it", { claims: [{ domain: "d", host: "beta", rivals: 1 }] }, undefined],
  [
    "no host if the one that claims it is no member",
    { claims: [{ domain: "d", host: "stranger" }] },
    undefined,
  ],
  ["no host if it was removed", { records: [{ ...replica, state: "gone" as const }] }, undefined],
  [
    "the host of a new VM of that name if the old one was removed",
    { records: [{ ...replica, state: "gone" as const }], claims: [{ domain: "e", host: "gamma" }] },
    "gamma",
  ],
])("on alpha, a search for the domain web finds %s", async (_, known, host) => {
  expect(await found(known)).toBe(host);
});

test("a name that two domains have is refused as ambiguous", async () => {
  const other = { domain: "e", host: "gamma" };
  await expect(found({ records: [replica], claims: [other] })).rejects.toMatchObject({
    code: "DOMAIN_AMBIGUOUS",
  });
  const both = { claims: [{ domain: "d", host: "beta" }, other] };
  await expect(found(both)).rejects.toMatchObject({ code: "DOMAIN_AMBIGUOUS" });
});

test.each([
  ["is removed, and another VM has it now", "gone", "web", "e"],
  ["is removed, and its id is asked for", "gone", "d", "d"],
  ["still exists", "away", "web", "web"],
] as const)("if the domain that alpha knows by a name %s, that one is found", async (_, state, query, id) => {
  const metadata = new MemoryMetadata();
  await metadata.domains.put(domainRecord({ ...replica, state }), { sync: true });
  const placements = published(() => [{ claim: { domain: "e", name: "web" }, others: [] }]);
  expect(await presentDomain({ metadata, placements } as unknown as ApiDeps, query)).toBe(id);
});

test("in a list, a name means this host's own domain, then one that exists, and never one of two", () => {
  const row = (id: string, host: string, state: "running" | "gone" = "running") => ({
    ...domainRow,
    id,
    host,
    hostName: host,
    state,
  });
  const beta = row("b", "beta");
  expect(rowCalled([row("g", "gamma"), row("a", "alpha")], "web", "alpha").id).toBe("a");
  expect(rowCalled([row("g", "gamma", "gone"), beta], "web", "alpha").id).toBe("b");
  expect(rowCalled([row("g", "gamma"), beta], "b", "alpha").id).toBe("b");
  expect(() => rowCalled([row("g", "gamma"), beta], "web", "alpha")).toThrow(
    '"web" fits several VMs: g (on gamma), b (on beta)',
  );
});
