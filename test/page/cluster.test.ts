/** The page as an operator uses it, on a cluster of three hosts: it moves a domain, a host dies, and the network parts. */

import { join } from "node:path";
import { afterAll, afterEach, beforeAll, describe, expect, test } from "vitest";
import { makePage } from "../../node/page/make.ts";
import {
  allShow,
  BY_EVENT_MS,
  barriersOf,
  LACKING,
  type Tab,
  Visitors,
} from "../../testnet/harness/browser.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { createDomain, expectUnharmed, installNotify, sendPoints, sojourn } from "../e2e/hosts.ts";
import { variants } from "../seeded.ts";

/** Limits the speed of migrations. Copying the disk then takes some seconds, so there is time to cancel. */
const SLOW = { migration: { bandwidthMaxBytesPerSecond: "1MiB" } };
/** After a host has died, the pages of the other hosts must show this within 10 seconds. */
const NOTICE_MS = 10_000;

describe.skipIf(LACKING !== undefined)(`the page of a cluster${LACKING ? ` (lacks ${LACKING})` : ""}`, () => {
  let cluster: Cluster;
  let visitors: Visitors;
  let [ams, ber, lis]: ClusterHost[] = [];

  beforeAll(async () => {
    await makePage();
    cluster = await Cluster.start({
      names: ["ams", "ber", "lis"],
      links: "all",
      http: "127.0.0.1:0",
      config: SLOW,
    });
    [ams, ber, lis] = cluster.hosts as ClusterHost[];
    visitors = await Visitors.start();
    await createDomain(ams!, "web", { workload: "idle" });
    await createDomain(lis!, "db", { workload: "idle" });
  });
  afterEach(() => visitors?.closeTabs());
  afterAll(async () => {
    await visitors?.stop();
    await cluster?.stop();
  });

  test("a user can start a migration on the page, cancel it, start it again and see its result", async () => {
    const { page, complaints } = await visitors.open(ams!);
    const begin = async (): Promise<void> => {
      await page.goto(`${new URL(page.url()).origin}/#/domains/web`);
      await page.getByRole("button", { name: "Move web to ber" }).click();
      await page.getByText("sojourn migrate web ber").waitFor();
      await page.getByRole("button", { name: "Move", exact: true }).click();
      await page.getByRole("heading", { name: "web moves from ams to ber" }).waitFor();
    };
    await begin();
    await page.getByText("of disk that ber lacks").waitFor();
    await page.getByRole("button", { name: "Cancel the move of web" }).click();
    await page.getByRole("button", { name: "Cancel the move", exact: true }).click();
    await page.getByRole("heading", { name: "web stayed on ams" }).waitFor();
    expect(await ams!.call("show", { domain: "web" })).toMatchObject({ state: "running", hostName: "ams" });

    await begin();
    await page.getByRole("heading", { name: "web moved from ams to ber" }).waitFor({ timeout: 120_000 });
    await page.getByText("web arrived on ber. ams kept its old copy.").waitFor();
    await page.getByRole("row", { name: /with the memory/ }).waitFor();
    await page.getByRole("heading", { name: "Forecast and outcome" }).waitFor();
    await expectUnharmed(ber!, "web");
    expect(complaints).toEqual([]);
  });

  test("a domain that is off does not count as one that stops if its host dies", async () => {
    // No other host has a copy of db yet.
    const { page } = await visitors.open(lis!);
    const death = page.getByRole("row", { name: /^If it died now/ });
    await death.getByText("1 stops, db is lost").waitFor();
    await lis!.call("stop", { domain: "db" });
    await death.getByText("nothing stops, db is lost").waitFor();
    await lis!.call("start", { domain: "db" });
    await death.getByText("1 stops, db is lost").waitFor();
  });

  test("a user can drain a host on the page, and dismiss the reminder of a missing copy", async () => {
    // The copy that web has left on ams is no replica, so the reminder would name both VMs.
    await lis!.call("put-away", { domain: "web" });
    const { page, complaints } = await visitors.open(lis!);
    const origin = new URL(page.url()).origin;
    await page.getByRole("button", { name: "Mute the missing replica of db" }).click();
    await page.getByRole("dialog").getByText("sojourn status --mute db").waitFor();
    await page.getByRole("button", { name: "Mute the reminder" }).click();
    await page.getByText("has no replica on a second host").waitFor({ state: "detached" });

    await page.goto(`${origin}/#/hosts/lis`);
    await page.getByRole("button", { name: "Drain lis" }).click();
    await page.getByText("sojourn drain --nearest").waitFor();
    await page.getByRole("combobox").selectOption({ label: "move to ams" });
    await page.getByText("sojourn drain --to ams").waitFor();
    await page.getByRole("button", { name: "Drain", exact: true }).click();
    await page.getByText("moved to ams").waitFor({ timeout: 120_000 });
    await page.getByRole("button", { name: "End maintenance" }).click();
    await page.getByRole("button", { name: "Take VMs again" }).click();
    await page.getByText("It is in maintenance").waitFor({ state: "detached" });
    await expectUnharmed(ams!, "db");
    await ams!.call("migrate", { domain: "db", to: "lis" });
    expect(complaints).toEqual([]);
  });

  test("the button that moves a domain does not cover the forecast", async () => {
    const { page } = await visitors.open(ams!);
    const takes = (likelyMs: number) => ({ lowMs: 0, likelyMs, highMs: likelyMs, isGuess: true });
    await page.route(/\/api\/v1\/domains\/[^/]+\/plan/, async (route) => {
      const answer = await route.fetch();
      const { items, ...rest } = await answer.json();
      const forecast = { total: takes(4_799_000), downtime: takes(245) };
      if (items === undefined) return route.fulfill({ response: answer });
      const json = { ...rest, items: items.map((row: object) => ({ ...row, forecast })) };
      await route.fulfill({ response: answer, json });
    });
    await page.goto(`${new URL(page.url()).origin}/#/domains/web`);
    const forecast = page.getByRole("cell", { name: "guess: 1 h 19 min, 245 ms" }).first();
    await forecast.waitFor();
    expect(await forecast.evaluate(({ scrollWidth, clientWidth }) => scrollWidth - clientWidth)).toBe(0);
    // The page goes on asking, also when its host has ended after the last test.
    await page.unrouteAll({ behavior: "ignoreErrors" });
  });

  const views = ["#/", "#/domains/web", "#/domains/db", "#/hosts", "#/hosts/ams", "#/history"];
  test.each(variants(["light", "dark"]))(
    "every view has a heading and no accessibility problem, in %s colours",
    async (colorScheme) => {
      const tab = await visitors.open(ber!, { colorScheme, width: colorScheme === "light" ? 1280 : 360 });
      for (const view of views) {
        await show(tab, view);
        expect(await barriersOf(tab), view).toEqual([]);
        const isWider = await tab.page.evaluate("document.documentElement.scrollWidth > innerWidth");
        expect(isWider, `${view} scrolls sideways`).toBe(false);
      }
      expect(tab.complaints).toEqual([]);
    },
  );

  test("the page says why a domain of another host cannot be moved, and allows it once that host does", async () => {
    const { page, complaints } = await visitors.open(ams!);
    await page.goto(`${new URL(page.url()).origin}/#/domains/db`);
    const move = page.getByRole("button", { name: "Move db to ber" });
    // The domain's own host has drawn the map of its disk, and said what a move would send.
    await page.getByText("Written last in generation").waitFor();
    await page.getByRole("img", { name: /^What ber lacks: / }).waitFor();
    await page.getByText("sojourn allow ams").waitFor();
    expect(await move.isDisabled()).toBe(true);
    expect(await move.getAttribute("title")).toContain("lis does not let ams");
    await lis!.call("allow", { host: "ams" });
    await page.getByText("sojourn allow ams").waitFor({ state: "detached", timeout: 60_000 });
    await move.click();
    await page.getByRole("button", { name: "Move", exact: true }).click();
    await page.getByRole("heading", { name: "db moved from lis to ber" }).waitFor({ timeout: 120_000 });
    await ber!.call("migrate", { domain: "db", to: "lis" });
    expect(complaints).toEqual([]);
  });

  test("the page of every host is told of each change, and operates the VM once its host allows that", async () => {
    const tabs: Tab[] = [];
    for (const host of cluster.hosts) tabs.push(await visitors.open(host));
    const showAll = async (view: string): Promise<void> => {
      for (const tab of tabs) await show(tab, view);
    };
    await showAll("#/domains/db");
    await lis!.call("stop", { domain: "db" });
    await allShow(tabs, /^Start$/);
    await lis!.call("start", { domain: "db" });
    await allShow(tabs, /^Shut down$/);
    expect(await ber!.call("points", { domain: "db" })).toEqual([]);
    await lis!.call("protect", { domain: "db", host: "ams", everyMs: 3_600_000 });
    await allShow(tabs, "every 1 h");
    for (const _ of ["first", "second"]) {
      await sendPoints(lis!, "db");
      const held = await lis!.call("points", { domain: "db" });
      await allShow(tabs, `point ${held.find(({ hostName }) => hostName === "ams")!.point!.name},`);
    }
    expect(await sojourn(lis!, "backup", "db", "--to", join(cluster.folder, "db"))).toMatchObject({
      code: 0,
    });
    await allShow(tabs, "made on lis");

    const { page } = tabs[1]!;
    const end = page.getByRole("button", { name: "End the replication to ams" });
    expect(await end.getAttribute("title")).toContain("sojourn allow ber --admin");
    await lis!.call("allow", { host: "ber", admin: true });
    await end.click({ timeout: BY_EVENT_MS });
    await page.getByRole("button", { name: "End replication" }).click();
    await page.getByRole("dialog").waitFor({ state: "hidden" });
    await allShow([tabs[2]!], "gets no more points");

    await showAll("#/hosts/lis");
    await lis!.call("maintenance", { host: "lis", on: true });
    await allShow(tabs, "It still runs 1 VM.");
    await lis!.call("maintenance", { host: "lis", on: false });
    expect(tabs.flatMap(({ complaints }) => complaints)).toEqual([]);
  });

  test("the page says within seconds that its daemon hangs, and goes on when that answers again", async () => {
    const { page } = await visitors.open(ber!);
    const { pid } = await ber!.call("info", {});
    const banner = page.getByText(/ber has not answered since/);
    process.kill(pid, "SIGSTOP");
    await banner.waitFor({ timeout: NOTICE_MS }).finally(() => process.kill(pid, "SIGCONT"));
    await banner.waitFor({ state: "detached" });
    await cluster.formed();
  });

  test("a user who may only view sees disabled buttons", async () => {
    const tab = await visitors.open(ber!, { role: "view" });
    await show(tab, "#/domains/web");
    const stop = tab.page.getByRole("button", { name: "Shut down" });
    expect(await stop.isDisabled()).toBe(true);
    expect(await stop.getAttribute("title")).toContain("sojourn ui");
  });

  test("the page of each host shows a dead host and a partition as that host sees them, and each side tells", async () => {
    const told = await installNotify(cluster.hosts);
    const [onAms, onBer] = [await visitors.open(ams!), await visitors.open(ber!)];
    await lis!.kill9();
    const { page } = onAms;
    await page
      .getByText(/silent for \d+ (?:ms|s)/)
      .first()
      .waitFor({ timeout: NOTICE_MS });

    for (const { data, control } of cluster.links) await Promise.all([data.cut(), control?.cut()]);
    await page.getByText("ams hears 0 of 2 other hosts.").waitFor();
    await onBer.page.getByText("ber hears 0 of 2 other hosts.").waitFor();
    const rowOf = (tab: Tab) => tab.page.getByRole("row", { name: /^web/ });
    await rowOf(onAms).getByText(/ran/).waitFor();
    await rowOf(onBer).getByText("runs", { exact: true }).waitFor();
    await expect
      .poll(told, { timeout: 60_000 })
      .toEqual(expect.arrayContaining(["ams appeared HOST_SILENT ber", "ber appeared HOST_SILENT ams"]));

    await ams!.kill9();
    await page.getByText(/ams has not answered since/).waitFor();
  });
});

async function show({ page }: Tab, view: string): Promise<void> {
  await page.evaluate(`location.hash = ${JSON.stringify(view)}`);
  await page.locator("h1").waitFor();
  // The heading appears at once, but the tables and pictures need further answers from the server. Until these have
  // arrived, the page shows "Asking …".
  await page
    .getByText(/^Asking /)
    .first()
    .waitFor({ state: "detached" });
}
