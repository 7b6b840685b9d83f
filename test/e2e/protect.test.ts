/** Tests copies that are kept fresh while their domain runs, with real daemons: what is left when a host is lost. */

import { expect, test } from "vitest";
import type { DomainDetail, Protection, RecoverReport } from "../../node/contract/api.ts";
import type { FaultPoint } from "../../node/errors/fault-points.ts";
import { WasmHypervisor } from "../../node/test-guest/wasm-hypervisor.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { variants } from "../seeded.ts";
import {
  createDomain,
  expectUnharmed,
  losePower,
  sendPoints,
  sha256,
  sojourn,
  sojournJson,
  vbdPath,
} from "./hosts.ts";
import { shareCluster } from "./shared-cluster.ts";

let alpha: ClusterHost;
let beta: ClusterHost;
let web: string;
let id: string;

shareCluster({ names: ["alpha", "beta"] }, async (cluster, name) => {
  [alpha, beta, web] = [cluster.host("alpha"), cluster.host("beta"), name];
  ({ id } = await createDomain(alpha, web));
  await sojournJson(alpha, "protect", web, "--on", "beta", "--every", "10s");
});

/** Waits until beta has a point that was taken after this time, and returns it. */
function untilPoint(after = 0): Promise<NonNullable<Protection["point"]>> {
  return until(`a point from after ${new Date(after).toISOString()}`, async () => {
    const [copy] = await alpha.call("points", { domain: web });
    return copy?.point !== undefined && Date.parse(copy.point.at) > after ? copy.point : undefined;
  });
}

/** Begins a point during which `victim` is killed at the fault point. */
async function killInPoint(victim: ClusterHost, point: FaultPoint): Promise<void> {
  await victim.call("arm-fault", { point, action: "kill" });
  void alpha.call("send-points", { domain: web }).catch(() => undefined);
  await victim.exited();
}

async function adopt(): Promise<string> {
  const report = await sojournJson<RecoverReport>(
    beta,
    ...["recover", web, "--adopt", "--reason", "alpha burnt down"],
  );
  return report.did.join("; ");
}

/** Checks that beta has exactly what alpha's guest has on its disk. */
async function expectEqualCopies(): Promise<void> {
  // The guest stands still, so its disk stays as it is at the next point.
  const guests = new WasmHypervisor({ runDir: alpha.runDir });
  await guests.suspend(id);
  await untilPoint(Date.now());
  expect(sha256(await vbdPath(beta, web))).toBe(sha256(await vbdPath(alpha, web)));
  await guests.resume(id);
}

function untilShown(host: ClusterHost, holds: (seen: DomainDetail) => boolean): Promise<DomainDetail> {
  return until(`${web} on ${host.name} as ${holds}`, async () => {
    const seen = await host.call("show", { domain: web }).catch(() => undefined);
    return seen !== undefined && holds(seen) ? seen : undefined;
  });
}

test("a domain runs on from its last point when its host is lost, and that host gives it up when it returns", async () => {
  await untilPoint();
  await expectEqualCopies();
  const listed = await untilPoint();
  const [row] = await alpha.call("list", {});
  expect(row?.protection).toMatchObject([
    { hostName: "beta", everySeconds: 10, point: { name: listed.name } },
  ]);
  const metrics = await alpha.call("metrics", {});
  const samplesOf = (name: string) => metrics.find((family) => family.name === `sojourn_${name}`)?.samples;
  const labels = { domain: web, host: "beta" };
  const isYoung = expect.toSatisfy((seconds: number) => seconds > 0 && seconds < 20);
  expect(samplesOf("copy_age_seconds")).toEqual([{ labels, value: isYoung }]);
  expect(samplesOf("copy_late")).toEqual([{ labels, value: 0 }]);
  expect((await sojourn(alpha, "list")).stdout).toMatch(
    new RegExp(`REPLICATED TO.*\\n${web} .* beta \\d+ m?s ago`),
  );
  for (const command of ["show", "plan"])
    expect((await sojourn(alpha, command, web)).stdout).toMatch(
      /replicated to +beta every 10 s: point 1\.\d+/,
    );
  // The commands took time, so another point may have come.
  const last = await untilPoint(Date.now());
  await losePower(alpha);
  const waits = await sojourn(beta, "recover", web, "--json");
  expect({ code: waits.code, ...JSON.parse(waits.stdout) }).toMatchObject({
    code: 4,
    decision: "wait",
    did: [],
    adoption: { from: "replica" },
  });
  const [here] = await beta.call("points", { domain: web });
  expect(here?.point?.name).toBe(last.name);
  expect(await adopt()).toContain(`(point ${last.name})`);
  await expectUnharmed(beta, web);

  await alpha.start();
  await untilShown(alpha, ({ advice }) => advice.startsWith("FENCED"));
  await expectUnharmed(beta, web);
  // The protection goes on in the other direction, and alpha's last state stays as a point.
  await until("a point on alpha", async () => {
    const [copy] = await beta.call("points", { domain: web });
    return copy?.point;
  });
  expect(await alpha.call("left-over", {})).toMatchObject([{ reason: expect.stringContaining("adopted") }]);
  await sojournJson(beta, "migrate", web, "alpha");
  await expectUnharmed(alpha, web);
  expect(await alpha.call("left-over", {})).toMatchObject([{ reason: expect.stringContaining("set aside") }]);
  await sojournJson(alpha, "purge", web);
  expect(await alpha.call("left-over", {})).toEqual([]);
  expect(await sojournJson(alpha, "protect", web, "--off", "beta")).toMatchObject({ protection: [] });
  expect((await alpha.call("show", { domain: web })).replicas).toMatchObject([{ hostName: "beta" }]);
});

test.each<{ point: FaultPoint; isNext: boolean }>([
  ...variants(["destination-point-before-whole", "destination-point-arriving"]).map((point) => ({
    point,
    isNext: false,
  })),
  { point: "destination-point-whole", isNext: true },
])("the last whole point boots if its host was killed at $point", async ({ point, isNext }) => {
  const last = await untilPoint();
  await killInPoint(beta, point);
  await losePower(alpha);
  await beta.start();
  const did = await adopt();
  if (isNext) expect(did).toMatch(new RegExp(`\\(point 1\\.${Number(last.name.split(".")[1]) + 1}\\)`));
  else expect(did).toContain(`(point ${last.name})`);
  await expectUnharmed(beta, web);
});

test("a kill of either daemon harms neither the guest nor the next point", async () => {
  await untilPoint();
  await killInPoint(alpha, "source-point-sending");
  await alpha.start();
  await untilShown(alpha, ({ state }) => state === "running");
  await expectUnharmed(alpha, web);
  await expectEqualCopies();
  await killInPoint(beta, "destination-point-arriving");
  await beta.start();
  await expectEqualCopies();
  await expectUnharmed(alpha, web);
});

test("a protected domain migrates to its copy by changed blocks, and its protection goes along", async () => {
  await untilPoint();
  const [planned] = await alpha.call("plan", { domain: web });
  const byPoint = { rung: "bitmaps", reason: expect.stringMatching(/^replica of point 1\.\d+/) };
  expect(planned?.vbds).toMatchObject([byPoint]);
  expect(await sojournJson(alpha, "migrate", web, "beta")).toMatchObject(byPoint);
  await expectUnharmed(beta, web);
  await until("a point on alpha", async () => {
    const [copy] = await beta.call("points", { domain: web });
    return copy?.hostName === "alpha" && copy.everySeconds === 10 ? copy.point : undefined;
  });
  expect(await sojournJson(beta, "migrate", web, "alpha")).toMatchObject({ rung: "bitmaps" });
  await expectUnharmed(alpha, web);
  await expectEqualCopies();

  // The last point of a stopped domain lacks nothing.
  const beforeStop = Date.now();
  await alpha.call("stop", { domain: web });
  await untilPoint(beforeStop);
  expect(sha256(await vbdPath(beta, web))).toBe(sha256(await vbdPath(alpha, web)));
  await sojournJson(alpha, "protect", web, "--off", "all");
  expect(await sojournJson(alpha, "migrate", web, "beta")).toMatchObject({
    rung: "bitmaps",
    blocksChanged: 0,
  });
  // An earlier stay's schedule does not come back.
  expect((await beta.call("show", { domain: web })).protection).toBeUndefined();
});

test("`--failover` keeps a schedule, and a refusal says what has changed", async () => {
  const protect = (...args: string[]) => sojourn(alpha, "protect", web, ...args);
  const schedules = () => alpha.call("points", { domain: web });
  await protect("--on", "beta", "--every", "10s", "--keep", "24");
  // Two hosts are too few for failover.
  for (const host of ["beta", beta.hostId]) {
    expect((await protect("--on", host, "--failover")).stderr).not.toContain("replication");
    expect(await schedules()).toMatchObject([{ everySeconds: 10, keep: 24 }]);
  }
  await protect("--on", "beta", "--bandwidth", "1GiB");
  expect((await protect("--on", "beta", "--no-quiesce")).stdout).toContain("10 s, keeps 24, at most 1GiB/s");
  await protect("--on", "beta", "--bandwidth", "unlimited");
  await untilPoint();
  await sendPoints(alpha, web);
  await until("beta has two points", async () => (await schedules())[0]?.kept?.[1]);
  const { code, stderr } = await protect("--on", "beta", "--keep", "1", "--failover");
  expect(code).toBe(1);
  expect(stderr).toMatch(/three hosts.*replication to beta was changed.*beta deletes the recovery point/);
});

test("the plan and the drain name the points that a second visit deletes", async () => {
  await alpha.call("protect", { domain: web, host: "beta", everyMs: 10_000, keep: 2 });
  await untilPoint();
  await sendPoints(alpha, web);
  expect(await sojournJson(alpha, "migrate", web, "beta")).not.toHaveProperty("pointsLost");
  await sojournJson(beta, "migrate", web, "alpha");
  await untilShown(alpha, ({ protection }) => protection?.[0]?.point?.name.startsWith("3.") === true);
  const drain = async (...more: string[]) => (await sojourn(alpha, "drain", "--nearest", ...more)).stdout;
  expect(await drain("--dry-run")).toMatch(/beta would delete the recovery points 1\.\d+ to 1\.\d+/);
  expect(await drain()).toMatch(/beta has deleted the recovery points 1\.\d+ to 1\.\d+/);
  await alpha.call("maintenance", { on: false });
});

// This test is the last one, because it revokes beta.
test("a purged copy of a domain that is off is made again, and a revoked host's schedule can be ended", async () => {
  await alpha.call("stop", { domain: web });
  await untilShown(alpha, ({ protection }) => protection?.[0]?.isLast === true);
  await sojournJson(beta, "destroy", web, "--purge");
  const purgedAt = Date.now();
  await alpha.call("protect", { domain: web, host: "beta", everyMs: 10_000 });
  await untilPoint(purgedAt);
  expect(sha256(await vbdPath(beta, web))).toBe(sha256(await vbdPath(alpha, web)));

  await alpha.call("revoke", { host: "beta", force: true });
  await alpha.call("start", { domain: web });
  const { protection } = await untilShown(alpha, (seen) => seen.protection?.[0]?.isFailing === true);
  expect(protection?.[0]?.late).toMatch(
    new RegExp(`^beta was revoked.*\`sojourn end replication ${web} beta\``),
  );
  expect(await sojournJson(alpha, "protect", web, "--off", "beta")).toMatchObject({ protection: [] });
});
