/** Tests a domain that three hosts protect by default: older points, an adoption from one, and the protection afterwards. */

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { afterEach, expect, test } from "vitest";
import type { Protection, RecoverReport } from "../../node/contract/api.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, expectUnharmed, refusal, sojourn, sojournJson } from "./hosts.ts";

let cluster: Cluster;
afterEach(() => cluster?.stop());

/** Waits until `asked` lists points on `hostName` for which `holds` is true, and returns their names. */
function untilKept(
  asked: ClusterHost,
  hostName: string,
  holds: (names: string[]) => boolean,
): Promise<string[]> {
  return until(`points on ${hostName} as ${holds}`, async () => {
    const rows: readonly Protection[] = await asked.call("points", { domain: "web" }).catch(() => []);
    const names = rows.find((row) => row.hostName === hostName)?.kept?.map(({ name }) => name) ?? [];
    return holds(names) ? names : undefined;
  });
}

test("a new domain is protected by default, goes on from an older point, and the other hosts follow its new owner", async () => {
  const protect = { on: ["alpha", "beta", "gamma"], everyMs: "10s", keep: 30 };
  cluster = await Cluster.start({ names: ["alpha", "beta", "gamma"], config: { protect } });
  const [alpha, beta, gamma] = [cluster.host("alpha"), cluster.host("beta"), cluster.host("gamma")];
  await createDomain(alpha, "web", { fillBytes: 2 ** 20 });
  // Any host lists the points of all. The first one may be from before the guest has filled its disk.
  const [, older] = await untilKept(gamma, "beta", (names) => names.length >= 3);
  const [onGamma] = await untilKept(alpha, "gamma", (names) => names.length > 0);
  expect((await alpha.call("replicas", {})).map(({ hostName }) => hostName).sort()).toEqual([
    "beta",
    "gamma",
  ]);
  const planned = await alpha.call("plan", { domain: "web" });
  expect(planned[0]).toMatchObject({ protection: { keep: 30 } });
  expect(planned[0]).not.toHaveProperty("refusal");
  // The owner publishes the age of a replica only now and then. Beta knows that of its own.
  const { replicas } = await beta.call("show", { domain: "web" });
  const newest = (await beta.call("points", { domain: "web" })).find(({ hostName }) => hostName === "beta");
  const listedSeconds = replicas.find(({ hostName }) => hostName === "beta")!.ageSeconds!;
  expect(listedSeconds).toBeLessThan(newest!.point!.ageSeconds + 15);
  await refusal(alpha, ["protect", "web", "--on", "beta", "--quiesce"], "GUEST_AGENT");

  // The guest lives on, as after a loss of the network.
  await alpha.kill9();
  const adopt = ["recover", "web", "--adopt", "--reason", "alpha burnt down", "--point"];
  await refusal(beta, [...adopt, "1.999"], "POINT_UNKNOWN");
  const { did } = await sojournJson<RecoverReport>(beta, ...adopt, older!);
  expect(did.join()).toContain(`(point ${older})`);
  await expectUnharmed(beta, "web");
  expect(await untilKept(beta, "gamma", ([newest]) => newest?.startsWith("2.") === true)).toContain(onGamma);

  await alpha.start();
  await untilKept(beta, "alpha", (names) => names.length > 1);
  const onAlpha = (await alpha.call("points", { domain: "web" }))[0]?.kept?.at(-1);
  expect(onAlpha).toMatchObject({ name: expect.stringMatching(/^1\./), ownEndUntil: expect.any(String) });
  expect((await alpha.call("show", { domain: "web" })).advice).toContain(`as point ${onAlpha?.name}`);

  expect(await sojournJson(beta, "migrate", "web", "gamma", "--drop-points")).toMatchObject({
    rung: "bitmaps",
  });
  await expectUnharmed(gamma, "web");
  const { protection } = await until("the protection on gamma", async () => {
    const shown = await gamma.call("show", { domain: "web" });
    return shown.protection === undefined ? undefined : shown;
  });
  expect(protection?.map(({ hostName, keep }) => `${hostName} ${keep}`).sort()).toEqual([
    "alpha 30",
    "beta 30",
  ]);
  const keptOn = async (host: ClusterHost) =>
    (await host.call("points", { domain: "web" })).find(({ hostName }) => hostName === host.name)?.kept ?? [];
  expect(await keptOn(gamma)).toEqual([]);

  // The domain moves back to the host that it was taken from, whose own end and older points stay readable.
  const backUp = async (name: string): Promise<Buffer> => {
    const folder = join(alpha.dataDir, "..", name);
    await sojournJson(alpha, "backup", "web", "--point", onAlpha!.name, "--to", folder);
    return readFileSync(join(folder, "root.raw"));
  };
  const ownEnd = await backUp("before");
  await sojournJson(gamma, "migrate", "web", "alpha");
  await expectUnharmed(alpha, "web");
  expect((await keptOn(alpha)).at(-1)).toMatchObject({
    name: onAlpha!.name,
    setAsideUntil: expect.any(String),
  });
  expect((await backUp("after")).equals(ownEnd)).toBe(true);
  expect((await sojourn(alpha, "purge", "web")).stdout).toMatch(/deleted .*points-/);
  expect(await keptOn(alpha)).toEqual([]);
}, 600_000);
