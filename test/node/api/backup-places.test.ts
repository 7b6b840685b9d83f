/** Tests which host lists a backup folder that several hosts have written. */

import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { BackupPlaces, withoutOutdated } from "../../../node/api/backups/backup-places.ts";
import type { ApiDeps } from "../../../node/api/deps.ts";
import { pointId } from "../../../node/contract/backup-steps.ts";
import { NO_LOG } from "../../../node/system/log.ts";

const stateOf = (day: number) => ({ point: `1.${day}`, takenAt: `2027-01-0${day}T02:00:00.000Z` });

/** Returns a host that has backed up the state of `day` into a folder that had the one of `formerDay`. */
async function hostAfter(hostName: string, day: number, formerDay?: number): Promise<BackupPlaces> {
  const dataDir = mkdtempSync(join(tmpdir(), "sojourn-places-"));
  onTestFinished(() => rmSync(dataDir, { recursive: true }));
  const places = new BackupPlaces({ dataDir, hostName, log: NO_LOG } as ApiDeps);
  const former = formerDay === undefined ? {} : { former: pointId(stateOf(formerDay)) };
  await places.note("web", "/backup/web", { states: [stateOf(day)], images: [], ...former });
  return places;
}

function listers(...hosts: BackupPlaces[]): string[] {
  return withoutOutdated(hosts.flatMap((host) => host.listingsOf("web"))).map(({ hostName }) => hostName);
}

test("a listing stays outdated when the host that has continued it is gone", async () => {
  const [alpha, beta] = [await hostAfter("alpha", 1), await hostAfter("beta", 2, 1)];
  await alpha.noteContinued("web", beta.listingsOf("web"));
  expect(listers(alpha, await hostAfter("gamma", 3, 2))).toEqual(["gamma"]);
  await alpha.note("web", "/backup/web", { states: [stateOf(4)], images: [], former: pointId(stateOf(3)) });
  expect(listers(alpha)).toEqual(["alpha"]);
});

test("a host's own folder stays listed beside another host's", async () => {
  const [alpha, beta] = [await hostAfter("alpha", 1), await hostAfter("beta", 2)];
  await alpha.noteContinued("web", beta.listingsOf("web"));
  expect(listers(alpha, beta)).toEqual(["alpha", "beta"]);
});

test("a folder stays listed when a second host backs up the same recovery point into it", async () => {
  expect(listers(await hostAfter("alpha", 1), await hostAfter("beta", 1, 1))).toContain("beta");
});
