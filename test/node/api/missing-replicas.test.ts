/** Tests what `status` says of a VM whose replicas are on lost hosts. */

import { expect, test } from "vitest";
import { lateCopies } from "../../../node/api/health/late-replicas.ts";
import { missingReplicas } from "../../../node/api/status/missing-replicas.ts";
import type { DomainRow, HostRow, MemberRow } from "../../../node/contract/api.ts";
import { domainRow, hostRows } from "./samples.ts";

const [alpha, beta] = hostRows as readonly [HostRow, HostRow];
const PROTECT = expect.stringContaining("`sojourn protect web --on HOST` on alpha");
const toBeta = { host: beta.host, hostName: "beta" };

function statusProblemsOf(state: MemberRow["state"], row: DomainRow): unknown {
  const facts = { members: [alpha, { ...beta, state }], domains: [row], isSingleCopy: () => false };
  return [...lateCopies(facts), ...missingReplicas(facts)];
}

test.each(["dead", "revoked"] as const)(
  "a VM that is replicated only to a %s host needs another replica",
  (state) => {
    expect(statusProblemsOf(state, { ...domainRow, protection: [toBeta] })).toMatchObject([
      { says: expect.stringContaining("beta is down or no longer a member"), domain: "web", remedy: PROTECT },
    ]);
    expect(
      statusProblemsOf(state, { ...domainRow, protection: [toBeta, { host: "G", hostName: "gamma" }] }),
    ).toEqual([]);
  },
);

test("a copy on a revoked host is no second copy", () => {
  const row = { ...domainRow, replicas: [{ hostName: "beta", generation: domainRow.generation }] };
  expect(statusProblemsOf("alive", row)).toEqual([]);
  expect(statusProblemsOf("revoked", row)).toMatchObject([{ code: "COPY_MISSING", remedy: PROTECT }]);
});

test.for([
  { hostName: "beta", generation: domainRow.generation - 1 },
  { hostName: "beta", generation: domainRow.generation, kind: "left-over" as const },
])("a copy that gets no more writes is no replica: %o", (copy) => {
  const row = { ...domainRow, replicas: [copy] };
  expect(statusProblemsOf("alive", row)).toMatchObject([{ code: "COPY_MISSING", domain: "web" }]);
  // The VM has just moved, and its new host says that it replicates there.
  const replicated = new Map([
    [row.id, { domain: row.id, generation: row.generation, protection: [toBeta] }],
  ]);
  const facts = { members: [alpha, beta], domains: [row], isSingleCopy: () => false };
  expect(missingReplicas({ ...facts, told: { replicated } })).toEqual([]);
});
