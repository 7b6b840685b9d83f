/** Finds the late replicas of this host's VMs, for `status` and the metrics. */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainRow, MemberRow, StatusProblem } from "../../contract/api.ts";
import { lostAmong } from "../failover/lost-hosts.ts";
import { roughly } from "../words.ts";

type Facts = { domains: readonly DomainRow[]; members: readonly MemberRow[] };

/**
 * Reports replicas that lag behind their schedule, as urgent if replication fails for a VM with failover. Reports at
 * once if all of a VM's replicas are on lost hosts, for example after a failover or an adoption.
 */
export function lateCopies({ domains, members }: Facts): StatusProblem[] {
  const lost = lostAmong(members);
  return domains.flatMap(({ name, state, hostName, restart, migration, protection = [] }) =>
    protection.flatMap(({ hostName: copyHost, point, late, isFailing }): StatusProblem[] => {
      const isCutOff = protection.every(({ host }) => lost.has(host));
      // Do not report a slow first copy, or the slow last recovery point of a VM that is off, unless sending has
      // failed.
      const isExcused = late === undefined || (!isFailing && (point === undefined || state !== "running"));
      if (isExcused && !isCutOff) return [];
      const age = point === undefined ? "is not made yet" : `is ${roughly(point.ageSeconds)} old`;
      // Not urgent during a migration, which pauses replication.
      const isUrgent = isFailing === true && restart !== undefined && migration === undefined;
      const risk =
        isUrgent && point !== undefined ? ", and a failover to it would lose all writes since" : "";
      return [
        {
          code: "COPY_LATE",
          isUrgent,
          domain: name,
          host: hostName,
          says: `The replica of ${name} on ${copyHost} ${age}${risk}: ${isExcused ? `${copyHost} is down or no longer a member` : late}`,
          ...(isCutOff && { remedy: protectAdvice({ name, hostName }) }),
        },
      ];
    }),
  );
}

export function protectAdvice({ name, hostName }: Pick<DomainRow, "name" | "hostName">): string {
  return `${toType`sojourn protect ${name} --on HOST`} on ${hostName} replicates ${name} to another host`;
}
