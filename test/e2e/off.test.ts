/**
 * Tests a domain that is off: it moves with its disks and its definition, stays off, and comes back by its changed
 * blocks, whatever dies on the way.
 */

import { readdirSync, readlinkSync } from "node:fs";
import { beforeAll, describe, expect, test } from "vitest";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, expectUnharmed, refusal, sha256, sojourn, vbdPath } from "./hosts.ts";
import { alpha, beta, cluster, startTwoHosts } from "./two-hosts.ts";

startTwoHosts();

/** Waits until no host has anything left to do for the domain's migration, and the domain is off on `host`. */
async function restsOn(host: ClusterHost, domain: string): Promise<void> {
  await until(`${domain} is off on ${host.name}`, async () => {
    const rows = await Promise.all(cluster.hosts.map((each) => each.call("list", {})));
    const own = rows.flat().filter(({ name }) => name === domain);
    const isThere = own.every(
      ({ hostName, state, migration }) =>
        hostName === host.name && state === "shutoff" && migration === undefined,
    );
    return own.length > 0 && isThere ? true : undefined;
  });
}

function openFiles(host: ClusterHost): string[] {
  return host.pids().flatMap((pid) =>
    readdirSync(`/proc/${pid}/fd`).flatMap((fd) => {
      try {
        return [readlinkSync(`/proc/${pid}/fd/${fd}`)];
      } catch {
        // It was closed meanwhile.
        return [];
      }
    }),
  );
}

describe("when a domain is off", () => {
  beforeAll(async () => {
    await createDomain(alpha, "web");
    await alpha.call("stop", { domain: "web" });
  });

  test("it moves and stays off, and the way back sends what changed, also if it ran in between", async () => {
    const there = await alpha.call("migrate", { domain: "web", to: "beta" });
    expect(there).toMatchObject({ rung: "allocated", wasOff: true, downtimeMs: 0, generation: 2 });
    await restsOn(beta, "web");
    expect(sha256(await vbdPath(beta, "web"))).toBe(sha256(await vbdPath(alpha, "web")));

    const { stdout } = await sojourn(beta, "migrate", "web", "alpha");
    expect(stdout).toMatch(
      /sync method +bitmaps.*\n.* for 0 changed blocks in .*\n +guest +off, as before\n/,
    );
    await restsOn(alpha, "web");

    await alpha.call("start", { domain: "web" });
    await expectUnharmed(alpha, "web");
    await alpha.call("stop", { domain: "web" });
    const again = await alpha.call("migrate", { domain: "web", to: "beta" });
    expect(again).toMatchObject({ rung: "bitmaps", wasOff: true });
    expect(again.blocksChanged).toBeGreaterThan(0);
    await restsOn(beta, "web");

    await beta.call("start", { domain: "web" });
    await expectUnharmed(beta, "web");
    const live = await beta.call("migrate", { domain: "web", to: "alpha" });
    expect(live.rung).toBe("bitmaps");
    expect(live).not.toHaveProperty("wasOff");
    await expectUnharmed(alpha, "web");
    await alpha.call("stop", { domain: "web" });
  });

  test("it cannot be started while it moves, and a cancelled migration leaves it off, with a copy that is still known", async () => {
    await alpha.call("arm-fault", { point: "source-memory-copy", action: "stall:600000" });
    const moving = alpha.call("migrate", { domain: "web", to: "beta" });
    const isCancelled = expect(moving).rejects.toMatchObject({ code: "MIGRATION_CANCELLED" });
    const { migration } = await until("its memory would be copied", async () => {
      const row = await alpha.call("show", { domain: "web" });
      return row.migration?.phase === "memory-copy" ? row : undefined;
    });
    const { message } = await refusal(alpha, ["start", "web"], "MIGRATION_BUSY");
    expect(message).toContain(migration!.migration);
    await alpha.call("cancel", { domain: "web" });
    await alpha.call("arm-fault", { point: "source-memory-copy", action: "release" });
    await isCancelled;
    await restsOn(alpha, "web");
    expect(openFiles(alpha)).not.toContain(await vbdPath(alpha, "web"));
    const [row] = await alpha.call("plan", { domain: "web" });
    expect(row).toMatchObject({ hostName: "beta", memoryBytes: 0, vbds: [{ rung: "bitmaps" }] });
  });

  test("a host that dies before the handover leaves it at the source, and one that dies after it, at the destination", async () => {
    await alpha.call("arm-fault", { point: "source-frozen", action: "kill" });
    await expect(alpha.call("migrate", { domain: "web", to: "beta" })).rejects.toThrow();
    await alpha.exited();
    await alpha.start();
    await restsOn(alpha, "web");

    // The destination has promised to take the domain. A guest's memory would be lost now, and the promise with it.
    await beta.call("arm-fault", { point: "destination-handover-received", action: "kill" });
    const moving = alpha.call("migrate", { domain: "web", to: "beta" }).catch(() => undefined);
    await beta.exited();
    await beta.start();
    await moving;
    await restsOn(beta, "web");
    expect(await beta.call("recover", { domain: "web" })).toMatchObject({ decision: "nothing", did: [] });
    await beta.call("start", { domain: "web" });
    await expectUnharmed(beta, "web");
  });
});
