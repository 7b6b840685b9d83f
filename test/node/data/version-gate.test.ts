/** Tests that no VM, replica or check passes between two hosts of which one is too old. Only alpha knows the rule. */

import { existsSync } from "node:fs";
import { expect, test } from "vitest";
import type { VersionVerdict } from "../../../node/ipc/control-side.ts";
import { startHosts } from "./data-hosts.ts";

const GAP = { older: "beta", newer: "alpha", oldest: "0.6.0", version: "0.7.0" };
const WORDS =
  /beta runs a Sojourn before 0\.6\.0.*update beta to 0\.6\.0, or stop its VMs and install 0\.7\.0/;

async function stage() {
  const hosts = await startHosts();
  const beta: { is: VersionVerdict } = { is: "fits" };
  await hosts.alpha.stop();
  await hosts.alpha.start({ control: { verdictOn: async (host) => (host === "beta" ? beta.is : "fits") } });
  return { ...hosts, verdict: beta };
}

test.each(["alpha", "beta"] as const)(
  "no VM and no first replica leaves %s for the other host",
  async (name) => {
    const { alpha, beta, gamma, verdict } = await stage();
    const [from, to] = name === "alpha" ? [alpha, beta] : [beta, alpha];
    const id = await from.create();
    verdict.is = GAP;
    const told = ({ message, remedy }: Error & { remedy: string }) => `${message}; ${remedy}`;
    expect(await from.migrate(id, to).catch(told)).toMatch(WORDS);
    expect(await from.protect(id, to).catch(told)).toMatch(/beta runs a Sojourn before 0\.6\.0/);
    expect(await to.parts.metadata.domains.list()).toEqual([]);
    expect(await to.parts.metadata.journal.list()).toEqual([]);
    expect(existsSync(to.parts.paths.domainFolder(id))).toBe(false);
    await from.migrate(id, gamma);
  },
);

test.each(["alpha", "beta"] as const)(
  "a replica of %s's VM gets no point and no check until the update",
  async (name) => {
    const { alpha, beta, verdict } = await stage();
    const [from, to] = name === "alpha" ? [alpha, beta] : [beta, alpha];
    const id = await from.create();
    await from.protect(id, to);
    const before = await to.disk(id);
    await from.write(id, { block: 3, byte: 7 });
    verdict.is = "unknown";
    expect(await from.tryPoint(id)).toHaveLength(1);
    verdict.is = GAP;
    expect(await from.tryPoint(id)).toEqual([expect.stringMatching(WORDS)]);
    expect(JSON.stringify((await from.check(id)).filter(({ hostName }) => hostName === to.name))).toMatch(
      WORDS,
    );
    expect((await to.disk(id)).equals(before)).toBe(true);
    verdict.is = "fits";
    await from.point(id);
    expect((await to.disk(id)).equals(await from.disk(id))).toBe(true);
  },
);

test.each(["alpha", "beta"] as const)("a migration from %s that has begun reaches its end", async (name) => {
  const { alpha, beta, verdict } = await stage();
  const [from, to] = name === "alpha" ? [alpha, beta] : [beta, alpha];
  const id = await from.create();
  await from.write(id, { block: 3, byte: 7 });
  from.process.steps.on = () => {
    if (verdict.is !== "fits" || from.parts.migrations.outgoing(id)?.state.phase !== "handing-over")
      return undefined;
    verdict.is = GAP;
    from.cutLinks();
    return undefined;
  };
  await from.migrate(id, to);
  expect(verdict.is).toBe(GAP);
  expect((await to.disk(id))[3 * 4096]).toBe(7);
});
