/** The page shows the daemon's warnings. These tests start only the HTTP server, and no cluster. */

import type { Page } from "playwright-core";
import { afterAll, afterEach, beforeAll, describe, expect, onTestFinished, test } from "vitest";
import type { ApiHandlers, MemberRow, Protection } from "../../node/contract/api.ts";
import { makePage } from "../../node/page/make.ts";
import { barriersOf, LACKING, type Tab, Visitors } from "../../testnet/harness/browser.ts";
import { startTestHttp, type TestHttp } from "../node/api/http/test-http.ts";
import { domainDetail, domainRow, hopReport, hostRows, planRows, status } from "../node/api/samples.ts";

const ALPHA = hostRows[0]!;
const BETA: MemberRow = { ...hostRows[1]!, state: "alive" };
const WEB = { domain: domainRow.id, name: "web" };
const POINT = { name: "3.1", at: status.at, ageSeconds: 1 };

async function click(page: Page, ...names: string[]): Promise<void> {
  for (const name of names) await page.getByRole("button", { name, exact: true }).last().click();
}

describe.skipIf(LACKING !== undefined)(`warnings on the page${LACKING ? ` (lacks ${LACKING})` : ""}`, () => {
  let visitors: Visitors;

  beforeAll(async () => {
    await makePage();
    visitors = await Visitors.start();
  });
  afterEach(() => visitors?.closeTabs());
  afterAll(() => visitors?.stop());

  async function open(view: string, handlers: Partial<ApiHandlers>): Promise<Tab & { http: TestHttp }> {
    const http = await startTestHttp({
      status: () => status,
      members: () => [ALPHA, BETA],
      list: () => [domainRow],
      show: () => domainDetail,
      ...handlers,
    });
    onTestFinished(() => http[Symbol.asyncDispose]());
    const { code } = http.visitors.code({ caller: { kind: "user", name: "anna" }, role: "operate" });
    const tab = await visitors.openLink(`${http.server.url}#code=${code}`);
    await tab.page.goto(`${http.server.url}#/${view}`);
    return { ...tab, http };
  }

  test("a start shows its warnings, also if the user has closed the dialog meanwhile", async () => {
    const closed = Promise.withResolvers<void>();
    const tab = await open("domains/web", {
      show: () => ({ ...domainDetail, state: "shutoff" }),
      start: async () => {
        await closed.promise;
        return { ...WEB, state: "running", unheard: ["beta"], notes: ["another program wrote the disk"] };
      },
    });
    const dialog = tab.page.getByRole("dialog");
    await click(tab.page, "Start");
    await dialog.getByRole("button", { name: "Start" }).click();
    await click(tab.page, "Not now");
    await dialog.waitFor({ state: "hidden" });
    closed.resolve();
    await dialog.getByText(/^beta did not answer: .* it now runs twice/).waitFor();
    await dialog.getByText("another program wrote the disk").waitFor();
    expect(await barriersOf(tab)).toEqual([]);
    await click(tab.page, "Close");
    await dialog.waitFor({ state: "hidden" });
  });

  test("a new replication warns before it deletes points; it and failover show their notes", async () => {
    const kept = ["3.3", "3.2", "3.1"].map((name) => ({ ...POINT, name, bytes: 0, isFrozen: false }));
    const { page } = await open("domains/web", {
      show: () => ({ ...domainDetail, replicas: [{ hostName: "beta", generation: 3, kind: "replica" }] }),
      points: () => [{ host: BETA.host, hostName: "beta", point: POINT, kept }],
      protect: () => ({ ...WEB, protection: [], notes: ["beta deletes the recovery points 3.1 to 3.2"] }),
      guard: () => ({ ...WEB, notes: ["all voters depend on one relay"] }),
    });
    const dialog = page.getByRole("dialog");
    await page.getByText("3 points kept").waitFor();
    await click(page, "Replicate web");
    const keep = dialog.getByLabel("Points to keep");
    expect([await keep.inputValue(), await dialog.getByText("are deleted").count()]).toEqual(["3", 0]);
    await keep.fill("1");
    await dialog.getByText(/^beta has 3 recovery points of web\. Those beyond .* are deleted/).waitFor();
    await click(page, "Replicate");
    await dialog.getByText("beta deletes the recovery points").waitFor();
    await click(page, "Close", "Turn failover on", "Turn on");
    await dialog.getByText("one relay").waitFor();
  });

  test("a move names what it would lose, and afterwards what it has lost", async () => {
    const losses = { pointsLost: { points: ["1.2", "1.1"], reason: "no space" } };
    const report = {
      ...hopReport,
      ...losses,
      doubts: ["a block is in doubt"],
      bootNotes: ["failover is off"],
    };
    const move = { ...WEB, id: report.migration, fromName: "alpha", toName: "beta", report };
    const area = { sizeBytes: 4096, from: 0, to: 4096, cellBytes: 4096 };
    const { page } = await open("domains/web", {
      map: () => ({ vbd: "root", ...area, lanes: [], copies: [], seenBy: "alpha", ageSeconds: 0 }),
      plan: () => [{ ...planRows[0]!, ...losses, differences: [{ text: "it lacks br0", isFatal: false }] }],
      migrate: () => report,
      migrations: () => [{ ...move, state: "completed", domainIs: "at-destination" }],
    });
    await click(page, "Move web to beta");
    for (const text of ["would delete the recovery points 1.1 to 1.2", "lacks br0"])
      await page.getByRole("dialog").getByText(text).waitFor();
    await click(page, "Move");
    for (const text of ["has deleted the recovery points", "in doubt", "failover is off"])
      await page.getByText(text).waitFor();
  });

  test("a VM whose only copy is on a revoked host would be lost with its host", async () => {
    const copyOn = (hostName: string) => {
      const protection: Protection[] = [{ host: hostName, hostName, point: POINT }];
      return { ...domainRow, replicas: [{ hostName, generation: 3 }], protection };
    };
    const revoked = (hostName: string): MemberRow => ({
      ...BETA,
      host: hostName,
      hostName,
      state: "revoked",
    });
    const { page } = await open("", {
      members: () => [ALPHA, BETA, revoked("beta"), revoked("gamma")],
      list: () => [copyOn("gamma"), { ...copyOn("beta"), id: "2", name: "db" }],
    });
    await page.getByText("2 stop, web is lost").waitFor();
  });

  test("a copy on a host that is down saves no VM", async () => {
    const { page, http } = await open("", {
      members: () => [ALPHA, { ...BETA, state: "dead" }],
      list: () => [{ ...domainRow, replicas: [{ hostName: "beta", generation: 3, kind: "replica" }] }],
    });
    await page.getByText("1 stops, web is lost").waitFor();
    await page.goto(`${http.server.url}#/hosts/alpha`);
    await page.getByRole("row", { name: /^web.*none all of it/ }).waitFor();
  });

  test("a dialog closes when its subject changes, and a form refuses a negative limit", async () => {
    let detail = domainDetail;
    const limits: unknown[] = [];
    const { page, http } = await open("domains/web", {
      show: () => detail,
      protect: ({ bandwidth }) => {
        limits.push(bandwidth);
        return { ...WEB, protection: [] };
      },
    });
    await click(page, "Shut down");
    await page.getByRole("dialog").waitFor();
    detail = { ...domainDetail, state: "shutoff" };
    http.changes.note();
    await page.getByRole("dialog").waitFor({ state: "hidden", timeout: 10_000 });
    await click(page, "Replicate web");
    for (const limit of ["-3", "0.3"]) {
      await page.getByLabel("Most MiB per second").fill(limit);
      await click(page, "Replicate");
    }
    await page.getByRole("dialog").waitFor({ state: "hidden" });
    expect(limits).toEqual([[{ bytesPerSecond: 314_573 }]]);
  });

  test("a new link takes effect in an open tab, a refused button says why, and so does a session's end", async () => {
    const { page, http } = await open("", {});
    const { code } = http.visitors.code({ caller: { kind: "user", name: "bob" }, role: "view" });
    await page.goto(`${http.server.url}#code=${code}`);
    await page.getByText("You may look, and change nothing").waitFor();
    await page.goto(`${http.server.url}#/domains/web`);
    await page.getByRole("button", { name: "Shut down" }).click({ force: true });
    await page.getByRole("dialog").getByText("This session is read-only").waitFor();
    http.visitors.endSessions("all");
    await page.getByText("The session has ended").waitFor();
  });

  test("on a phone, a long name widens no view and no dialog; Find works in a VM's view", async () => {
    const name = "a".repeat(57);
    const { page, http } = await open(`domains/${name}`, {
      list: () => [{ ...domainRow, name }],
      show: () => ({ ...domainDetail, name }),
    });
    await page.setViewportSize({ width: 360, height: 700 });
    const overflow = (selector: string) =>
      page.locator(selector).evaluate(({ scrollWidth, clientWidth }) => scrollWidth - clientWidth);
    await click(page, "Shut down");
    await page.getByRole("dialog").waitFor();
    expect([await overflow("html"), await overflow("dialog")]).toEqual([0, 0]);
    await click(page, "Keep it running");
    await page.locator("#find").pressSequentially("zzz");
    await page.getByText("No VM matches “zzz”.").waitFor();
    await page.locator("#find").fill("");
    for (const view of ["", "hosts/alpha"]) {
      await page.goto(`${http.server.url}#/${view}`);
      await page.getByRole("link", { name }).first().waitFor();
      expect(await overflow("html"), view).toBe(0);
    }
  });
});
