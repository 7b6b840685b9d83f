/** Adds the problems that other hosts report of their VMs to this host's `status`. */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainRow, StatusProblem } from "../../contract/api.ts";
import { named } from "../words.ts";
import type { ToldHealth } from "./cluster-health.ts";

type Facts = { domains: readonly DomainRow[]; told?: ToldHealth };

/** Returns the problems that other hosts report, except those already in `found`. */
export function toldProblems({ domains, told }: Facts, found: readonly StatusProblem[]): StatusProblem[] {
  if (told === undefined) return [];
  const subjectOf = ({ domain, domains: several }: StatusProblem): string => domain ?? several?.[0] ?? "";
  const keyOf = (problem: StatusProblem): string => `${problem.code} ${subjectOf(problem)} ${problem.host}`;
  const known = new Set(found.map(keyOf));
  // A host in a VM's failover group has its own, newer view of that failover.
  const guarded = new Set(domains.flatMap(({ name, restart }) => (restart === undefined ? [] : [name])));
  const isKnown = (problem: StatusProblem): boolean =>
    known.has(keyOf(problem)) || (problem.code === "RESTART_STUCK" && guarded.has(subjectOf(problem)));
  return [...told.wants.filter((problem) => !isKnown(problem)), ...unheardHosts(told.unheard)];
}

function unheardHosts(names: readonly string[]): StatusProblem[] {
  const [first] = names;
  if (first === undefined) return [];
  return [
    {
      code: "HEALTH_UNKNOWN",
      isUrgent: false,
      host: first,
      says: `It is not known here whether the replicas of the VMs on ${named(names)} are up to date`,
      remedy: `run ${toType`sojourn status`} on ${first}`,
    },
  ];
}
