/** Tests domains that restart by themselves, with three daemons and the real times of a lease. */

import { rmSync, symlinkSync } from "node:fs";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import type { CustodyReport, DomainDetail, RecoverReport, Restarting } from "../../node/contract/api.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { runSojourn } from "../node/cli/run-sojourn.ts";
import { alpha, beta, gamma, isReady, runsOn, startThreeHosts, untilShown, web } from "./failover-stage.ts";
import { createDomain, expectUnharmed, losePower, refusal, sojourn, sojournJson } from "./hosts.ts";

startThreeHosts();

test("the domain of a lost host boots on the host with its copy, and the old owner does not run it again", async () => {
  await createDomain(alpha, web);
  const begun = await sojourn(alpha, "protect", web, "--failover", "--witness", "gamma");
  expect(begun.stdout, begun.stderr).toContain(`${web} has automatic failover. alpha, beta, gamma vote`);
  const before = await untilShown(alpha, isReady);
  expect(before).toMatchObject({
    protection: [{ hostName: "beta", everySeconds: 60 }],
    restart: { takesOver: "beta" },
  });
  expect((await sojourn(alpha, "list")).stdout).toMatch(/beta .* ago; failover/);
  expect(JSON.stringify(await alpha.call("metrics", {}))).toContain("restart_ready");

  await losePower(alpha);
  const lostAtMs = performance.now();
  // Each voter notices the loss by itself.
  for (const host of [gamma, beta])
    await untilShown(host, ({ restart }) => restart?.state === "electing" && restart.takesOver === "beta");
  const waits = await sojourn(beta, "recover", web, "--json");
  expect((JSON.parse(waits.stdout) as RecoverReport).advice).toMatch(
    /has automatic failover: .* beta takes over/,
  );
  await untilShown(beta, runsOn(beta));
  // The last grant was at most 2 s before the loss, and binds for 25 s.
  expect(performance.now() - lostAtMs).toBeGreaterThan(21_000);
  await expectUnharmed(beta, web);
  const { certificates, problems } = await sojournJson<CustodyReport>(beta, "history", web, "--verify");
  expect(problems).toEqual([]);
  expect(certificates).toMatchObject([{ kind: "adopted", fromName: "alpha", toName: "beta" }]);
  expect(certificates[0]!.votedBy?.toSorted()).toEqual(["beta", "gamma"]);
  expect((await beta.call("status", {})).wants.map(({ says }) => says)).toContain(
    `2 of 3 voters of ${web} answer, so the loss of one more suspends the VM`,
  );

  await alpha.start();
  await untilShown(alpha, runsOn(beta));
  const notice = new RegExp(
    `${web} restarted on beta at \\d\\d:\\d\\d, because alpha was lost; \\d+ s of writes are lost`,
  );
  const statusOn = async (host: ClusterHost): Promise<string> => (await sojourn(host, "status")).stdout;
  for (const host of [alpha, beta, gamma]) {
    await expect.poll(() => statusOn(host)).toMatch(notice);
    const events = async (): Promise<string> => JSON.stringify(await host.call("events", { domain: web }));
    await expect.poll(events).toMatch(notice);
    expect(await events()).not.toContain("moved");
  }
  expect(await statusOn(beta)).toContain(`\`sojourn migrate ${web} alpha\` on beta moves it back`);
  expect((await sojourn(gamma, "status", "--acknowledge", web)).stdout).toMatch(notice);
  for (const host of [alpha, beta, gamma]) await expect.poll(() => statusOn(host)).not.toMatch(notice);
  await refusal(alpha, ["recover", web, "--adopt", "--reason", "I want it back"], "DOMAIN_GUARDED");
  expect((await untilShown(beta, isReady)).restart?.takesOver).toBe("alpha");
  await expectUnharmed(beta, web);
  await sojournJson(beta, "destroy", web);
  await sojournJson(beta, "destroy", web, "--purge", "--only-copy");
  await untilShown(alpha, ({ restart }) => restart === undefined);
}, 480_000);

test("a replica with a long interval can take over soon after failover is enabled, and after a failover", async () => {
  await createDomain(alpha, web);
  const hasPoint = (host: string, generation: number) => (seen: DomainDetail) =>
    seen.protection?.find(({ hostName }) => hostName === host)?.point?.name.startsWith(`${generation}.`) ===
    true;
  await sojournJson(alpha, "protect", web, "--on", "gamma", "--every", "1h");
  await untilShown(alpha, hasPoint("gamma", 1));
  await sojournJson(alpha, "migrate", web, "beta");
  await sojournJson(beta, "protect", web, "--failover");
  expect((await untilShown(beta, isReady)).restart?.takesOver).toBe("gamma");

  await sojournJson(beta, "protect", web, "--on", "alpha", "--every", "1h");
  await untilShown(beta, (seen) => isReady(seen) && hasPoint("alpha", 2)(seen));
  await losePower(beta);
  const isElsewhere = (seen: DomainDetail): boolean => runsOn(alpha)(seen) || runsOn(gamma)(seen);
  const { hostName, generation } = await untilShown(alpha, isElsewhere);
  const [owner, other] = hostName === "alpha" ? [alpha, gamma] : [gamma, alpha];
  await untilShown(owner, hasPoint(other.name, generation));
  await untilShown(owner, ({ restart }) => restart?.takesOver === other.name);
}, 480_000);

test("a renamed domain with a larger disk restarts on the next host if the elected one cannot boot it", async () => {
  await createDomain(alpha, "shop");
  await sojournJson(alpha, "protect", "shop", "--on", "beta", "--every", "10s", "--failover");
  await sojournJson(alpha, "protect", "shop", "--on", "gamma", "--every", "15s");
  await sojournJson(alpha, "set", "shop", "--name", web);
  await sojournJson(alpha, "resize", web, "root", "40MiB");
  const changedAtMs = Date.now();
  const isFresh = ({ protection = [] }: DomainDetail): boolean =>
    protection.filter(({ point }) => point !== undefined && Date.parse(point.at) > changedAtMs).length === 2;
  await untilShown(alpha, (seen) => isReady(seen) && isFresh(seen));

  // beta's folder for guests is a link to a disk that is gone, so no guest starts there.
  rmSync(beta.runDir, { recursive: true });
  symlinkSync(join(beta.dataDir, "gone", "run"), beta.runDir);
  onTestFinished(async () => {
    await beta.kill9();
    rmSync(beta.runDir);
  });
  await losePower(alpha);
  const failed = await untilShown(beta, ({ restart }) => restart?.says.includes("failed to boot") === true);
  expect(failed).toMatchObject({ state: "crashed", restart: { state: "electing", takesOver: "gamma" } });
  expect(await untilShown(gamma, runsOn(gamma))).toMatchObject({ vbds: [{ sizeBytes: 40 << 20 }] });
  await expectUnharmed(gamma, web);
  await untilShown(beta, runsOn(gamma));
}, 480_000);

test("a guarded domain migrates, stops, crashes, and runs on an operator's word when its voters are lost", async () => {
  await createDomain(alpha, web);
  const on = await sojournJson<Restarting>(
    alpha,
    "protect",
    web,
    "--on",
    "beta",
    "--every",
    "10s",
    "--failover",
  );
  expect(on.restart).toMatchObject({ patience: 1, term: 1 });
  await refusal(alpha, ["release", web], "DOMAIN_GUARDED");
  expect((await refusal(alpha, ["leave"], "DOMAIN_GUARDED")).remedy).toContain(
    `\`sojourn migrate ${web} HOST\``,
  );
  const undo = ["setup", "--service", "--undo", "--yes", "--program", "/usr/bin/sojourn", "--data-dir", "/"];
  expect((await runSojourn([...undo, "--root", alpha.dataDir])).stderr).toMatch(
    new RegExp(`still has VMs: .*${web}`),
  );
  await refusal(alpha, ["protect", web, "--failover", "--witness", "gama"], "HOST_UNKNOWN");
  await untilShown(alpha, isReady);

  await sojournJson(alpha, "migrate", web, "gamma");
  await expectUnharmed(gamma, web);
  const moved = await untilShown(gamma, ({ restart }) => (restart?.leaseSeconds ?? 0) > 0);
  expect(moved.restart?.term).toBe(1);

  expect(await sojournJson(gamma, "stop", web)).not.toHaveProperty("notes");
  await untilShown(beta, ({ restart }) => restart?.state === "stopped");
  await sojournJson(gamma, "start", web);
  await untilShown(beta, ({ restart }) => restart?.state !== "stopped");

  const off = await sojournJson<Restarting>(gamma, "protect", web, "--no-failover");
  expect(off.restart).toBeUndefined();
  await untilShown(alpha, ({ restart }) => restart === undefined);
  const patient = await sojournJson<Restarting>(gamma, "protect", web, "--failover", "--patience", "3");
  expect(patient.restart?.leaseSeconds).toBeGreaterThan(24);
  const quick = await sojournJson<Restarting>(gamma, "protect", web, "--failover", "--patience", "1");
  expect(quick.restart?.leaseSeconds).toBeLessThanOrEqual(12);

  // Its host is back before the voters are free, so it boots where it was.
  await losePower(gamma);
  await gamma.start();
  expect(await untilShown(gamma, runsOn(gamma))).toMatchObject({ generation: moved.generation });

  await Promise.all([losePower(alpha), losePower(beta)]);
  await untilShown(gamma, ({ state, restart }) => state === "suspended" && restart?.state === "cut-off");
  expect((await sojourn(gamma, "list")).stdout).toContain("suspended, cut off");
  expect(await gamma.call("status", {})).toMatchObject({
    isFine: false,
    wants: expect.arrayContaining([expect.objectContaining({ code: "RESTART_STUCK" })]),
  });
  await refusal(gamma, ["protect", web, "--no-failover"], "DOMAIN_GUARDED");
  await refusal(gamma, ["revoke", "beta"], "DOMAIN_GUARDED");

  // An adoption that fails changes nothing: the guest goes on when a voter returns.
  const failed = await sojourn(gamma, "recover", web, "--adopt", "--point", "1.1", "--reason", "a typo");
  expect(failed.code).not.toBe(0);
  await alpha.start();
  await untilShown(gamma, runsOn(gamma));
  await losePower(alpha);
  await untilShown(gamma, ({ state }) => state === "suspended");
  await sojournJson(gamma, "recover", web, "--adopt", "--reason", "the others burnt down");
  expect((await untilShown(gamma, runsOn(gamma))).restart).toBeUndefined();
  await expectUnharmed(gamma, web);
}, 480_000);
