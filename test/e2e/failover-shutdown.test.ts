/** Tests a VM with automatic failover while its voters, or all hosts, are shut down in order, as a UPS does it. */

import { afterAll, beforeAll, expect, test } from "vitest";
import type { DomainDetail } from "../../node/contract/api.ts";
import { ControlClient } from "../../node/contract/client.ts";
import { fencingFolder } from "../../node/data/leases/fencing-launch.ts";
import { readSaved } from "../../node/fencing/orders.ts";
import { TIMES } from "../../protocol/failover/claim.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { removeFuse } from "../../testnet/labs/failover/fuses.ts";
import { runSojourn } from "../node/cli/run-sojourn.ts";
import { createDomain, expectUnharmed, refusal, sojourn } from "./hosts.ts";

let cluster: Cluster;
let alpha: ClusterHost;
let voters: ClusterHost[];

beforeAll(async () => {
  // The move that `drain` begins has to last until its destination is gone.
  const config = { migration: { bandwidthMaxBytesPerSecond: "128KiB" } };
  cluster = await Cluster.start({ names: ["alpha", "beta", "gamma"], config });
  alpha = cluster.host("alpha");
  voters = [cluster.host("beta"), cluster.host("gamma")];
  await createDomain(alpha, "web", { fillBytes: 2 ** 20 });
  await alpha.call("protect", { domain: "web", host: "beta", everyMs: 3_600_000 });
  await alpha.call("guard", { domain: "web" });
  await untilReady();
});
afterAll(() => cluster?.stop());

function untilShown(holds: (seen: DomainDetail) => boolean): Promise<DomainDetail> {
  return until(`web as ${holds}`, async () => {
    const seen = await alpha.call("show", { domain: "web" });
    return holds(seen) ? seen : undefined;
  });
}

function untilReady(): Promise<DomainDetail> {
  return untilShown(
    ({ state, restart }) =>
      state === "running" && restart?.state === "ready" && restart.voters.every(({ answers }) => answers),
  );
}

function suspendAtMs(): number {
  return Object.values(readSaved(fencingFolder(alpha.dataDir)).order.wicks)[0]!.suspendAtMs;
}

test("a host takes no VM while it is shutting down", async () => {
  const drain = await ControlClient.connect({ socketPath: voters[0]!.socketPath });
  await drain.call("host-stopping", {});
  const { message } = await refusal(alpha, ["migrate", "web", "beta"], "HOST_UNFIT");
  expect(message).toContain("it is shutting down");
  await drain.close();
  const refusalOf = async (): Promise<string | undefined> =>
    (await alpha.call("plan", { domain: "web" })).find(({ hostName }) => hostName === "beta")?.refusal;
  await expect.poll(refusalOf).toBeUndefined();
});

test("the guest runs on when its voters have shut down, and failover resumes when they are back", async () => {
  await Promise.all(voters.map((host) => host.stop()));
  const lastLeaseMs = suspendAtMs();
  await until("a whole lease has passed", () => suspendAtMs() > lastLeaseMs + TIMES.endMs || undefined);
  await expectUnharmed(alpha, "web");
  expect((await sojourn(alpha, "list")).stdout).toContain("running, failover paused");
  expect((await sojourn(alpha, "status")).stdout).toContain("web would not fail over: failover is paused");
  await refusal(alpha, ["protect", "web", "--no-failover"], "DOMAIN_GUARDED");
  await Promise.all(voters.map((host) => host.start()));
  await untilReady();
  const seenByBeta = async (): Promise<string | undefined> =>
    (await voters[0]!.call("show", { domain: "web" })).restart?.state;
  await expect.poll(seenByBeta).toBe("ready");
});

test("if all hosts shut down during the VM's move, its guest is shut down in order, and runs again afterwards", async () => {
  const drained = runSojourn(["drain"], { socketPath: alpha.socketPath, env: { SERVICE_RESULT: "success" } });
  await untilShown(({ migration }) => migration?.phase === "pre-copy");
  await Promise.all(voters.map((host) => host.stop()));
  expect(await drained).toMatchObject({
    code: 0,
    stdout: expect.stringMatching(/^stopped web: beta cannot be reached [^;]*\n$/),
  });
  await alpha.stop();
  // The last lease goes with the power.
  await removeFuse(fencingFolder(alpha.dataDir));

  // alpha is up first, so its `undrain` gets no lease yet.
  await alpha.start();
  expect((await sojourn(alpha, "undrain")).stdout).toContain("it starts as soon as a majority");
  await voters[1]!.start();
  await untilShown(({ state }) => state === "running");
  await expectUnharmed(alpha, "web");
});
