/**
 * Tests what happens if users request more migrations than a host runs at a time. The other migrations wait in a
 * queue, and their callers can see their place in it.
 */

import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, expectUnharmed, sojourn } from "./hosts.ts";

describe("when a migration waits for its turn", () => {
  let cluster: Cluster;
  let alpha: ClusterHost;

  beforeAll(async () => {
    cluster = await Cluster.start({ names: ["alpha", "beta"], config: { migration: { atOnceMax: 1 } } });
    alpha = cluster.host("alpha");
    for (const name of ["web", "mail", "db"]) await createDomain(alpha, name);
  });

  afterAll(() => cluster?.stop());

  async function phaseOf(domain: string): Promise<string> {
    const { migration } = await alpha.call("show", { domain });
    return `${migration?.phase} ${migration?.place}`;
  }

  test("a waiting migration shows its place, can be put first or cancelled, and ends if its domain is stopped", async () => {
    const options = { bandwidthMaxBytesPerSecond: 16 << 10 };
    const { stderr: begun } = await sojourn(
      alpha,
      "migrate",
      "web",
      "beta",
      "--bandwidth",
      "16KiB",
      "--detach",
    );
    expect(begun).toContain("detached: the migration of web to beta goes on");
    await until("web is copied", async () =>
      (await phaseOf("web")).startsWith("pre-copy") ? true : undefined,
    );

    const { code, stderr } = await sojourn(alpha, "migrate", "mail", "beta", "--detach");
    expect({ code, stderr }).toEqual({ code: 0, stderr: expect.stringContaining("as the 1st") });
    const db = alpha.call("migrate", { domain: "db", to: "beta", options });
    const isTakenOff = expect(db).rejects.toMatchObject({
      code: "MIGRATION_FAILED",
      message: expect.stringContaining("the VM stopped while its migration was queued"),
      remedy: expect.stringContaining("sojourn start db"),
    });
    await until("db waits", async () => ((await phaseOf("db")) === "waiting 2" ? true : undefined));

    await sojourn(alpha, "migrate", "db", "beta", "--first", "--detach");
    expect([await phaseOf("db"), await phaseOf("mail")]).toEqual(["waiting 1", "waiting 2"]);
    expect((await sojourn(alpha, "list")).stdout).toContain("running, waiting, 2nd to beta");
    await alpha.call("stop", { domain: "db" });
    await isTakenOff;
    expect(await phaseOf("mail")).toBe("waiting 1");

    await alpha.call("start", { domain: "db" });
    const again = alpha.call("migrate", { domain: "db", to: "beta" });
    const isCancelled = expect(again).rejects.toMatchObject({ code: "MIGRATION_CANCELLED" });
    await until("db waits", async () => ((await phaseOf("db")) === "waiting 2" ? true : undefined));
    expect(await alpha.call("cancel", { domain: "db" })).toMatchObject({ name: "db", hostName: "alpha" });
    await isCancelled;
  });

  test("a waiting migration starts after a restart of the daemon", async () => {
    await alpha.restart();
    const beta = cluster.host("beta");
    await until("mail has arrived", async () => {
      const rows = await beta.call("list", {});
      const mail = rows.find(({ name }) => name === "mail");
      return mail?.hostName === "beta" && mail.state === "running" ? true : undefined;
    });
    await expectUnharmed(beta, "mail");
    expect((await alpha.call("show", { domain: "web" })).hostName).toBe("alpha");
  });
});
