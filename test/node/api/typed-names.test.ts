import { describe, expect, test } from "vitest";
import type { ApiDeps } from "../../../node/api/deps.ts";
import { withTypedNames } from "../../../node/api/typed-names.ts";
import type { ApiCall } from "../../../node/contract/api.ts";
import { namedHost } from "../../../node/contract/named-host.ts";
import { NodeError } from "../../../node/errors/errors.ts";
import { nearestName } from "../../../node/system/nearest-name.ts";
import { domainRecord } from "../../contract/metadata-records.ts";
import { MemoryMetadata } from "../../storage/metadata/memory-metadata.ts";
import { published } from "./published.ts";
import { handlersOf } from "./test-daemon.ts";

const ID = "d8a1b2c3-4a55-4c2f-9a3c-7e0d9b110b8f";

/** Returns the domain that a method gets if the user types `query`. The host has the domain `web`, with the id above. */
async function meant(method: "destroy" | "show", query: string, elsewhere: readonly string[] = []) {
  const metadata = new MemoryMetadata();
  await metadata.domains.put(domainRecord({ id: ID, name: "web" }), { sync: true });
  const views = elsewhere.map((name) => ({ claim: { name, domain: `id-of-${name}` } }));
  const deps = { metadata, placements: published(() => views), hostName: "alpha" } as unknown as ApiDeps;
  const asked: string[] = [];
  const handler = ({ domain }: { domain: string }): never => {
    asked.push(domain);
    return undefined as never;
  };
  const handlers = withTypedNames(deps, handlersOf({ [method]: handler }));
  await handlers[method]({ domain: query }, {} as ApiCall<"destroy"> & ApiCall<"show">);
  return asked[0];
}

describe("a text that may be a name or the beginning of an id", () => {
  test("a mistyped name never changes a domain whose id begins so, but shows it", async () => {
    await expect(meant("destroy", "d8")).rejects.toMatchObject({
      code: "DOMAIN_UNKNOWN",
      message: 'no VM is called "d8"; did you mean "web"?',
    });
    expect(await meant("destroy", ID.slice(0, 8))).toBe(ID.slice(0, 8));
    expect(await meant("show", "d8")).toBe("d8");
  });

  test("it is the name of a domain on another host, if there is one", async () => {
    expect(await meant("destroy", "d8", ["d8"])).toBe("id-of-d8");
    expect(await meant("show", ID.slice(0, 8), [ID.slice(0, 8)])).toBe(`id-of-${ID.slice(0, 8)}`);
  });
});

test("an error about a vbd suggests one of the domain's own", async () => {
  const metadata = new MemoryMetadata();
  const vbds = [{ name: "root", sizeBytes: 4096 }];
  await metadata.domains.put(domainRecord({ name: "web", vbds }), { sync: true });
  const deps = { metadata, placements: published(() => []) } as unknown as ApiDeps;
  const map = (): never => {
    throw new NodeError("VBD_UNKNOWN", { domain: "web", vbd: "rooot" });
  };
  const asked = withTypedNames(deps, handlersOf({ map })).map({ domain: "web" }, {} as ApiCall<"map">);
  await expect(asked).rejects.toMatchObject({ detail: { nearest: "root" } });
});

test.each([
  ["betta", "beta"],
  ["bta", "beta"],
  ["ebta", "beta"],
  ["WEB", "web"],
  ["d9", "d8"],
  ["nowhere", undefined],
  ["x", undefined],
  ["", undefined],
])("the name that is most similar to %j is %j", (typed, name) => {
  expect(nearestName(typed, ["alpha", "beta", "web", "d8"])).toBe(name);
});

describe("a host is found", () => {
  const host = (tail: string, hostName: string, self = false) => ({
    host: `12D3KooW${tail}`,
    hostName,
    self,
  });
  const hosts = [host("Kaaa", "alpha", true), host("Kabb", "alpha"), host("Mccc", "gamma")];

  test("by its name, its id, or the beginning of its id, which is longer than what all ids share", () => {
    for (const query of ["gamma", "12D3KooWMccc", "12D3KooWMccc".slice(0, 12)])
      expect(namedHost(hosts, query).hostName).toBe("gamma");
    for (const query of ["1", "12D3KooW", "12D3KooWMcc", "gama", ""])
      expect(() => namedHost(hosts.slice(2), query)).toThrow(`no host is called "${query}"`);
  });

  test("by its id alone, if two have the same name: the error lists both", () => {
    expect(() => namedHost(hosts, "alpha")).toThrow(
      '"alpha" fits several hosts: 12D3KooWKaaa (this host), 12D3KooWKabb',
    );
    expect(namedHost(hosts, "12D3KooWKabb")).toBe(hosts[1]);
  });
});
