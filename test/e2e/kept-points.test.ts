/** Tests a domain that three hosts protect by default: older points, an adoption from one, and the protection afterwards. */

import { afterEach, expect, test } from "vitest";
import type { Protection, RecoverReport } from "../../node/contract/api.ts";
import { Cluster, type ClusterHost } from "../../testnet/cluster.ts";
import { killQuietly, processesOf } from "../../testnet/processes.ts";
import { until } from "../../testnet/waiting.ts";
import { createDomain, expectUnharmed, refusal, sojournJson } from "./hosts.ts";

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

test("a new domain is protected by default, goes on from an older point, and the third host follows its new owner", async () => {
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
  expect(planned[0]).toMatchObject({
    refusal: expect.stringContaining("--drop-points"),
    protection: { keep: 30 },
  });
  await refusal(alpha, ["protect", "web", "--on", "beta", "--quiesce"], "GUEST_AGENT");

  await alpha.kill9();
  for (const pid of processesOf(alpha.dataDir)) killQuietly(pid);
  const adopt = ["recover", "web", "--adopt", "--reason", "alpha burnt down", "--point"];
  await refusal(beta, [...adopt, "1.999"], "POINT_UNKNOWN");
  const { did } = await sojournJson<RecoverReport>(beta, ...adopt, older!);
  expect(did.join()).toContain(`(point ${older})`);
  await expectUnharmed(beta, "web");
  expect(await untilKept(beta, "gamma", ([newest]) => newest?.startsWith("2.") === true)).toContain(onGamma);

  const { message } = await refusal(beta, ["migrate", "web", "gamma"], "MIGRATION_REFUSED");
  expect(message).toContain("sojourn migrate web gamma --drop-points");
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
}, 240_000);
