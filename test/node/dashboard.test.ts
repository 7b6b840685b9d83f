/** Checks what Grafana makes of the dashboard, as far as that can be said without Grafana. */

import { spawnSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, test } from "vitest";
import { isInstalled } from "../../testnet/harness/is-installed.ts";

type Target = { refId: string; expr: string; instant?: boolean; format?: string };
type Panel = {
  title: string;
  type: string;
  targets?: Target[];
  transformations?: { id: string; options: { renameByName?: Record<string, string> } }[];
};
type Dashboard = { panels: Panel[]; annotations: { list: { expr: string }[] } };

const FILE = new URL("../../docs/monitoring/dashboard.json", import.meta.url);
const { panels, annotations } = JSON.parse(readFileSync(FILE, "utf8")) as Dashboard;

test("a table of the dashboard shows all its queries side by side, each with a name of its own", () => {
  const tables = panels.filter(({ type, targets = [] }) => type === "table" && targets.length > 1);
  expect(tables).not.toEqual([]);
  for (const { targets = [], transformations = [] } of tables) {
    expect(transformations.map(({ id }) => id)).toEqual(["merge", "organize"]);
    // Grafana joins rows whose labels are all the same, so each query has to return the same labels.
    const labels = targets.map(({ expr }) => /^\w+ by \(([^)]+)\)/.exec(expr)?.[1]);
    expect(new Set(labels).size).toBe(1);
    expect(labels[0]).toBeDefined();
    const names = targets.map(({ refId }) => transformations[1]?.options.renameByName?.[`Value #${refId}`]);
    expect(new Set(names).size).toBe(targets.length);
    expect(names).not.toContain(undefined);
  }
});

test("a single figure of the dashboard is the present one, and not the last of a series that has ended", () => {
  const figures = panels.filter(({ type }) => type === "stat").flatMap(({ targets = [] }) => targets);
  expect(figures.length).toBeGreaterThan(2);
  expect(figures.filter(({ instant }) => instant !== true)).toEqual([]);
});

const hasPromtool = isInstalled("promtool");

test.skipIf(!hasPromtool)(
  "the dashboard marks the time at which a domain arrived on another host (needs promtool, Debian package prometheus)",
  () => {
    const folder = mkdtempSync(join(tmpdir(), "sojourn-dashboard-"));
    const expr = annotations.list[0]!.expr.replaceAll("$domain", ".*");
    const generation = (instance: string): string =>
      `sojourn_domain_generation{domain="web",instance="${instance}"}`;
    const rules = {
      rule_files: [],
      tests: [
        {
          interval: "15s",
          // Prometheus writes "stale" when a host no longer reports the domain.
          input_series: [
            { series: generation("alpha"), values: "3x20 stale" },
            { series: generation("beta"), values: "_x21 4x80" },
          ],
          promql_expr_test: [
            { expr, eval_time: "4m", exp_samples: [] },
            { expr, eval_time: "6m", exp_samples: [{ labels: generation("beta"), value: 4 }] },
            { expr, eval_time: "12m", exp_samples: [] },
          ],
        },
      ],
    };
    const file = join(folder, "rules.yaml");
    writeFileSync(file, JSON.stringify(rules));
    const { status, stdout, stderr } = spawnSync("promtool", ["test", "rules", file], { encoding: "utf8" });
    rmSync(folder, { recursive: true });
    expect(status, stdout + stderr).toBe(0);
  },
);
