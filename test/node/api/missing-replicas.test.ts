/** Tests what `status` says of a VM whose replicas are on lost hosts. */

import { expect, test } from "vitest";
import { lateCopies } from "../../../node/api/health/late-replicas.ts";
import { missingReplicas } from "../../../node/api/status/missing-replicas.ts";
import type { DomainRow, HostRow, MemberRow } from "../../../node/contract/api.ts";
import { domainRow, hostRows } from "./samples.ts";

const [alpha, beta] = hostRows as readonly [HostRow, HostRow];
const PROTECT = expect.stringContaining("`sojourn protect web --on HOST` on alpha");
const toBeta = { host: beta.host, hostName: "beta" };

function wantsOf(state: MemberRow["state"], row: DomainRow): unknown {
  const facts = { members: [alpha, { ...beta, state }], domains: [row], isSingleCopy: () => false };
  return [...lateCopies(facts), ...missingReplicas(facts)];
}

test.each(["dead", "revoked"] as const)(
  "a VM that is replicated only to a %s host needs another replica",
  (state) => {
    expect(wantsOf(state, { ...domainRow, protection: [toBeta] })).toMatchObject([
      { says: expect.stringContaining("beta is down or no longer a member"), domain: "web", remedy: PROTECT },
    ]);
    expect(wantsOf(state, { ...domainRow, protection: [toBeta, { host: "G", hostName: "gamma" }] })).toEqual(
      [],
    );
  },
);

test("a copy on a revoked host is no second copy", () => {
  expect(wantsOf("alive", domainRow)).toEqual([]);
  expect(wantsOf("revoked", domainRow)).toMatchObject([{ code: "COPY_MISSING", remedy: PROTECT }]);
});
