/** Finds the problems of VMs with automatic failover, for `status`. */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainRow, MemberRow, StatusProblem } from "../../contract/api.ts";
import { formatSize } from "../../system/sizes.ts";
import { named } from "../words.ts";

type Facts = { domains: readonly DomainRow[]; members?: readonly Pick<MemberRow, "host" | "state">[] };

/** Reports VMs that are down and cannot fail over now. */
export function stuckRestarts({ domains }: Facts): StatusProblem[] {
  return domains.flatMap(({ name, hostName, restart }): StatusProblem[] => {
    if (restart === undefined || !["cut-off", "waits", "gave-up"].includes(restart.state)) return [];
    const { says, remedy } = restart;
    return [
      {
        code: "RESTART_STUCK",
        isUrgent: true,
        domain: name,
        host: hostName,
        says: `${name} does not ${restart.state === "waits" ? "fail over" : "run"}: ${says}`,
        ...(remedy && { remedy }),
      },
    ];
  });
}

/** Reports running VMs that would stop if one more host were lost. */
export function unreadyRestarts({ domains, members = [] }: Facts): StatusProblem[] {
  const revoked = new Set(members.filter(({ state }) => state === "revoked").map(({ host }) => host));
  return [...domains.flatMap((row) => unready(row, revoked)), ...withoutRoom(domains)];
}

function unready({ name, hostName, restart }: DomainRow, revoked: ReadonlySet<string>): StatusProblem[] {
  if (restart === undefined || !["ready", "no-copy", "paused"].includes(restart.state)) return [];
  const { state, says, remedy, voters, problem } = restart;
  const entry = { code: "RESTART_UNREADY", isUrgent: false, domain: name, host: hostName } as const;
  const silent = voters.filter(({ answers }) => answers === false);
  const problems: StatusProblem[] = [];
  if (state !== "ready")
    problems.push({ ...entry, says: `${name} would not fail over: ${says}`, ...(remedy && { remedy }) });
  if (problem !== undefined)
    problems.push({ ...entry, says: `The failover of ${name} has a problem: ${problem}` });
  if (silent.length > 0 && state !== "paused") {
    const answering = voters.length - silent.length;
    const risk = 2 * (answering - 1) < voters.length ? ", so the loss of one more suspends the VM" : "";
    const awaited = silent.filter(({ host }) => !revoked.has(host)).map((voter) => voter.hostName);
    problems.push({
      ...entry,
      says: `${answering} of ${voters.length} voters of ${name} answer${risk}`,
      remedy:
        awaited.length > 0
          ? `bring ${named(awaited)} up; after ten minutes another member votes instead, if there is one`
          : `a revoked host cannot vote. On ${hostName}, ${toType`sojourn protect ${name} --failover --witness HOST`} lets another member vote; if there is none, let one join, or type ${toType`sojourn end failover ${name}`}`,
    });
  }
  return problems;
}

type MemoryNeed = { host: string; names: string[]; neededBytes: number; freeBytes: number };

/** Sums, for each failover target, the memory of all VMs it would take over, since they restart together. */
export function memoryNeeds(domains: readonly DomainRow[]): MemoryNeed[] {
  const measured = domains.filter(({ restart }) => restart?.freeMemoryBytes !== undefined);
  return [...Map.groupBy(measured, ({ restart }) => restart!.takesOver!)].map(([host, all]) => ({
    host,
    names: all.map(({ name }) => name),
    neededBytes: all.reduce((sum, { memoryBytes }) => sum + memoryBytes, 0),
    freeBytes: Math.min(...all.map(({ restart }) => restart!.freeMemoryBytes!)),
  }));
}

/** Reports hosts with too little memory for all VMs that they would take over. */
function withoutRoom(domains: readonly DomainRow[]): StatusProblem[] {
  return memoryNeeds(domains).flatMap(({ host, names, neededBytes, freeBytes }): StatusProblem[] => {
    if (neededBytes <= freeBytes) return [];
    return [
      {
        code: "RESTART_NO_ROOM",
        isUrgent: false,
        host,
        domains: names.slice(0, 100),
        says: `${host} has ${formatSize(freeBytes)} of memory free, and would need ${formatSize(neededBytes)} to take over ${named(names)}`,
        remedy: `stop a VM on ${host}, or give a VM another replica: ${toType`sojourn protect ${names[0]!} --on HOST`}`,
      },
    ];
  });
}
