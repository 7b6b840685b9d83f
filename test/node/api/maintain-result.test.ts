/** Tests how a turn is judged, and what a run says when a host gets no further. */

import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import type { ApiDeps } from "../../../node/api/deps.ts";
import type { Offered } from "../../../node/api/drain/offers.ts";
import { ReturnRoom } from "../../../node/api/drain/return-room.ts";
import { runRows } from "../../../node/api/maintain/run-rows.ts";
import { differencesFrom } from "../../../node/api/maintain/turn-result.ts";
import { TurnVms } from "../../../node/api/maintain/turn-vms.ts";
import type { DomainRow } from "../../../node/contract/api.ts";
import { NO_LOG } from "../../../node/system/log.ts";
import type { HostRecord, Turn } from "../../../protocol/maintain/records.ts";
import { domainRow, progress } from "./samples.ts";

test.for<[Partial<DomainRow>, "ran" | "was paused", string]>([
  [{}, "ran", ""],
  [{ state: "suspended" }, "was paused", ""],
  [{ state: "gone", host: "beta" }, "ran", ""],
  [{ state: "suspended" }, "ran", "refuse"],
  [{ state: "crashed" }, "was paused", "refuse"],
  [{ state: "unknown" }, "ran", "wait"],
  [{ state: "shutoff" }, "ran", "note"],
  [{ host: "beta" }, "ran", "refuse"],
  [{ host: "chosen" }, "ran", "note"],
])("a VM ends as %o, and %s: the verdict is `%s`", ([change, before, verdict]) => {
  const { id, host: self, hostName } = domainRow;
  const found = { domains: [id], running: before === "ran" ? [id] : [] };
  const rows = [
    { ...domainRow, ...change },
    { ...domainRow, id: "other", state: "crashed" as const },
  ];
  const differences = differencesFrom(found, {
    self,
    hostName,
    rows,
    isReleased: ({ host }) => host === "chosen",
  });
  expect(differences.map((each) => each.verdict).join()).toBe(verdict);
});

test("a drain that 0.5.0 began goes on, and the VMs that have left still count as running", async () => {
  const dataDir = mkdtempSync(join(tmpdir(), "sojourn-turn-"));
  onTestFinished(() => rmSync(dataDir, { recursive: true }));
  writeFileSync(
    join(dataDir, "maintain-vms.json"),
    JSON.stringify({ run: "r", domains: ["left", "paused", "here"] }),
  );
  const vms = new TurnVms({ dataDir, log: NO_LOG });
  await vms.add("r", [
    { id: "paused", name: "paused", state: "suspended" },
    { id: "here", name: "here", state: "running" },
  ]);
  expect(vms.of("r").running).toEqual(["left", "here"]);
  // A restarted daemon finds the paused VM in its migration.
  await vms.add("r", [{ id: "paused", name: "paused", state: "suspended", migration: progress }]);
  expect(vms.of("r").running).toEqual(["left", "here"]);
});

function runAt(nowMs: number, more: Partial<Turn>, ended: string[] = []): unknown {
  const terms = { run: "r", timeoutMs: 1000 };
  const started = { ...terms, id: "o", atMs: 0, hosts: ["a"], without: [], accepted: [], busy: {} };
  const turn: Turn = {
    ...terms,
    order: "o",
    by: "a",
    step: "servicing",
    attempt: "o",
    progressAtMs: 0,
    ...more,
  };
  const record: HostRecord = { host: "a", seq: 1, started, turn, ended };
  const [{ state, says, remedy } = {}] = runRows({
    records: new Map([["a", record]]),
    nowMs,
    nameOf: String,
    isUp: () => true,
  });
  return `${state}: ${says}; ${remedy}`;
}

test("a stopped run names the hook, also of a host that publishes no wait", () => {
  expect(runAt(2000, {})).toMatch(/^stopped: .*its maintain hook is still running; read maintain/);
});

test("`end maintain` gets a remedy, and so stops waiting, only when the host is overdue", () => {
  const waitsFor = { says: "its hook hangs", remedy: "kill it" };
  expect(runAt(500, { waitsFor }, ["r"])).toMatch(/^ending: .*; undefined$/);
  expect(runAt(2000, { failure: { says: "long ago" } }, ["r"])).toMatch(/^ending: .*; undefined$/);
  expect(runAt(2000, { waitsFor }, ["r"])).toMatch(/^ending: .*its hook hangs; kill it/);
});

test("a run with a note does not say that all VMs are home", () => {
  expect(runAt(0, { step: "done", note: "web stays on b" })).toBe(
    "done: Maintenance is done on a; web stays on b; undefined",
  );
});

test("a VM cannot return if it needs more than the free memory and what its guest has touched", async () => {
  const freeBytes = 2 ** 30;
  const data = {
    migrations: { freeMemory: async () => freeBytes },
    status: { reportAll: async () => [{ guest: { pid: process.pid } }] },
  };
  const deps = { hostName: "alpha", data: () => data, metadata: { domains: { get: async () => ({}) } } };
  const room = new ReturnRoom(deps as unknown as ApiDeps);
  const lackOf = (memoryBytes: number) => room.lackOfMemory({ memoryBytes, candidate: {} } as Offered);
  expect(await lackOf(freeBytes + 2 ** 20)).toBeUndefined();
  expect(await lackOf(freeBytes + 2 ** 36)).toContain("it could not return: it needs 65");
});
