import { expect, test } from "vitest";
import { adviceOf } from "../../../node/api/domains/advice.ts";
import type { DomainRow, MigrationSummary } from "../../../node/contract/api.ts";

const row: DomainRow = {
  id: "1",
  name: "web",
  state: "running",
  host: "gamma's id",
  hostName: "gamma",
  generation: 3,
  memoryBytes: 4 << 20,
  vbds: [],
  replicas: [],
  seenBy: "gamma",
  ageSeconds: 0,
};
const here = { isMine: false, hypervisor: "wasm", seen: undefined, ownerName: "beta", wasOff: false };

test("a host with a copy names the VM's present host, not the one in its own record", () => {
  expect(adviceOf(row, here)).toMatch(/^the VM is on gamma;/);
});

test("a VM on its way names the command that keeps it here", () => {
  const migration = { phase: "memory-copy", toName: "alpha", connected: false } as MigrationSummary;
  expect(adviceOf({ ...row, migration }, { ...here, isMine: true })).toContain(
    "`sojourn cancel web` is safe",
  );
});
