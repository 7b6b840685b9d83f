/** Tests what `status`, `show`, `replicas` and the metrics make of the results of checks. */

import { expect, test } from "vitest";
import type { ApiDeps } from "../../../node/api/deps.ts";
import { checkFamilies } from "../../../node/api/health/check-metrics.ts";
import { brief, checkProblems } from "../../../node/api/health/check-problems.ts";
import { OwnChecks } from "../../../node/api/health/known-checks.ts";
import { checkFields } from "../../../node/cli/last-checks.ts";
import type { CopyCheck, DomainDetail, DomainRow, StatusProblem } from "../../../node/contract/api.ts";
import type { Finding } from "../../../node/contract/schemas/checks.ts";
import { isShort } from "../../../node/control/commands/far-reading.ts";

const NEW: CopyCheck = {
  domain: "id",
  name: "web",
  hostName: "beta",
  kind: "replica",
  verdict: "not-checked",
  findings: [],
};

function found(kind: Finding["kind"], more: Partial<Finding> = {}): Finding {
  return { kind, disk: "root", bytes: 4096, ranges: [{ offset: 8192, length: 4096 }], ...more };
}

function statusProblemsOf(copy: Partial<CopyCheck>): StatusProblem[] {
  return checkProblems({
    domains: [{ id: "id", hostName: "alpha" } as DomainRow],
    checks: [{ ...NEW, ...copy }],
  });
}

test.each<[string, Partial<CopyCheck>, string, boolean]>([
  ["a damaged replica", { findings: [found("mended"), found("damaged")] }, "COPY_DAMAGED", true],
  ["a damaged older point", { findings: [found("damaged", { point: "1.2" })] }, "COPY_DAMAGED", false],
  ["a conflict", { findings: [found("conflict")] }, "DISK_DIFFERS", true],
  ["a mended replica", { findings: [found("mended")] }, "COPY_MENDED", false],
  ["an incomplete check", { problem: "alpha does not answer" }, "COPY_NOT_CHECKED", false],
])("`status` reports %s with a command", (_, copy, code, isUrgent) => {
  expect(statusProblemsOf(copy)).toMatchObject([
    { code, isUrgent, domain: "web", host: "beta", remedy: expect.stringContaining("`sojourn ") },
  ]);
});

test("a new replica is no problem, and the remedy for a conflict names the VM's host", () => {
  expect(statusProblemsOf({})).toEqual([]);
  expect(statusProblemsOf({ findings: [found("conflict")] })[0]?.remedy).toContain("on alpha");
});

test("a copy with many findings still reaches other hosts, with the urgent one", () => {
  const ranges = Array(16).fill({ offset: 2 ** 43, length: 2 ** 40 });
  const old = found("damaged", { point: "1.2", reason: "x".repeat(4096), ranges });
  const told = brief({
    ...NEW,
    problem: "x".repeat(4096),
    findings: [...Array(255).fill(old), found("damaged")],
  });
  expect(isShort(told)).toBe(true);
  expect(statusProblemsOf(told)[0]?.isUrgent).toBe(true);
});

test("damage stays known while the data process does not answer", async () => {
  let list = async (): Promise<CopyCheck[]> => [NEW];
  const own = new OwnChecks({ data: () => ({ checks: { list } }) } as unknown as ApiDeps);
  await own.list();
  list = () => new Promise(() => {});
  expect(await own.list("id")).toEqual([NEW]);
  list = async () => [];
  expect(await own.list("id")).toEqual([]);
});

test("the metrics have one series for a VM's base images, with the worst of them", () => {
  const layer = { ...NEW, kind: "layer", unknownBytes: 5 } as const;
  const families = checkFamilies([
    { ...layer, checkedAt: "1970-01-01T00:02:00Z" },
    { ...layer, checkedAt: "1970-01-01T00:01:00Z", findings: [found("damaged")] },
  ]);
  expect(families.map(({ name, samples }) => `${name} ${samples.map(({ value }) => value)}`)).toEqual([
    "sojourn_check_time_seconds 60",
    "sojourn_check_damaged 1",
    "sojourn_check_conflict 0",
    "sojourn_check_mended 0",
    "sojourn_check_incomplete 0",
    "sojourn_check_unknown_bytes 10",
  ]);
});

test("`show` gives a check's age and what has no checksums, and does not call a silent host's replica sound", () => {
  const checkedAt = new Date(Date.now() - 3 * 86_400_000).toISOString();
  const checks = [{ ...NEW, verdict: "sound", checkedAt, unknownBytes: 1 << 20 }];
  const replicas = [{ hostName: "beta" }, { hostName: "gamma" }];
  expect(checkFields({ checks, replicas } as unknown as DomainDetail)).toEqual([
    ["last check", "replica on beta: sound, 3 days ago; 1MiB without checksums"],
    ["last check", "replica on gamma: not known here"],
  ]);
});
