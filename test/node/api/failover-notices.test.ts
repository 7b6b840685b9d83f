/** Tests what `status` and `show` say before and after a failover, and how its notice is acknowledged. */

import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { Acknowledgements } from "../../../node/api/acknowledgements.ts";
import { alarmOf } from "../../../node/api/domains/advice.ts";
import { failoverNotices } from "../../../node/api/failover/failover-notices.ts";
import { failoverOf, failoverText } from "../../../node/api/failover/failovers.ts";
import { lostHosts } from "../../../node/api/failover/lost-hosts.ts";
import { NO_LOG } from "../../../node/system/log.ts";
import type { HistoryRecord } from "../../../storage/metadata/records.ts";
import { domainRow, hostRows, readyRestart } from "./samples.ts";

let folder: string;
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-notices-"));
});
afterEach(() => rmSync(folder, { recursive: true }));

const at = (minute: number, second: number): number => new Date(2026, 2, 1, 3, minute, second).getTime();
const NOW = new Date(at(30, 0));
const CERTIFICATE = {
  domain: domainRow.id,
  kind: "adopted",
  generation: 3,
  from: "id-of-alpha",
  to: "id-of-beta",
  fromName: "alpha",
  toName: "beta",
  previous: "",
  digest: "",
  timeMs: at(12, 20),
  word: "{}",
  signedBy: ["beta"],
};

function failoverWith(facts: object) {
  return failoverOf({ ...CERTIFICATE, votedBy: ["beta", "gamma"], word: JSON.stringify(facts) })!;
}

const POINT = { from: "replica", pointAtMs: at(11, 45) };
test.each([
  [{ ...POINT, silentSinceMs: at(11, 50) }, "alpha was lost; 5 s of writes are lost"],
  [{ ...POINT, wasUp: true }, "alpha could not run it; the writes after 03:11 are lost"],
  [{ from: "frozen guest" }, "alpha was lost; it went on from an interrupted migration"],
  [{ from: "replica" }, "alpha was lost; the writes since its replica was made are lost"],
])("a failover with the facts %j is told in words", (facts, words) => {
  expect(failoverText("web", failoverWith(facts), NOW)).toBe(
    `web restarted on beta at 03:12, because ${words}`,
  );
});

test("an operator's adoption is no failover, and a failover of another day has its date", () => {
  expect(failoverOf(CERTIFICATE)).toBeUndefined();
  expect(failoverText("web", failoverWith(POINT), new Date(2026, 2, 3))).toContain("at 03:12 on 2026-03-01,");
});

test("the notice names the line that moves the VM back, unless it is back", () => {
  const remedyOn = (hostName: string): string | undefined => {
    const domains = [{ ...domainRow, host: `id-of-${hostName}`, hostName }];
    return failoverNotices({ domains, failovers: [failoverWith(POINT)], now: NOW })[0]?.remedy;
  };
  expect(remedyOn("beta")).toMatch(/^`sojourn migrate web alpha` on beta moves it back.* --acknowledge web`/);
  expect(remedyOn("alpha")).toBe("`sojourn status --acknowledge web` ends this notice");
});

test("`status` advises `recover` only for the VMs of a silent host that do not restart by themselves", () => {
  const members = [{ ...hostRows[0]!, self: false, state: "dead" as const }];
  const web = { ...domainRow, restart: { ...readyRestart, state: "electing" as const } };
  const remedyFor = (...others: (typeof domainRow)[]): string | undefined =>
    lostHosts({ members, domains: [web, ...others], isSingleCopy: () => false })[0]?.remedy;
  expect(remedyFor()).toMatch(/which hosts cannot reach it\. web fails over to beta$/);
  expect(remedyFor({ ...domainRow, name: "db" })).toMatch(/to beta\. If alpha is lost, `sojourn recover db`/);
});

test("acknowledgements outlast the daemon, and a damaged file only brings the notices back", async () => {
  const path = join(folder, "acknowledged.json");
  const before = new Acknowledgements(path, NO_LOG);
  await Promise.all([before.add("web", { failover: 3 }), before.add("web", { migration: "m-1" })]);
  expect([...(await new Acknowledgements(path, NO_LOG).all())]).toEqual([
    ["web", { failover: 3, migration: "m-1" }],
  ]);
  writeFileSync(path, "{");
  expect((await new Acknowledgements(path, NO_LOG).all()).size).toBe(0);
});

test("`show` says FENCED only while the VM is elsewhere, and what it wrote here is kept", async () => {
  const file = join(folder, "root.aside");
  writeFileSync(file, "");
  const newest = { outcome: "fenced", figures: JSON.stringify({ files: [file] }) } as HistoryRecord;
  expect(await alarmOf(domainRow, { newest, isMine: false })).toMatch(/^FENCED/);
  expect(await alarmOf(domainRow, { newest, isMine: true })).toBeUndefined();
  rmSync(file);
  expect(await alarmOf(domainRow, { newest, isMine: false })).toBeUndefined();
});

test("`show` names the point that a fenced host has kept only until it is deleted", async () => {
  const figures = JSON.stringify({ files: [], point: "1.2" });
  const newest = { outcome: "fenced", figures, endedAt: Date.now() } as HistoryRecord;
  const alarmWith = (points?: string[]) => alarmOf(domainRow, { newest, isMine: false, points });
  expect(await alarmWith(["2.1", "1.2"])).toMatch(/^FENCED.* as point 1\.2/);
  expect(await alarmWith(undefined)).toMatch(/^FENCED/);
  expect(await alarmWith(["2.1"])).toBeUndefined();
  expect(await alarmWith([])).toBeUndefined();
});
