/**
 * OWNERSHIP.md §15.7: tests a guest that was frozen when the daemon started. It may continue only if no other host
 * owns its domain.
 */

import { expect, test } from "vitest";
import type { HostDomains } from "../../../../node/data/domains/host-domains.ts";
import { type ThawDeps, untilMayRun, wouldThaw } from "../../../../node/data/migration/thaw.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import type { JournalEntry } from "../../../../storage/metadata/journal-records.ts";
import { domainRecord } from "../../../contract/metadata-records.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";

const attempt = { migration: "m", destination: "B", generation: 1 } as const;
const begun: JournalEntry = { role: "source", domain: "d", record: { phase: "begun", ...attempt } };
const over: JournalEntry = { role: "source", domain: "d", record: { phase: "handed-over", ...attempt } };

test.each([
  ["a frozen guest of this host is resumed", begun, "A", "suspended", true],
  ["a running guest is left as it is", begun, "A", "running", false],
  ["a frozen guest stays frozen if another host owns its VM", begun, "B", "suspended", false],
  ["a frozen guest stays frozen if its VM was handed over", over, "A", "suspended", false],
] as const)("when the daemon starts, %s", async (_, entry, owner, state, expected) => {
  const metadata = new MemoryMetadata();
  await metadata.domains.put(domainRecord({ id: "d", owner }), { sync: true });
  const domains = { hypervisor: () => ({ status: async () => ({ state }) }) } as unknown as HostDomains;
  const deps: ThawDeps = { self: "A", metadata, domains, log: NO_LOG, mayRun: async () => undefined };
  expect(await wouldThaw(entry, deps)).toBe(expected);
});

test("a frozen guest waits as long as another host may have its domain", async () => {
  let asked = 0;
  const mayRun = async (): Promise<void> => {
    asked += 1;
    if (asked < 3) throw new Error("B is said to have it");
  };
  await untilMayRun("d", { mayRun, log: NO_LOG }, { askAgainMs: 1 });
  expect(asked).toBe(3);
});
