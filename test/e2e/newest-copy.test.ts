/**
 * Tests the recovery of a domain whose host is lost: it must continue from the newest copy that is left, on whichever
 * host the operator runs the command.
 */

import { join } from "node:path";
import { afterAll, beforeAll, expect, onTestFinished, test } from "vitest";
import type { RecoverReport } from "../../node/contract/api.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { killQuietly, processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, expectUnharmed, refusal, sojourn, sojournJson } from "./hosts.ts";

let cluster: Cluster;
let hosts: ClusterHost[];

beforeAll(async () => {
  cluster = await Cluster.start({ names: ["alpha", "beta", "gamma", "delta"] });
  hosts = ["alpha", "beta", "gamma", "delta"].map((name) => cluster.host(name));
});
afterAll(() => cluster?.stop());

test("recover --adopt is refused on a host with an older copy, and names the host with the newest one", async () => {
  const [alpha, beta, gamma, delta] = hosts as [ClusterHost, ClusterHost, ClusterHost, ClusterHost];
  await createDomain(alpha, "web");
  await sojournJson(alpha, "migrate", "web", "beta");
  await sojournJson(beta, "migrate", "web", "gamma");
  await until("alpha knows of both copies", async () => {
    const row = (await alpha.call("list", {})).find(({ hostName }) => hostName === "gamma");
    return row?.replicas.length === 2 || undefined;
  });
  await gamma.kill9();
  for (const pid of processesOf(gamma.dataDir)) killQuietly(pid);

  await until("gamma is shown as dead", async () => {
    const rows = await delta.call("members", {});
    return rows.some(({ hostName, state }) => hostName === "gamma" && state === "dead") || undefined;
  });
  // From the first moment on, the status must not say that all is fine, and must name the line to type.
  const loss = await sojourn(delta, "status", "web");
  expect(loss).toMatchObject({
    code: 1,
    stdout: expect.stringContaining("`sojourn recover web` says which"),
  });
  const waits = await sojourn(alpha, "recover", "web", "--json");
  const report = JSON.parse(waits.stdout) as RecoverReport;
  expect(report).toMatchObject({ decision: "wait", where: "gamma", did: [] });
  expect(report.advice).toContain("beta has a newer replica, of generation 2");
  const word = ["recover", "web", "--adopt", "--reason", "gamma burnt down"];
  const refused = await sojourn(alpha, ...word);
  expect(refused).toMatchObject({ code: 2, stderr: expect.stringContaining("adopt the VM on beta") });
  expect(await refusal(delta, word, "NO_COPY_HERE")).toMatchObject({ remedy: "run this on beta" });
  await sojournJson(beta, ...word);
  await expectUnharmed(beta, "web");
  // Now beta, the domain's new owner, is lost as well. Beta's own records do not mention the older copies, but alpha
  // still has one. So the message must name alpha.
  await beta.kill9();
  expect(await refusal(delta, word, "NO_COPY_HERE")).toMatchObject({ remedy: "run this on alpha" });
  // The status still names the domain when the lost host is no member any more.
  await sojourn(alpha, "revoke", "beta", "--force", "--yes", "--reason", "beta burnt down");
  const { isFine, wants } = await alpha.call("status", {});
  expect({ isFine, wants }).toMatchObject({
    isFine: false,
    wants: [{ says: expect.stringMatching(/^beta was revoked; web was there/) }, { host: "gamma" }],
  });
});

test("recover --adopt compares the recovery points of two replicas of one generation", async () => {
  const three = await Cluster.start({ names: ["alpha", "beta", "gamma"] });
  onTestFinished(() => three.stop());
  const [alpha, beta, gamma] = three.hosts as [ClusterHost, ClusterHost, ClusterHost];
  await createDomain(alpha, "web", { fillBytes: 2 ** 20 });
  const replicateTo = async (host: string): Promise<string> => {
    await alpha.call("protect", { domain: "web", host, everyMs: 3_600_000 });
    return until(`a point on ${host}`, async () => {
      const { protection } = await alpha.call("show", { domain: "web" });
      return protection?.find(({ hostName }) => hostName === host)?.point?.name;
    });
  };
  const [older, newer] = [await replicateTo("beta"), await replicateTo("gamma")];
  await alpha.kill9();
  for (const pid of processesOf(alpha.dataDir)) killQuietly(pid);

  const word = ["recover", "web", "--adopt", "--reason", "alpha burnt down"];
  const { code, stderr } = await sojourn(beta, ...word);
  expect(code).toBe(2);
  expect(stderr).toMatch(
    new RegExp(`gamma has .* point ${newer} .* point ${older} .* adopt the VM on gamma`),
  );

  // While gamma is down, beta cannot know. Its first point must not destroy the newer one for good.
  await gamma.stop();
  const adopted = await sojourn(beta, ...word);
  expect(adopted).toMatchObject({ code: 0, stdout: expect.stringContaining("gamma: no answer") });
  await expectUnharmed(beta, "web");
  await gamma.start();
  await beta.call("protect", { domain: "web", host: "gamma", everyMs: 10_000 });
  const { says, remedy } = await until("gamma has a point of beta, and names its own", async () => {
    return (await gamma.call("status", {})).wants.find(({ code }) => code === "COPY_NEWER");
  });
  expect(says).toContain("gamma keeps the state of");
  expect(remedy).toContain(`--point ${newer} `);
  await sojournJson(gamma, "backup", "web", "--point", newer, "--to", join(three.folder, "rescued"));
});
