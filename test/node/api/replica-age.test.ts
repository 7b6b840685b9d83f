/** Tests when the newest recovery point of a replica is too old for a backup. */

import { expect, test } from "vitest";
import { replicaAge } from "../../../node/api/backups/replica-age.ts";
import type { ApiDeps } from "../../../node/api/deps.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";

const MINUTE_MS = 60_000;
const RECORD = { id: "d", name: "web", generation: 1, owner: "A", state: "away" } as DomainRecord;

/** The VM's host, alpha, has sent a point every ten minutes, and is dead now. */
function ageAfter(minutes: number, state = "running") {
  const points = [{ name: "1.7", atMs: Date.now() - minutes * MINUTE_MS }];
  const deps = {
    self: "B",
    hostName: "beta",
    peers: { nameOf: () => "alpha" },
    membership: { statusOf: () => "dead" },
    placements: { view: () => ({ claim: { host: "A", generation: 1, state } }) },
    metadata: {
      terms: { get: async () => ({ owner: "A", schedules: [{ host: "B", everyMs: 10 * MINUTE_MS }] }) },
    },
    data: () => ({ replication: { heldPoints: async () => ({ points }) } }),
  };
  return replicaAge(deps as unknown as ApiDeps, RECORD);
}

test("a point is backed up silently for two intervals, then with a warning, and after an hour not at all", async () => {
  expect(await ageAfter(15)).toEqual({});
  expect(await ageAfter(25)).toEqual({
    notes: [expect.stringMatching(/may lack later writes.*alpha does not answer/)],
  });
  await expect(ageAfter(70)).rejects.toMatchObject({
    code: "BACKUP_REFUSED",
    remedy: expect.stringContaining("--point 1.7"),
  });
});

test("the replica of a VM that was removed is backed up only by the point's name", async () => {
  await expect(ageAfter(1, "gone")).rejects.toThrow("the VM was removed on alpha");
});
