/** The page of a cluster of 1000 hosts and 10,000 domains. */

import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { makePage } from "../../node/page/make.ts";
import { barriersOf, LACKING, type Tab, Visitors } from "../../testnet/harness/browser.ts";
import { crowdHandlers } from "../node/api/crowd.ts";
import { startTestHttp, type TestHttp } from "../node/api/http/test-http.ts";
import { GossipHosts } from "../node/control/peers/gossip-hosts.ts";

/** The browser's work grows with the number of elements. A row for each host would need more than these. */
const ELEMENTS_MAX = 3000;

describe.skipIf(LACKING !== undefined)(`a large cluster${LACKING ? ` (lacks ${LACKING})` : ""}`, () => {
  const all = new GossipHosts();
  let http: TestHttp;
  let visitors: Visitors;
  let tab: Tab;

  beforeAll(async () => {
    await makePage();
    http = await startTestHttp({
      ...(await crowdHandlers(all, { hosts: 1000, domainsEach: 10 })),
      "host-map": () => [],
    });
    visitors = await Visitors.start();
    const { code } = http.visitors.code({ caller: { kind: "user", name: "anna" }, role: "operate" });
    tab = await visitors.openLink(`${http.server.url}#code=${code}`);
  });
  afterAll(async () => {
    await visitors?.stop();
    await http?.[Symbol.asyncDispose]();
    await all.stop();
  });

  test("the overview of 10,000 domains draws few of them, and searches all", async () => {
    const { page, complaints } = tab;
    await page.getByText("The first 60 of 9990.").waitFor();
    for (let step = 0; step < 10; step++) await page.mouse.wheel(0, 400);
    expect(await page.locator("*").count()).toBeLessThan(ELEMENTS_MAX);
    await page.locator("#find").pressSequentially("HOST-777", { delay: 50 });
    await page.getByRole("link", { name: "domain-776-3" }).waitFor();
    // The table has ten domains and the heading.
    expect(await page.getByRole("row").count()).toBe(11);
    expect(await barriersOf(tab)).toEqual([]);
    expect(complaints).toEqual([]);
  });

  test("the list of 1000 hosts draws few of them, and searches all", async () => {
    const { page } = tab;
    await page.locator("#find").fill("");
    await page.getByRole("link", { name: "Hosts" }).click();
    await page.getByText("800 more. Find names them.").waitFor();
    expect(await page.locator("*").count()).toBeLessThan(ELEMENTS_MAX);
    await page.locator("#find").pressSequentially("777", { delay: 50 });
    await page.getByRole("link", { name: "host-777" }).waitFor();
    expect(await page.getByRole("row").count()).toBe(2);
  });
});
