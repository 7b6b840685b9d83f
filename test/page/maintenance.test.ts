/** Tests the page's view of rolling maintenance. `SOJOURN_PICTURES=FOLDER` keeps screenshots. */

import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { afterAll, afterEach, beforeAll, describe, expect, onTestFinished, test } from "vitest";
import { statusOf } from "../../node/api/status/status.ts";
import type { MemberRow } from "../../node/contract/api.ts";
import type { MaintenanceRun } from "../../node/contract/schemas/maintain.ts";
import { makePage } from "../../node/page/make.ts";
import { barriersOf, LACKING, type Tab, Visitors } from "../../testnet/harness/browser.ts";
import { Cluster } from "../../testnet/harness/cluster.ts";
import { startTestHttp } from "../node/api/http/test-http.ts";
import { hostRows } from "../node/api/samples.ts";

const NOW = new Date().toISOString();

/** host-150 is being serviced, and has not come back. */
const MEMBERS = Array.from(
  { length: 200 },
  (_, number): MemberRow => ({
    ...hostRows[0]!,
    host: `id-${number}`,
    hostName: `host-${String(number).padStart(3, "0")}`,
    self: number === 0,
    labels: { site: number < 190 ? "berlin" : "paris" },
    ...(number === 150 && { state: "dead", stateSeconds: 1800, maintenance: { since: NOW, by: "root" } }),
  }),
);

const STOPPED: MaintenanceRun = {
  id: "run",
  state: "stopped",
  says: "Maintenance has stopped at host-150: it has not come back within 30 min",
  remedy: "`sojourn maintain --resume` on host-000 goes on",
  byName: "host-000",
  startedAt: NOW,
  turns: MEMBERS.map(({ host, hostName }, number) => {
    const step = number < 150 ? "done" : number === 150 ? "rebooting" : "waiting";
    return { host, hostName, step, says: `is ${step}`, hasFailed: false };
  }),
};

async function confirm({ page }: Tab, name: string): Promise<void> {
  await page.getByRole("button", { name }).click();
  await page.getByRole("dialog").getByRole("button", { name }).click();
  await page.getByRole("dialog").waitFor({ state: "hidden" });
}

async function picture({ page }: Tab, name: string): Promise<void> {
  const folder = process.env.SOJOURN_PICTURES;
  if (folder !== undefined) await page.screenshot({ path: join(folder, `${name}.png`) });
}

describe.skipIf(LACKING !== undefined)(`maintenance${LACKING ? ` (lacks ${LACKING})` : ""}`, () => {
  let visitors: Visitors;

  beforeAll(async () => {
    await makePage();
    visitors = await Visitors.start();
  });
  afterEach(() => visitors?.closeTabs());
  afterAll(() => visitors?.stop());

  test("among 200 hosts, the one that matters is on the first screen; an operator may end the run, but not resume it", async () => {
    let run = STOPPED;
    const trip = { name: "web", to: "id-0", toName: "host-000", bytes: 1 << 30, rereadBytes: 0 };
    const objections = [{ verdict: "note", says: "web has no replica meanwhile" }] as const;
    const facts = { hostName: "host-000", now: new Date(), members: MEMBERS, domains: [], migrations: [] };
    await using http = await startTestHttp({
      status: () =>
        statusOf({
          ...facts,
          stateSeconds: () => 0,
          isSingleCopy: () => false,
          disk: { freeBytes: 1, sizeBytes: 1 },
        }),
      members: () => MEMBERS,
      networks: () => [],
      "host-map": () =>
        MEMBERS.slice(0, 65).map(({ host, hostName }) => ({
          host,
          hostName,
          hears: [{ host: "id-150", hostName: "host-150", status: "dead" }],
        })),
      "maintenance-runs": () => [run],
      "maintain-plan": () => ({
        turns: MEMBERS.slice(150).map(({ host, hostName }) => ({
          host,
          hostName,
          action: "reboot",
          trips: [trip],
          objections,
        })),
        objections: [],
        risks: [],
        canStart: true,
      }),
      "end-maintain": () => {
        run = { ...STOPPED, state: "ended", says: "Maintenance was ended" };
        return { runs: [run], unheard: [] };
      },
    });
    const { code } = http.visitors.code({ caller: { kind: "user", name: "anna" }, role: "operate" });
    const tab = await visitors.openLink(`${http.server.url}#code=${code}`);
    const { page } = tab;
    await page.getByRole("link", { name: "Hosts", exact: true }).click();
    await page.getByText("59 more miss a host").waitFor();
    await picture(tab, "200-hosts");
    expect((await page.getByText(", in maintenance").boundingBox())!.y).toBeLessThan(
      page.viewportSize()!.height,
    );
    await page.locator("#find").fill("site=paris");
    await expect.poll(() => page.getByRole("row", { name: "site=" }).count()).toBe(10);

    await page.getByRole("link", { name: "Maintenance", exact: true }).click();
    await page.getByRole("button", { name: "Show the plan" }).click();
    expect(await page.getByRole("button", { name: "Resume the run" }).isDisabled()).toBe(true);
    await picture(tab, "200-turns");
    expect(await page.locator("tr:visible").allTextContents()).toEqual(["host-150is rebooting"]);
    expect(await barriersOf(tab)).toEqual([]);
    await confirm(tab, "End the run");
    await page.getByRole("heading", { name: "Maintenance was ended" }).waitFor();
  });

  test("the page plans a run on a real host, starts it, and resumes it after a failed hook", async () => {
    const cluster = await Cluster.start({ names: ["alpha"], http: "127.0.0.1:0" });
    onTestFinished(() => cluster.stop());
    const alpha = cluster.host("alpha");
    const hooks = join(alpha.dataDir, "hooks");
    const install = (name: string, code: number): void =>
      writeFileSync(join(hooks, name), `#!/bin/sh\nexit ${code}\n`, { mode: 0o755 });
    mkdirSync(hooks, { recursive: true });
    install("maintain", 7);
    // No reboot is asked for. This hook would run in its place.
    install("reboot", 1);
    const tab = await visitors.open(alpha, { role: "maintain" });
    const { page } = tab;
    const begin = async (name: string): Promise<void> => {
      // Any QEMU on this machine counts as a guest outside Sojourn.
      await page.getByLabel("Accept outages").check();
      await page.getByRole("button", { name: "Show the plan" }).click();
      await page.getByText("The hosts in their order").waitFor();
      await picture(tab, name);
      await confirm(tab, name);
    };
    await page.getByRole("link", { name: "Maintenance", exact: true }).click();
    await begin("Start the run");
    await page.getByRole("heading", { name: "exit code 7" }).waitFor();
    await page.getByRole("link", { name: "Overview" }).click();
    await page.getByRole("link", { name: "Look at the run" }).click();
    install("maintain", 0);
    await begin("Resume the run");
    await page.getByRole("heading", { name: "Maintenance is done" }).waitFor();
    expect(tab.complaints).toEqual([]);
  });
});
