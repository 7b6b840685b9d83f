/**
 * Tests a domain that the operator has paused with the hypervisor's own tools: neither a migration nor `recover` may
 * resume it.
 */

import { expect, test } from "vitest";
import { WasmHypervisor } from "../../node/test-guest/wasm-hypervisor.ts";
import type { ClusterHost } from "../../testnet/cluster.ts";
import { until } from "../../testnet/waiting.ts";
import { createDomain, expectUnharmed } from "./hosts.ts";
import { alpha, beta, startTwoHosts } from "./two-hosts.ts";

startTwoHosts();

test("a paused domain stays paused after a migration, a restart and `recover`, until it is started", async () => {
  const { id, config } = await createDomain(alpha, "web");
  const guests = (host: ClusterHost): WasmHypervisor => new WasmHypervisor({ runDir: host.runDir });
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
