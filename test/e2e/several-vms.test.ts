/** Tests commands for several VMs on real daemons. The tests build on each other. */

import { expect, test } from "vitest";
import { until } from "../../testnet/harness/waiting.ts";
import { runSojourn } from "../node/cli/run-sojourn.ts";
import { createDomain, refusal, sojourn } from "./hosts.ts";
import { alpha, beta, startTwoHosts } from "./two-hosts.ts";

startTwoHosts();

test("the VMs with a label are stopped, moved, started, replicated and checked from one host", async () => {
  const type = async (line: string, code = 0, host = alpha): Promise<string> => {
    const done = await sojourn(host, ...line.split(" "));
    expect(done.code, `${line}: ${done.stdout}${done.stderr}`).toBe(code);
    return done.stdout;
  };
  await Promise.all([createDomain(alpha, "web"), createDomain(beta, "db")]);
  await Promise.all([type("label web app=shop"), type("label db app=shop", 0, beta)]);
  await until("alpha knows both labels", async () =>
    (await alpha.call("list", {})).filter(({ labels }) => labels).at(1),
  );

  expect(await type("stop --label app=shop", 1)).toContain("1 of 2 VMs stopped; failed: db");
  await beta.call("allow", { host: "alpha" });
  expect(await type("stop --label app=shop")).toContain("2 of 2 VMs stopped");
  expect(await type("migrate --label app=shop alpha")).toContain("web is on alpha already");
  await type("start web db");
  expect(await type("list -q --host alpha --state running --label app=shop")).toBe("db\nweb\n");
  await type("protect --label app=shop --on beta");
  await until("both have a recovery point", async () =>
    (await alpha.call("list", {})).filter(({ protection }) => protection?.[0]?.point).at(1),
  );
  expect(await type("check web db")).toContain("2 of 2 VMs passed the check");
});

test("`drain` leaves the VMs running while the destination is silent or dead, unless this host shuts down too", async () => {
  for (const domain of ["web", "db"]) await alpha.call("unprotect", { domain });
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
