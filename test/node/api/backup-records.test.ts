/** Tests how the hosts' knowledge of backups is merged, and when a backup counts as overdue or failed. */

import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import {
  BackupRecords,
  lastBackupOf,
  merged,
  withoutReplaced,
} from "../../../node/api/backups/backup-records.ts";
import type { BackupRecord } from "../../../node/contract/api.ts";
import { NO_LOG } from "../../../node/system/log.ts";

const msAt = (day: number): number => Date.UTC(2026, 0, 1) + day * 86_400_000;
const at = (day: number): string => new Date(msAt(day)).toISOString();

function made(day: number, { of = day, hostName = "beta", domain = "d" } = {}): BackupRecord {
  return {
    domain,
    last: { point: `1.${of}`, takenAt: at(of), currentAt: at(of), hostName },
    madeAt: [at(day)],
  };
}
const failed = (day: number): BackupRecord => {
  return { domain: "d", madeAt: [], failure: { at: at(day), hostName: "beta", reason: "its disk is full" } };
};
function seen(day: number, ...news: BackupRecord[]) {
  const record = news.reduce<BackupRecord | undefined>(merged, undefined)!;
  return lastBackupOf(record, { name: "web", nowMs: msAt(day) });
}

test("the newest state counts, whichever host made it and in whatever order it is heard", () => {
  const all = [made(1), made(2, { hostName: "alpha" }), made(3, { of: 0 })];
  for (const news of [all, all.toReversed()])
    expect(seen(3, ...news)).toMatchObject({ last: { point: "1.2", hostName: "alpha" }, ageSeconds: 86_400 });
});

test.each([
  { days: [0, 1, 2], fine: 3.4, overdue: 3.6 },
  { days: [0, 7, 14], fine: 24, overdue: 25 },
  // Working days only: the weekend is the longest gap.
  { days: [0, 1, 4, 5], fine: 8, overdue: 10 },
  { days: [0, 0.001], fine: 7.9, overdue: 8.1 },
])("after backups on the days $days, the next is overdue on day $overdue", ({ days, fine, overdue }) => {
  const news = days.map((day) => made(day));
  expect([seen(fine, ...news)?.isOverdue, seen(overdue, ...news)?.isOverdue]).toEqual([false, true]);
});

test("a failure is reported until a good backup follows", () => {
  expect(seen(2, made(1), failed(2))).toMatchObject({ last: { point: "1.1" }, failure: { at: at(2) } });
  expect(seen(3, failed(2), made(3))).not.toHaveProperty("failure");
});

test("forgotten backups do not come back from another host", () => {
  const forget: BackupRecord = { domain: "d", madeAt: [], forgottenAt: at(3) };
  expect(seen(20, made(1), failed(2), forget, made(1), failed(2))).toBeUndefined();
  expect(seen(4, made(1), forget, made(4))).toMatchObject({ last: { point: "1.4" } });
});

test("a backup that an older state has replaced is reported by no host any more", () => {
  const into = (folder: string, { last, ...record }: BackupRecord) => ({
    ...record,
    last: { ...last!, folder },
  });
  const first = into("/usb/web", made(2));
  const after = (folder: string) => withoutReplaced(first, into(folder, made(3, { of: 1 })));
  expect(seen(3, first, after("/usb/web"), made(2))?.last?.point).toBe("1.1");
  expect(seen(3, first, after("/usb/other"), made(2))?.last?.point).toBe("1.2");
});

test("the records outlast the daemon, but not their VM; a damaged file counts as empty", async () => {
  const folder = mkdtempSync(join(tmpdir(), "sj-records-"));
  onTestFinished(() => rmSync(folder, { recursive: true }));
  const path = join(folder, "last-backups.json");
  writeFileSync(path, "{");
  await new BackupRecords(path, NO_LOG).add([made(1), made(1, { domain: "gone" })], async (id) => id === "d");
  expect([...(await new BackupRecords(path, NO_LOG).all()).values()]).toEqual([made(1)]);
});
