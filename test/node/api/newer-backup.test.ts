/** Tests that `recover` names a backup that is newer than the replicas. */

import { expect, test } from "vitest";
import { withNewerBackup } from "../../../node/api/backups/last-backups.ts";
import type { RecoverReport } from "../../../node/contract/api.ts";
import type { Copy } from "../../../node/control/recovery/copies.ts";

const report: RecoverReport = {
  domain: "d",
  name: "web",
  found: [],
  did: [],
  decision: "wait",
  where: "alpha",
  advice: "adopt it",
};
const backup = { takenAt: new Date(5000).toISOString(), hostName: "alpha" };
const left: Copy = { host: "B", generation: 1, point: "end" };
const replica = (atMs: number): Copy => ({ host: "C", generation: 2, point: { name: "2.1", atMs } });

test.each([
  [
    "all replicas are older",
    [left, replica(4999)],
    /^adopt it\. .* is newer .*`sojourn restore web --from FOLDER`/,
  ],
  ["a copy's time is not known", [{ ...left, host: "D" }], /may be newer/],
  ["the backup was made from a replica's point", [left, replica(5000)], /^adopt it$/],
  ["there is no copy", [], /^adopt it$/],
])("the advice if %s", (_, copies, advice) => {
  const published = [{ host: "B", generation: 1, atMs: 1000 }];
  expect(withNewerBackup(report, { backup, copies, published }).advice).toMatch(advice);
});
