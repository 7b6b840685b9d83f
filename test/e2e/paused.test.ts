/**
 * Tests a domain that the operator has paused with the hypervisor's own tools: neither a migration nor `recover` may
 * resume it.
 */

import { expect, test } from "vitest";
import { WasmHypervisor } from "../../node/test-guest/wasm-hypervisor.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, expectUnharmed } from "./hosts.ts";
import { stallAt } from "./libvirt-disk-stage.ts";
import { alpha, beta, startTwoHosts } from "./two-hosts.ts";

startTwoHosts({ config: { faults: true } });

const guests = (host: ClusterHost): WasmHypervisor => new WasmHypervisor({ runDir: host.runDir });

test("a paused domain stays paused after a migration, a restart and `recover`, until it is started", async () => {
  const { id, config } = await createDomain(alpha, "web");
  await guests(alpha).suspend(id);
  await alpha.call("migrate", { domain: "web", to: "beta" });
  expect(await beta.call("show", { domain: "web" })).toMatchObject({ state: "suspended", config });
  await until("alpha says it, too", async () => {
    const [row] = await alpha.call("list", {});
    return row?.state === "suspended" && row.hostName === "beta" ? true : undefined;
  });

  expect(await beta.call("recover", { domain: "web" })).toMatchObject({ decision: "nothing", did: [] });
  await beta.restart();
  expect((await guests(beta).status(id)).state).toBe("suspended");

  await beta.call("start", { domain: "web" });
  await expectUnharmed(beta, "web");
});

test("a domain that is paused or resumed during the copy arrives so, also if the destination restarts", async () => {
  const { id } = await createDomain(alpha, "shop");
  const copy = await stallAt(alpha, "source-memory-copy");
  const owning = await stallAt(beta, "destination-owner-persisted");
  // The call stops waiting if beta's restart takes long. The migration goes on.
  const there = alpha
    .call("migrate", { domain: "shop", to: "beta" })
    .catch((error: Error) => expect(error.message).toContain("has not confirmed it"));
  await copy.reached();
  await guests(alpha).suspend(id);
  await copy.release();
  await owning.reached();
  await beta.kill9();
  await beta.start();
  await there;
  await until("the migration is over", async () => {
    const rows = await Promise.all([alpha, beta].map((host) => host.call("show", { domain: "shop" })));
    return rows.every(
      ({ hostName, state, migration }) => hostName === "beta" && state === "suspended" && !migration,
    );
  });
  expect((await guests(beta).status(id)).state).toBe("suspended");

  const copyBack = await stallAt(beta, "source-memory-copy");
  const back = beta.call("migrate", { domain: "shop", to: "alpha" });
  await copyBack.reached();
  await guests(beta).resume(id);
  await copyBack.release();
  await back;
  await expectUnharmed(alpha, "shop");
});

test("a domain that is paused during the copy stays so if the migration is cancelled", async () => {
  const { id } = await createDomain(alpha, "mail");
  const copy = await stallAt(alpha, "source-memory-copy");
  const moved = alpha.call("migrate", { domain: "mail", to: "beta" });
  const failed = expect(moved).rejects.toMatchObject({ code: "MIGRATION_CANCELLED" });
  await copy.reached();
  await guests(alpha).suspend(id);
  await alpha.call("cancel", { domain: "mail" });
  await failed;
  await copy.release();
  expect((await guests(alpha).status(id)).state).toBe("suspended");
});
