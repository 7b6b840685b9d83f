import { expect, test } from "vitest";
import { adviceOf } from "../../../node/api/domains/advice.ts";
import type { DomainRow } from "../../../node/contract/api.ts";

test("a host with a copy names the VM's present host, not the one in its own record", () => {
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
  expect(adviceOf(row, here)).toMatch(/^the VM is on gamma;/);
});
