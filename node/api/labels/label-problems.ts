/** Finds hosts in maintenance, and VMs that break a rule, for `status`. */

import { toType } from "../../../protocol/command-text.ts";
import { hasLabels, lackedLabels } from "../../../protocol/labels.ts";
import type { DomainRow, MemberRow, StatusProblem } from "../../contract/api.ts";
import { NAMED_MAX } from "../failover/lost-hosts.ts";
import { named, roughly } from "../words.ts";

type Facts = { now: Date; members: readonly MemberRow[]; domains: readonly DomainRow[] };

export function hostsInMaintenance({ now, members, domains }: Facts): StatusProblem[] {
  return members.flatMap(({ host, hostName, state, maintenance }): StatusProblem[] => {
    if (maintenance === undefined || state === "revoked" || state === "left") return [];
    const away = domains
      .filter((row) => row.home?.host === host && row.state !== "gone")
      .map(({ name }) => name);
    const seconds = Math.max(0, (now.getTime() - Date.parse(maintenance.since)) / 1000);
    const remedy =
      away.length === 0
        ? `\`sojourn undrain\` on ${hostName} ends it`
        : `\`sojourn undrain --back\` on ${hostName} ends it, and fetches ${named(away)}`;
    return [
      {
        code: "HOST_IN_MAINTENANCE",
        isUrgent: false,
        host: hostName,
        says: `${hostName} has been in maintenance for ${roughly(seconds)}, and is chosen for no VM`,
        ...(maintenance.run === undefined && { remedy }),
      },
    ];
  });
}

export function brokenRules({ members, domains }: Facts): StatusProblem[] {
  const ruled = domains.filter(({ state, requires, group }) => state !== "gone" && (requires ?? group));
  const labels = new Map(members.map((member) => [member.host, member.labels]));
  return [...Map.groupBy(ruled, ({ host }) => host)].flatMap(([host, rows]) => {
    const { hostName } = rows[0]!;
    const byLack = Map.groupBy(rows, ({ requires = {} }) =>
      lackedLabels(labels.get(host) ?? {}, requires).join(" and "),
    );
    const running = rows.filter(({ state, group }) => state === "running" && group !== undefined);
    return [
      ...[...byLack]
        .filter(([lack]) => lack !== "")
        .map(([lack, some]) => ({
          ...broken(some, (names) => `${hostName} lacks the label ${lack}, required by ${names}`),
          ...remedyWithoutHost(some, members),
        })),
      ...[...Map.groupBy(running, ({ group }) => group)]
        .filter(([, some]) => some.length > 1)
        .map(([group, some]) =>
          broken(some, (names) => `${names} of the group ${group} run together on ${hostName}`),
        ),
    ];
  });
}

/** Returns another remedy if no member has the labels that the first VM requires: `--auto` would refuse. */
function remedyWithoutHost(
  rows: readonly DomainRow[],
  members: Facts["members"],
): Pick<StatusProblem, "remedy"> {
  const { name, host, hostName, requires = {} } = rows.toSorted((a, b) => (a.name < b.name ? -1 : 1))[0]!;
  if (members.some(({ state, labels = {} }) => state !== "revoked" && hasLabels(labels, requires))) return {};
  const own = members.find((member) => member.host === host)?.labels ?? {};
  const removals = Object.keys(requires).flatMap((key) =>
    own[key] === requires[key] ? [] : ["--require", `${key}-`],
  );
  return {
    remedy: `no host has what ${name} requires: label one, or end the rule with ${toType`sojourn label ${name} ${removals}`} on ${hostName}`,
  };
}

function broken(rows: readonly DomainRow[], says: (names: string) => string): StatusProblem {
  const names = rows.map(({ name }) => name).sort();
  const { hostName } = rows[0]!;
  return {
    code: "RULE_BROKEN",
    isUrgent: false,
    host: hostName,
    ...(names.length === 1 && { domain: names[0]! }),
    domains: names.slice(0, NAMED_MAX),
    says: says(named(names)),
    remedy: `${toType`sojourn migrate ${names[0]!} --auto`} on ${hostName} chooses another host`,
  };
}
