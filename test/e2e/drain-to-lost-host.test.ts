/** Tests that `drain` shuts no VM down because its destination is down, unless this host is shutting down too. */

import { expect, test } from "vitest";
import { runSojourn } from "../node/cli/run-sojourn.ts";
import { createDomain, refusal, sojourn } from "./hosts.ts";
import { alpha, beta, startTwoHosts } from "./two-hosts.ts";

startTwoHosts();

test("`drain` leaves the VMs running while the destination is silent or dead", async () => {
  await createDomain(alpha, "web", { workload: "idle" });
  const state = async () => (await alpha.call("show", { domain: "web" })).state;
  const ways = [["--to", "beta"], ["--nearest"]];
  await beta.kill9();
  // Alpha has not noticed the loss yet.
  for (const way of ways)
    expect(await sojourn(alpha, "drain", ...way)).toMatchObject({
      code: 1,
      stdout: expect.not.stringContaining("stopped"),
    });
  expect(await state()).toBe("running");

  await expect
    .poll(async () => (await alpha.call("hosts", {})).find(({ self }) => !self)?.state)
    .toBe("dead");
  for (const way of ways) await refusal(alpha, ["drain", ...way], "HOST_DEAD");
  expect(await state()).toBe("running");

  const atShutdown = { socketPath: alpha.socketPath, env: { SERVICE_RESULT: "success" } };
  expect(await runSojourn(["drain", "--to", "beta"], atShutdown)).toMatchObject({ code: 0 });
  expect(await state()).toBe("shutoff");
});
