/** Tests automatic failover in a cluster in which beta and delta run this version, and the others 5344a258. */

import { expect, onTestFinished, test } from "vitest";
import type { DomainDetail } from "../../node/contract/api.ts";
import { fencingFolder } from "../../node/data/leases/fencing-launch.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { killQuietly, processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { removeFuse } from "../../testnet/labs/failover/fuses.ts";
import { createDomain, expectUnharmed } from "./hosts.ts";
import { releasedProgram, whyMissing } from "./released-program.ts";

function untilShown(host: ClusterHost, holds: (seen: DomainDetail) => boolean): Promise<DomainDetail> {
  const look = async (): Promise<DomainDetail | undefined> => {
    const seen = await host.call("show", { domain: "web" });
    return seen.hostName === host.name && seen.state === "running" && holds(seen) ? seen : undefined;
  };
  return until(`web on ${host.name} as ${holds}`, look, { timeoutMs: 90_000 });
}

const isReady = ({ restart }: DomainDetail): boolean =>
  restart?.state === "ready" && restart.voters.every(({ answers }) => answers);

test.skipIf(whyMissing("5344a258"))(
  "both versions begin guards, hand leases on, and elect each other; a host outside the group says so",
  async () => {
    const cluster = await Cluster.start({
      names: ["alpha", "beta", "gamma", "delta"],
      build: await releasedProgram("5344a258"),
      config: { restart: { afterBootMs: 0 }, http: { listen: "none" } },
    });
    onTestFinished(() => cluster.stop());
    const [alpha, beta, gamma] = cluster.hosts as [ClusterHost, ClusterHost, ClusterHost];
    const delta = cluster.host("delta");
    for (const host of [beta, delta]) host.install("sources");
    await Promise.all([beta.restart(), delta.restart()]);
    await createDomain(alpha, "web", { fillBytes: 2 ** 20 });
    await alpha.call("protect", { domain: "web", host: "beta", everyMs: 10_000 });
    await alpha.call("guard", { domain: "web", witnesses: ["gamma"] });
    await untilShown(alpha, isReady);
    // The earlier version refuses beta's farewell.
    await beta.restart();
    await untilShown(alpha, isReady);

    await alpha.call("migrate", { domain: "web", to: "beta" });
    await beta.call("unguard", { domain: "web" });
    await beta.call("guard", { domain: "web", witnesses: ["gamma"] });
    await untilShown(beta, isReady);
    await beta.call("migrate", { domain: "web", to: "alpha" });
    await untilShown(alpha, isReady);

    await alpha.kill9();
    for (const pid of processesOf(alpha.dataDir)) killQuietly(pid);
    await removeFuse(fencingFolder(alpha.dataDir));
    const wantOf = async (host: ClusterHost, wanted: string) =>
      (await host.call("status", {})).wants.find(({ code }) => code === wanted);
    // Whether the takeover is over by then or not, no advice may be to recover by hand.
    const silent = await until("delta misses alpha", () => wantOf(delta, "HOST_SILENT"));
    expect(silent.remedy).not.toContain("sojourn recover");
    await untilShown(beta, () => true);
    await expectUnharmed(beta, "web");
    await until("beta reports the failover", () => wantOf(beta, "DOMAIN_RESTARTED"));
    expect(await until("delta reports it", () => wantOf(delta, "DOMAIN_RESTARTED"))).toMatchObject({
      says: expect.stringMatching(/^web restarted on beta .* because alpha was lost/),
      remedy: expect.stringContaining("--acknowledge web` on beta ends"),
    });
    await beta.call("acknowledge", { domain: "web" });
    await until("delta's notice ends", async () =>
      (await wantOf(delta, "DOMAIN_RESTARTED")) ? undefined : true,
    );
    const { problems, certificates } = await gamma.call("custody", { domain: "web" });
    expect([problems, certificates.at(-1)?.votedBy?.toSorted()]).toEqual([[], ["beta", "gamma"]]);
  },
);
