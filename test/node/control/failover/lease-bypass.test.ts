/** Tests when the control process passes leases on by itself. A `cat` that waits for input plays the data process. */

import { type ChildProcess, spawn } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { LeaseBypass } from "../../../../node/control/failover/lease-bypass.ts";
import { readExtensions } from "../../../../node/fencing/extensions.ts";
import { NO_LOG } from "../../../../node/system/log.ts";

const SILENT = { silentMs: 5_000 };
const ANSWERING = { silentMs: 0 };
const FIRST = { web: { suspendAtMs: 12_000, endAtMs: 16_000 } };
const NEXT = { web: { suspendAtMs: 14_000, endAtMs: 18_000 } };

let folder: string;
let data: ChildProcess;
let bypass: LeaseBypass;
let nowMs: number;

beforeEach(async () => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-bypass-"));
  data = spawn("cat");
  nowMs = 0;
  bypass = new LeaseBypass({
    folder,
    journalFile: import.meta.filename,
    dataPid: () => data.pid,
    nowMs: () => nowMs,
    log: NO_LOG,
  });
  await expect.poll(() => bypass.update(FIRST, SILENT)).toBe(true);
});
afterEach(() => {
  data.kill("SIGKILL");
  rmSync(folder, { recursive: true });
});

test("an extension stays when the data process answers again, but is not renewed", () => {
  expect(bypass.update(NEXT, ANSWERING)).toBe(false);
  expect(readExtensions(folder)).toEqual(FIRST);
});

test.each([SILENT, ANSWERING])("a revoked lease loses its extension at once: %o", (silence) => {
  bypass.update({}, silence);
  expect(readExtensions(folder)).toEqual({});
});

test.each(["SIGSTOP", "SIGKILL"] as const)(
  "nothing is passed on for a data process after %s",
  async (signal) => {
    data.kill(signal);
    await expect.poll(() => bypass.update(FIRST, SILENT)).toBe(false);
  },
);

test("nothing is passed on while the journal's disk has not answered lately", () => {
  nowMs = 10_000;
  expect(bypass.update(NEXT, SILENT)).toBe(false);
  expect(readExtensions(folder)).toEqual(FIRST);
});

test("extensions of an earlier boot do not count", () => {
  const path = join(folder, "extensions.json");
  writeFileSync(path, readFileSync(path, "utf8").replace(/"bootId":"[^"]+"/, '"bootId":"an earlier boot"'));
  expect(readExtensions(folder)).toEqual({});
});
