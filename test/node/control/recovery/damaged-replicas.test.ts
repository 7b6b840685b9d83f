/** Tests which replica `recover --adopt` takes if one is damaged. Beta's is the newer one. */

import { expect, test } from "vitest";
import { type AdoptionDeps, refuseOlder } from "../../../../node/control/recovery/adoption-checks.ts";
import type { Testimony } from "../../../../protocol/recovery.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";

type Host = "beta" | "gamma";

function adoptOn(host: Host, { gammasGeneration = 3, althoughOlder = false } = {}): Promise<string[]> {
  const generations = { beta: 3, gamma: gammasGeneration };
  const held = {
    beta: { points: [{ name: "3.9", atMs: 9000 }], damagedBytes: 4096 },
    gamma: { points: [{ name: `${gammasGeneration}.4`, atMs: 4000 }], damagedBytes: 0 },
  };
  const deps = {
    self: host,
    metadata: new MemoryMetadata(),
    living: () => [host === "beta" ? "gamma" : "beta"],
    copiesOf: () => [],
    nameOf: (other: Host) => other,
    asker: { custody: async (other: Host) => ({ testimony: { replica: generations[other] } }) },
    pointsOf: async (other: Host) => held[other],
  } as unknown as AdoptionDeps;
  const mine = { host, replica: generations[host] } as Testimony;
  return refuseOlder(deps, "web", { mine, althoughOlder, point: undefined });
}

test("a damaged replica is refused, and both remedies lead out", async () => {
  await expect(adoptOn("beta")).rejects.toThrow(/is damaged.*adopt the VM on gamma.*--although-older/);
  expect(await adoptOn("gamma")).toEqual([
    expect.stringMatching(/^beta has a newer.*damaged and passed over/),
  ]);
  expect(await adoptOn("beta", { althoughOlder: true })).toEqual([]);
});

test("a sound copy of an earlier generation is not preferred", async () => {
  expect(await adoptOn("beta", { gammasGeneration: 2 })).toEqual([]);
  await expect(adoptOn("gamma", { gammasGeneration: 2 })).rejects.toThrow(/adopt the VM on beta/);
});
