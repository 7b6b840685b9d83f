/** The page as an operator uses it for replication and failover, on a cluster of three hosts, in the order of the tests. */

import { join } from "node:path";
import { afterAll, afterEach, beforeAll, describe, expect, test } from "vitest";
import { fencingFolder } from "../../node/data/leases/fencing-launch.ts";
import { makePage } from "../../node/page/make.ts";
import { barriersOf, LACKING, type Tab, Visitors } from "../../testnet/harness/browser.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { killQuietly, processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { removeFuse } from "../../testnet/labs/failover/fuses.ts";
import { createDomain, sojourn } from "../e2e/hosts.ts";

const NOTICE = /web restarted on beta at \d\d:\d\d, because alpha was lost; \d+ s of writes are lost/;

describe.skipIf(LACKING !== undefined)(
  `replication on the page${LACKING ? ` (lacks ${LACKING})` : ""}`,
  () => {
    let cluster: Cluster;
    let visitors: Visitors;
    let alpha: ClusterHost;
    let beta: ClusterHost;
    let gamma: ClusterHost;

    beforeAll(async () => {
      await makePage();
      const config = { restart: { afterBootMs: 0 } };
      cluster = await Cluster.start({ names: ["alpha", "beta", "gamma"], http: "127.0.0.1:0", config });
      [alpha, beta, gamma] = cluster.hosts as [ClusterHost, ClusterHost, ClusterHost];
      visitors = await Visitors.start();
      await createDomain(alpha, "web", { workload: "idle", fillBytes: 2 ** 20 });
      await createDomain(alpha, "old", { workload: "idle", fillBytes: 2 ** 20 });
      await alpha.call("stop", { domain: "old" });
    });
    afterEach(() => visitors?.closeTabs());
    afterAll(async () => {
      await visitors?.stop();
      await cluster?.stop();
    });

    async function open(host: ClusterHost, view: string): Promise<Tab> {
      const tab = await visitors.open(host);
      await tab.page.goto(`${new URL(tab.page.url()).origin}/#/${view}`);
      return tab;
    }

    test("a user sets a replication, sees its points, test boot and backup, ends it, and turns failover on", async () => {
      const tab = await open(alpha, "domains/web");
      const { page } = tab;
      const replicate = async (host: string): Promise<void> => {
        await page.getByRole("button", { name: "Replicate web" }).click();
        await page.getByRole("combobox", { name: /^Host/ }).selectOption(host);
        await page.getByRole("combobox", { name: /^A recovery point every/ }).selectOption("10");
        await page.getByLabel("Points to keep").fill("3");
        await page.getByText(`sojourn protect web --on ${host} --every 10s --keep 3`).waitFor();
        expect(await barriersOf(tab)).toEqual([]);
        await page.getByRole("button", { name: "Replicate", exact: true }).click();
        await page.getByRole("dialog").getByText("sets the older points there aside").waitFor();
        await page.getByRole("button", { name: "Close", exact: true }).click();
        await page
          .getByRole("row", { name: new RegExp(`^${host} every 10 s, keeps 3 point 1\\.\\d+`) })
          .waitFor();
      };
      await page.getByText("web is not replicated.").waitFor();
      await replicate("gamma");

      const change = async (fill: () => Promise<unknown>): Promise<void> => {
        await page.getByRole("button", { name: "Change the replication to gamma" }).click();
        await fill();
        await page.getByRole("button", { name: "Change", exact: true }).click();
      };
      await change(() => page.getByLabel("Most MiB per second").fill("50"));
      await page.getByRole("row", { name: /^gamma every 10 s, keeps 3, at most 50MiB\/s/ }).waitFor();
      await change(() => page.getByRole("combobox", { name: /^A recovery point every/ }).selectOption("60"));
      await page.getByRole("row", { name: /^gamma every 1 min, keeps 3, at most 50MiB\/s/ }).waitFor();
      await page.getByRole("button", { name: "End the replication to gamma" }).click();
      await page.getByRole("button", { name: "End replication" }).click();
      await page.getByRole("row", { name: /^gamma gets no more points point 1\.\d+/ }).waitFor();
      await page.getByRole("button", { name: "Replicate web" }).click();
      await page.getByRole("combobox", { name: /^Host/ }).selectOption("gamma");
      await page.getByRole("button", { name: "Replicate", exact: true }).click();
      await page.getByRole("row", { name: /^gamma every 1 min, keeps 3 point/ }).waitFor();
      await replicate("beta");

      await page.getByRole("button", { name: "End the replication to gamma" }).click();
      await page.getByRole("button", { name: "End replication" }).click();
      await page.getByRole("row", { name: /^gamma gets no more points point 1\.\d+/ }).waitFor();
      await page.getByRole("button", { name: "Turn failover on" }).click();
      await page.getByRole("button", { name: "Turn on" }).click();
      await page.getByText("beta would take over").waitFor();
      expect((await alpha.call("show", { domain: "web" })).protection).toMatchObject([
        { hostName: "beta", everySeconds: 10, keep: 3 },
      ]);

      expect(await sojourn(beta, "try", "web", "--expect", "self-check passed")).toMatchObject({ code: 0 });
      await until("beta keeps two points", async () => {
        const rows = await alpha.call("points", { domain: "web" });
        return rows.find(({ hostName, kept = [] }) => hostName === "beta" && kept.length > 1);
      });
      const fact = (name: string) => page.locator(`dt:text-is("${name}") + dd`);
      expect(await fact("Last backup").innerText()).toBe("never");
      expect(await fact("Backup schedule").innerText()).toBe("none");
      const folder = join(cluster.folder, "backup");
      const backup = ["backup", "web", "--to", folder, "--every", "1d", "--keep", "7d,4w"];
      expect(await sojourn(alpha, ...backup)).toMatchObject({ code: 0 });
      await fact("Last backup")
        .getByText(/ old, made on alpha$/)
        .waitFor();
      await fact("Backup schedule").getByText(`to ${folder} every day; keeps 7d,4w; next run: `).waitFor();
      const row = page.getByRole("row", { name: /^beta every/ });
      await row.getByText(/^booted today/).waitFor();
      await row.getByText(/^\d points kept$/).click();
      expect(await row.getByRole("listitem").count()).toBeGreaterThan(1);
      expect(await barriersOf(tab)).toEqual([]);

      await page.getByRole("link", { name: "Overview" }).last().click();
      await page.getByRole("row", { name: /^web runs.* replica.* old copy.* \d+ (s|min) ago$/ }).waitFor();
      await page.getByRole("row", { name: /^old off.* never$/ }).waitFor();
      await page.setViewportSize({ width: 360, height: 700 });
      await page.getByRole("columnheader", { name: "Last backup" }).waitFor();
      expect(await page.evaluate("document.documentElement.scrollWidth > innerWidth")).toBe(false);
      expect(await barriersOf(tab)).toEqual([]);
      expect(tab.complaints).toEqual([]);
      await page.close();
    });

    test("the page announces a failover without advising `recover`, and reports it until it is acknowledged", async () => {
      const { page } = await open(gamma, "");
      await alpha.kill9();
      for (const pid of processesOf(alpha.dataDir)) killQuietly(pid);
      await removeFuse(fencingFolder(alpha.dataDir));

      await page.getByText("web fails over to beta").waitFor();
      await page
        .getByRole("row", { name: /^If it died now/ })
        .getByText("nothing stops, 1 fails over")
        .waitFor();
      await page
        .getByRole("row", { name: /^old/ })
        .getByText(/^was off \d+ s ago/)
        .waitFor();
      await page.goto(`${new URL(page.url()).origin}/#/hosts/alpha`);
      await page.getByRole("row", { name: /^web/ }).getByText("fails over to beta").waitFor();
      await page.goBack();
      // At no moment until the VM runs again does a host advise to recover it.
      await until("web runs on beta", async () => {
        for (const host of [beta, gamma])
          expect(JSON.stringify(await host.call("status", {}))).not.toContain("recover web");
        const { hostName, state } = await gamma.call("show", { domain: "web" });
        return (hostName === "beta" && state === "running") || undefined;
      });

      const notice = page
        .getByRole("listitem")
        .filter({ hasText: NOTICE })
        .filter({ hasText: "moves it back" });
      await notice.getByText("sojourn migrate web alpha").waitFor();
      expect((await sojourn(beta, "status", "web")).stdout).toMatch(NOTICE);
      await notice.getByRole("button", { name: "Acknowledge" }).click();
      await page.getByRole("dialog").getByRole("button", { name: "Acknowledge" }).click();
      await notice.waitFor({ state: "detached" });
      await expect.poll(async () => (await sojourn(beta, "status", "web")).stdout).not.toMatch(NOTICE);
      // The event stays.
      await page.getByText(NOTICE).waitFor();
    });
  },
);
