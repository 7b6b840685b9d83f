/** A damaged replica, as the page, the commands and the metrics of a real cluster report it. */

import { expect, onTestFinished, test } from "vitest";
import { makePage } from "../../node/page/make.ts";
import { barriersOf, LACKING, Visitors } from "../../testnet/harness/browser.ts";
import { Cluster } from "../../testnet/harness/cluster.ts";
import { createDomain, sojourn } from "../e2e/hosts.ts";
import { flipBit } from "../rot.ts";

const POLL = { timeout: 30_000, interval: 250 };

test.skipIf(LACKING !== undefined)("a mended replica is reported until a check finds it sound", async () => {
  await makePage();
  const cluster = await Cluster.start({ names: ["alpha", "beta"], http: "127.0.0.1:0" });
  onTestFinished(() => cluster.stop());
  const [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  const printed = async (...words: string[]): Promise<string> => (await sojourn(alpha, ...words)).stdout;
  const domain = "web";
  await createDomain(alpha, domain, { workload: "idle", fillBytes: 2 ** 20 });
  await alpha.call("stop", { domain });
  await alpha.call("protect", { domain, host: "beta", everyMs: 3_600_000 });
  await expect
    .poll(() => alpha.call("replicas", {}), POLL)
    .toMatchObject([{ check: { verdict: "not-checked" } }]);

  flipBit((await beta.call("show", { domain })).vbdFiles![0]!.path, 40_000);
  await alpha.call("check", { domain });
  await expect
    .poll(() => printed("status"), POLL)
    .toMatch(/replica of web on beta was damaged.*\n.*`sojourn check web`/);
  expect(await printed("replicas")).toMatch(/web +beta .* mended, .* ago +0/);
  expect(await printed("show", domain)).toMatch(/last check +replica on beta: mended/);
  const mended = (await beta.call("metrics", {})).find(({ name }) => name === "sojourn_check_mended");
  expect(mended?.samples).toEqual([{ labels: { domain, kind: "replica" }, value: 1 }]);

  const visitors = await Visitors.start();
  onTestFinished(() => visitors.stop());
  const tab = await visitors.open(alpha);
  const { page } = tab;
  await page.goto(`${new URL(page.url()).origin}/#/domains/web`);
  await page.getByRole("row", { name: /replica on beta.* is mended/ }).waitFor();
  expect(await barriersOf(tab)).toEqual([]);

  await alpha.call("check", { domain });
  await expect.poll(async () => (await alpha.call("status", {})).wants, POLL).toEqual([]);
});
