import { expect, test } from "vitest";
import type { Drain, Migration } from "../../node/contract/api.ts";
import { drainTitle, isCurrent } from "../../node/page/drain-words.ts";
import { leftOf, standing } from "../../node/page/migrations.ts";
import { inPageWords } from "../../node/page/words.ts";
import { hopReport, progress } from "../node/api/samples.ts";

const AT = new Date().toISOString();

function drain(outcome: Drain["domains"][number]["outcome"]): Drain {
  const domains = [{ domain: "1", name: "web", outcome }];
  return { id: "d", state: "completed", startedAt: AT, hostName: "alpha", domains };
}

test("a drain is called drained only if no VM had to stay, and is shown only while that holds", () => {
  expect(drainTitle(drain("moved"), Date.now())).toMatch(/^Drained today/);
  expect(drainTitle(drain("failed"), Date.now())).toBe("Not drained: 1 of 1 VM could not leave");
  const empty = { maintenance: { since: AT, by: "root" }, ifItDied: [] };
  const busy = { ...empty, ifItDied: [{ domain: "1", name: "web", state: "running" as const }] };
  expect([isCurrent(drain("failed"), busy), isCurrent(drain("failed"), empty)]).toEqual([true, false]);
  expect([isCurrent(drain("moved"), busy), isCurrent(drain("moved"), empty)]).toEqual([false, true]);
  expect(isCurrent(drain("moved"), { ifItDied: [] })).toBe(false);
});

test("a migration never says that a VM runs, nor how far it is while its source is silent", () => {
  const move: Migration = {
    ...{ id: "m", domain: "1", name: "db", fromName: "alpha", toName: "beta" },
    ...{ state: "running", domainIs: "at-source", progress },
  };
  expect(standing({ ...move, state: "completed", report: { ...hopReport, wasOff: true } })).toBe(
    "db arrived on beta, and stayed off. alpha kept its old copy.",
  );
  expect(standing(move)).not.toContain("runs");
  expect(standing({ ...move, progress: { ...progress, phase: "post-copy", remainingBlocks: 0 } })).toBe(
    "It is on beta, which has all of its disks.",
  );
  expect(leftOf({ ...move, unheardSince: AT })).toBe("alpha does not answer");
  expect(standing({ ...move, unheardSince: AT })).toMatch(/^alpha has not answered since/);
});

test("a remedy names the page's control in place of an option", () => {
  expect(inPageWords("Add --accept-outage.")).toBe("Tick “Accept outages”.");
  expect(inPageWords("bring a.b up, or add --without a.b.")).toBe(
    "bring a.b up, or type a.b into “Leave out”.",
  );
  expect(inPageWords("`sojourn status --acknowledge web` ends this notice")).toBe(
    "“Acknowledge” ends this notice",
  );
  expect(inPageWords("`sojourn status --acknowledge web` on beta ends this notice")).toContain("sojourn");
});
