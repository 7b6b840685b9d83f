/** Tests commands for several VMs on real daemons. */

import { expect, onTestFinished, test } from "vitest";
import { Cluster } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, sojourn } from "./hosts.ts";

test("the VMs with a label are stopped, moved, started, replicated and checked from one host", async () => {
  const cluster = await Cluster.start({ names: ["alpha", "beta"] });
  onTestFinished(() => cluster.stop());
  const [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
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
