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
    self: "D",
    isMember: () => true,
    hostName: "delta",
    asker: { ask: () => Promise.reject(failure), custody },
    nameOf: (host) => names[host]!,
    living: () => Object.keys(held),
    pointsOf: async () => ({ points: [] }),
    copiesOf: () => copies,
  };
}
const silent = new Error("connection refused");

/** These hosts have a copy and are alive, but do not answer in time. */
function withSlow(copies: readonly string[]): ElsewhereDeps {
  const fail = (): Promise<never> => Promise.reject(silent);
  return { ...partsWith(silent, copies), asker: { ask: fail, custody: fail }, living: () => copies };
}

test("if the domain's host is silent, `recover` names the hosts with a copy, and decides nothing", async () => {
  const report = await recoverElsewhere(withSlow(["C", "A"]), web, { isAdoption: false });
  expect(report).toMatchObject({ decision: "wait", where: "beta", did: [] });
  expect(report.advice).toContain("`sojourn recover web --adopt --reason TEXT` on gamma runs it");
  expect(report.advice).toContain("older ones are on alpha");
});

test.each([
  ["there is none", partsWith(silent, []), "bring beta up. If that is not possible, "],
  ["its host is down too", partsWith(silent, ["C"]), "bring beta or gamma up. If that is not possible, "],
  [
    "it was deleted",
    partsWith(silent, ["C", "D"], { C: undefined }),
    "bring beta up. If that is not possible, ",
  ],
  ["both hosts are revoked", { ...partsWith(silent, ["C"]), isMember: () => false }, ""],
])("`recover` names a backup, and no replica, if %s", async (_, deps, first) => {
  expect((await recoverElsewhere(deps, web, { isAdoption: false })).advice).toBe(
    `no host that answers has a replica: ${first}\`sojourn restore web --from FOLDER\` brings it back from a backup`,
  );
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
  const word = (copies: readonly string[]) => recoverElsewhere(withSlow(copies), web, { isAdoption: true });
  await expect(word(["A"])).rejects.toMatchObject({ code: "NO_COPY_HERE", remedy: "run this on alpha" });
  await expect(word([])).rejects.toMatchObject({
    code: "NO_COPY_HERE",
    remedy: "bring beta up; `sojourn recover web` says what else can be done",
  });
});
