/** Tests `sojourn recover` with real daemons: what it finds, what it does, and that the guest loses nothing. */

import { existsSync } from "node:fs";
import { expect, test } from "vitest";
import type { CustodyReport, DomainDetail, HistoryRow, RecoverReport } from "../../node/contract/api.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { guestFigures } from "../../testnet/harness/guest.ts";
import { processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, expectUnharmed, losePower, sojourn, sojournJson } from "./hosts.ts";
import { shareCluster } from "./shared-cluster.ts";

let alpha: ClusterHost;
let beta: ClusterHost;
let web: string;

shareCluster({ names: ["alpha", "beta"] }, async (cluster, name) => {
  [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  web = name;
  await createDomain(alpha, web);
});

/**
 * Starts a migration in which alpha dies at the worst moment: it has recorded that the domain belongs to beta, but
 * has not told beta yet.
 */
async function interruptHandover(): Promise<void> {
  await alpha.call("arm-fault", { point: "source-after-handover-persist", action: "kill" });
  await expect(alpha.call("migrate", { domain: web, to: "beta" })).rejects.toThrow();
  await alpha.exited();
}

function untilShown(host: ClusterHost, holds: (seen: DomainDetail) => boolean): Promise<DomainDetail> {
  return until(`${web} on ${host.name} as ${holds}`, async () => {
    const seen = await host.call("show", { domain: web }).catch(() => undefined);
    return seen !== undefined && holds(seen) ? seen : undefined;
  });
}

/**
 * Waits until `host` has the certificate of this generation (that is, of the move that began it), signed by both
 * hosts. Returns the report with all certificates.
 */
function untilSigned(host: ClusterHost, generation: number): Promise<CustodyReport> {
  return until(`generation ${generation} signed by both, on ${host.name}`, async () => {
    const report = await host.call("custody", { domain: web });
    const signers = report.certificates.find((each) => each.generation === generation)?.signedBy ?? [];
    return signers.length === 2 ? report : undefined;
  });
}

test("if the destination lost the guest's memory before the guest ran there, recover gives the domain back", async () => {
  await interruptHandover();
  await losePower(beta);
  await beta.start();
  await alpha.start();
  const report = await sojournJson<RecoverReport>(alpha, "recover", web);
  expect(report).toMatchObject({ decision: "nothing", where: "alpha" });
  expect(report.did.join("; ")).toMatch(
    /beta renounced generation 2.*alpha took the VM back under generation 3/,
  );
  expect(await untilShown(alpha, ({ state }) => state === "running")).toMatchObject({ generation: 3 });
  await expectUnharmed(alpha, web);
  // Check that the recovered domain also works after a restart of the daemon, and that it can migrate. The disks must
  // still have the names under which the guest uses them.
  await alpha.restart();
  await expectUnharmed(alpha, web);
  await sojournJson(alpha, "migrate", web, "beta");
  await expectUnharmed(beta, web);
  const custody = await untilSigned(beta, 4);
  expect(custody.certificates.map(({ kind, fromName, toName }) => [kind, fromName, toName])).toEqual([
    ["handover", "alpha", "beta"],
    ["taken back", "beta", "alpha"],
    ["handover", "alpha", "beta"],
  ]);
  expect(custody).toMatchObject({ problems: [], incomplete: [] });
  // Alpha, the source of the last migration, must receive beta's signature for it. Both hosts then have the same
  // chain of certificates.
  expect(await untilSigned(alpha, 4)).toEqual(custody);
});

test("a domain frozen during a handover can be adopted with its memory, and the other host then gives it up", async () => {
  const { uptimeMs } = await guestFigures(alpha, web);
  await interruptHandover();
  await beta.kill9();
  await alpha.start();
  const frozen = await untilShown(alpha, ({ state }) => state === "undecided");
  expect(frozen.advice).toContain("must not be started by hand");
  const waits = await sojourn(alpha, "recover", web, "--json");
  expect(waits.code).toBe(4);
  expect(JSON.parse(waits.stdout)).toMatchObject({
    decision: "wait",
    did: [],
    adoption: { from: "frozen guest", generation: 3 },
    advice: expect.stringContaining("--adopt"),
  });
  await sojournJson(alpha, "recover", web, "--adopt", "--reason", "beta burnt down");
  expect(await untilShown(alpha, ({ state }) => state === "running")).toMatchObject({ generation: 3 });
  // The guest must have been resumed with its memory. If it had booted again, its uptime would have begun at zero.
  expect((await guestFigures(alpha, web)).uptimeMs).toBeGreaterThan(uptimeMs);
  await expectUnharmed(alpha, web);
  // Start beta again. Its journal still has the record of the migration from alpha. This record must have no effect
  // any more, because alpha has adopted the domain (become its owner again).
  await beta.start();
  const undone = await sojournJson<RecoverReport>(beta, "recover", web);
  expect(undone).toMatchObject({ where: "alpha" });
  const held = async (): Promise<readonly string[]> =>
    (await sojournJson<RecoverReport>(beta, "recover", web)).found;
  while ((await held()).some((line) => line.includes("prepared from"))) {
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
  await expectUnharmed(alpha, web);
  await sojournJson(alpha, "migrate", web, "beta");
  await expectUnharmed(beta, web);
});

test("recover does nothing after a handover has completed by itself; if the new host is lost, the old copy is adopted", async () => {
  await interruptHandover();
  await alpha.start();
  await untilShown(beta, ({ state, hostName }) => state === "running" && hostName === "beta");
  for (const host of [alpha, beta]) {
    const report = await sojournJson<RecoverReport>(host, "recover", web);
    expect(report).toMatchObject({ did: [], decision: "nothing", where: "beta" });
  }
  await expectUnharmed(beta, web);
  await untilShown(alpha, ({ migration }) => migration === undefined);

  await beta.kill9();
  const waits = await sojourn(alpha, "recover", web, "--json");
  expect(waits.code).toBe(4);
  expect(JSON.parse(waits.stdout)).toMatchObject({
    decision: "wait",
    did: [],
    adoption: { from: "replica", generation: 3 },
  });
  const adopted = await sojournJson<RecoverReport>(
    alpha,
    "recover",
    web,
    "--adopt",
    "--reason",
    "beta burnt down",
  );
  expect(adopted).toMatchObject({ where: "alpha" });
  expect(await untilShown(alpha, ({ state }) => state === "running")).toMatchObject({
    generation: 3,
    hostName: "alpha",
  });
  const [last] = (await sojournJson<HistoryRow[]>(alpha, "history", web)).reverse();
  expect(last!.recovered).toMatchObject({
    outcome: "adopted",
    facts: { reason: "beta burnt down", from: "replica" },
  });
  // Beta's guest has run all the time.
  expect(processesOf(beta.dataDir)).not.toEqual([]);
  await beta.start();
  const fenced = await untilShown(
    beta,
    ({ advice, generation }) => advice.startsWith("FENCED") && generation === 3,
  );
  expect(fenced).toMatchObject({ hostName: "alpha", generation: 3 });
  // The daemon first sets everything aside that the guest has written, and then ends the guest.
  while (processesOf(beta.dataDir).length > 0) await new Promise((resolve) => setTimeout(resolve, 50));
  const [, aside] = /kept as (\S+)/.exec(fenced.advice)!;
  expect(existsSync(aside!)).toBe(true);
  const leftOver = await sojournJson<{ name: string }[]>(beta, "purge");
  expect(leftOver.filter(({ name }) => name === web)).toMatchObject([{ path: aside, generation: 2 }]);
  expect((await sojourn(beta, "purge", web)).stdout).toContain(`deleted ${aside}`);
  expect(existsSync(aside!)).toBe(false);
  expect((await beta.call("show", { domain: web })).advice).not.toContain("FENCED");
  await expectUnharmed(alpha, web);
});
