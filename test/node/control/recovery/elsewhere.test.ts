/** Tests `recover` on a host that has no copy of the domain: its answer must name a host that has one. */

import { expect, test } from "vitest";
import { HostRefusal } from "../../../../node/control/peers/request.ts";
import { type ElsewhereDeps, recoverElsewhere } from "../../../../node/control/recovery/elsewhere.ts";

const web = { id: "d", name: "web", owner: "B" };
const names: Record<string, string> = { A: "alpha", B: "beta", C: "gamma" };

/**
 * `copies`: the hosts with a copy, as the domain's host has published them. `held`: the copies that the living hosts
 * themselves report.
 */
function partsWith(
  failure: Error,
  copies: readonly string[],
  held: Record<string, number | undefined> = {},
): ElsewhereDeps {
  const custody = async (host: string) => {
    const ends = { claim: undefined, outgoing: undefined, incoming: undefined, replica: held[host] };
    return { testimony: { host, guest: "none", isStopped: false, ...ends } as const, description: undefined };
  };
  return {
    hostName: "delta",
    asker: { recover: () => Promise.reject(failure), custody },
    nameOf: (host) => names[host]!,
    living: () => Object.keys(held),
    pointsOf: async () => ({ points: [] }),
    copiesOf: () => copies,
  };
}
const silent = new Error("connection refused");

test("if the domain's host is silent, `recover` names the hosts with a copy, and decides nothing", async () => {
  const report = await recoverElsewhere(partsWith(silent, ["C", "A"]), web, { isAdoption: false });
  expect(report).toMatchObject({ decision: "wait", where: "beta", did: [] });
  expect(report.advice).toContain("`sojourn recover web --adopt --reason TEXT` on gamma runs it");
  expect(report.advice).toContain("older ones are on alpha");
  const alone = await recoverElsewhere(partsWith(silent, []), web, { isAdoption: false });
  expect(alone.advice).toBe("nobody else is known to have a copy: bring beta up");
});

test("`recover` also finds copies that the domain's host has not reported, and names the newest first", async () => {
  const held = { A: 2, C: 3 };
  const report = await recoverElsewhere(partsWith(silent, [], held), web, { isAdoption: false });
  expect(report.advice).toMatch(/on gamma runs it .* older ones are on alpha/);
  await expect(recoverElsewhere(partsWith(silent, ["A"], held), web, { isAdoption: true })).rejects.toThrow(
    "gamma",
  );
});

test("if the domain's host refuses to recover it, `recover` gives that host's reason", async () => {
  const deps = partsWith(new HostRefusal("it is being migrated"), ["A"]);
  await expect(recoverElsewhere(deps, web, { isAdoption: false })).rejects.toMatchObject({
    code: "PEER_REFUSED",
    message: "beta refused: it is being migrated",
  });
});

test("`recover --adopt` on a host without a copy fails, and names the host on which to run it", async () => {
  const word = (copies: readonly string[]) =>
    recoverElsewhere(partsWith(silent, copies), web, { isAdoption: true });
  await expect(word(["A"])).rejects.toMatchObject({ code: "NO_COPY_HERE", remedy: "run this on alpha" });
  await expect(word([])).rejects.toMatchObject({ code: "NO_COPY_HERE", remedy: "bring beta up" });
});
