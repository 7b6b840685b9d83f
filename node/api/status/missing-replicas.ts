/**
 * Finds VMs without a replica, which would be lost with their host. A copy does not count if it gets no more writes, or
 * if its host was revoked.
 */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainRow, MemberRow, ReplicaSummary, StatusProblem } from "../../contract/api.ts";
import { formerNames } from "../../contract/former-hosts.ts";
import { lostAmong, NAMED_MAX } from "../failover/lost-hosts.ts";
import type { ToldHealth } from "../health/cluster-health.ts";
import { protectAdvice } from "../health/late-replicas.ts";
import { named } from "../words.ts";

type Facts = {
  members: readonly MemberRow[];
  domains: readonly DomainRow[];
  told?: Pick<ToldHealth, "replicated">;
  isSingleCopy(domain: string): boolean;
};

export function missingReplicas({ members, domains, told, isSingleCopy }: Facts): StatusProblem[] {
  const lost = lostAmong(members);
  const former = formerNames(members);
  const watched = domains.filter(({ host, state }) => state !== "gone" && !lost.has(host));
  const alone = watched.filter(
    ({ id, generation, replicas, protection = told?.replicated.get(id)?.protection ?? [], restart }) =>
      restart?.takesOver === undefined &&
      replicas.every((copy) => former.has(copy.hostName) || !getsWrites(copy, generation)) &&
      protection.length === 0 &&
      !isSingleCopy(id),
  );
  return withoutCopy(alone);
}

/** If the kind is not known: only a recovery point can be of the VM's `present` generation. */
function getsWrites({ kind, generation }: ReplicaSummary, present: number): boolean {
  return kind === undefined ? generation >= present : kind === "replica";
}

function withoutCopy(domains: readonly DomainRow[]): StatusProblem[] {
  const [first] = domains;
  if (first === undefined) return [];
  const isOnly = domains.length === 1;
  const mute = toType`sojourn status --mute ${isOnly ? first.name : "VM"}`;
  return [
    {
      code: "COPY_MISSING",
      isUrgent: false,
      ...(isOnly && { domain: first.name }),
      domains: domains.slice(0, NAMED_MAX).map(({ name }) => name),
      says: `${named(domains.map(({ name }) => name))} ${isOnly ? "has" : "have"} no replica on a second host`,
      remedy: `${protectAdvice(first)}; if it needs none, ${mute}`,
    },
  ];
}
