/**
 * Tests what remains on a host when a domain's first migration to it was aborted. The host lists it, the next
 * migration uses it, and the user can delete it. A cancelled migration back leaves a copy with old and new blocks,
 * from which no guest may boot.
 */

import { readdir } from "node:fs/promises";
import { beforeAll, expect, test } from "vitest";
import { hostPaths } from "../../node/config/host-paths.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, expectUnharmed, sojourn } from "./hosts.ts";
import { alpha, beta, cluster, startTwoHosts } from "./two-hosts.ts";

startTwoHosts();
beforeAll(async () => {
  await createDomain(alpha, "web");
});

/** Starts the domain's first migration to beta, and aborts it when most of the disk has arrived. */
async function cutShort(): Promise<void> {
  await beta.call("arm-fault", { point: "destination-before-prepared-persist", action: "kill" });
  const visit = alpha.call("migrate", { domain: "web", to: "beta" });
  visit.catch(() => undefined);
  await beta.exited();
  await alpha.call("cancel", { domain: "web" });
  await visit.catch(() => undefined);
  await beta.start();
  await cluster.formed();
}

test("files left over from an aborted migration are listed, and `purge` deletes them", async () => {
  await cutShort();
  const [file, ...others] = await beta.call("left-over", {});
  expect(others).toEqual([]);
  expect(file).toMatchObject({ name: "web", generation: 0 });
  expect(file!.bytes).toBeGreaterThan(0);
  expect((await sojourn(beta, "replicas")).stdout).toContain(file!.path);
  expect((await sojourn(beta, "doctor", "--data-dir", beta.dataDir)).stdout).toContain("files of web");

  expect((await sojourn(beta, "purge", "web")).stdout).toContain(`deleted ${file!.path}`);
  expect(await beta.call("left-over", {})).toEqual([]);
  const { vbds, runDir } = hostPaths(beta.dataDir);
  const left = await Promise.all([vbds, runDir].map((folder) => readdir(folder)));
  expect(left.flat()).not.toContain(file!.domain);
  expect(await alpha.call("migrate", { domain: "web", to: "beta" })).toMatchObject({ rung: "allocated" });
  await expectUnharmed(beta, "web");
  await beta.call("migrate", { domain: "web", to: "alpha" });
});

test("the next migration uses the left-over files, and they are not listed meanwhile", async () => {
  // First wait until beta has ended its last migration of the domain, the one from beta to alpha. Beta ends it when
  // alpha has confirmed that the domain is complete there. Until then, `purge` fails.
  await until("beta has none of web's migrations any more", () =>
    beta.call("purge", { domain: "web" }).then(
      () => true,
      (error: { code?: string }) => (error.code === "MIGRATION_BUSY" ? undefined : Promise.reject(error)),
    ),
  );
  await cutShort();
  await beta.call("arm-fault", { point: "destination-before-prepared-persist", action: "stall:9000" });
  const visit = alpha.call("migrate", { domain: "web", to: "beta" });
  await until("the VM is frozen, and beta prepares it", async () => {
    return (await alpha.call("show", { domain: "web" })).migration?.phase === "preparing" || undefined;
  });
  expect(await beta.call("left-over", {})).toEqual([]);
  expect(await visit).toMatchObject({ rung: "hashes" });
  await expectUnharmed(beta, "web");
  expect(await beta.call("left-over", {})).toEqual([]);
});

// This test is the last one, because it stops beta.
test("a copy that a cancelled migration has written to keeps its bitmaps, and is not adopted", async () => {
  await createDomain(alpha, "shop");
  await alpha.call("migrate", { domain: "shop", to: "beta" });
  const lacked = async () => (await beta.call("replicas", { domain: "shop" }))[0]?.dirtyBlocks ?? 0;
  await until("the guest has written on beta", async () => (await lacked()) > 50);

  const isWritten = Promise.withResolvers<void>();
  const moving = beta
    .call(
      "migrate",
      { domain: "shop", to: "alpha", options: { bandwidthMaxBytesPerSecond: 64 << 10 } },
      { onEvent: ({ sentBytes }) => sentBytes > 64 << 10 && isWritten.resolve() },
    )
    .catch((error) => isWritten.reject(error));
  await isWritten.promise;
  await beta.call("cancel", { domain: "shop" });
  await moving;
  await until("alpha has closed its copy, which still lacks only what has changed", async () => {
    const [row] = await beta.call("plan", { domain: "shop" });
    return row?.vbds[0]?.rung === "bitmaps";
  });

  await beta.call("destroy", { domain: "shop" });
  await beta.stop();
  const refused = await sojourn(alpha, "recover", "shop", "--adopt", "--reason", "beta is lost");
  expect(refused).toMatchObject({ code: 4, stderr: expect.stringContaining("no complete replica") });
});
