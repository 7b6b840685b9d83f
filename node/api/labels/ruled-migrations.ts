/** Applies labels, rules and maintenance to a migration whose destination the user has named. */

import { toType } from "../../../protocol/command-text.ts";
import { labelObstacle, lackedLabels } from "../../../protocol/labels.ts";
import type { ApiHandlers, HostDifference } from "../../contract/api.ts";
import { METHODS } from "../../contract/methods.ts";
import { Groups, togetherText } from "../../control/labels/groups.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";
import { domainElsewhere, domainHere, hostCalled } from "../names.ts";

type Handlers = Pick<ApiHandlers, "plan" | "differences" | "migrate">;

/** The options that a host may give when it fetches its VM. None of them ends the guest, or deletes anything. */
const RETURN_OPTIONS = new Set(["downtimeMaxMs", "ifBusy", "bandwidth", "bandwidthMaxBytesPerSecond"]);

export function withRules<Own extends Handlers>(deps: ApiDeps, own: Own): Own {
  const ruled: Handlers = {
    plan: async (params, call) => {
      const rows = await own.plan(params, call);
      const differencesAt = ruleDifferences(deps, await domainHere(deps, params.domain), deps.self);
      return rows.map((row) => {
        const differences = [...differencesAt(row.host), ...(row.differences ?? [])];
        return differences.length === 0 ? row : { ...row, differences };
      });
    },
    differences: async (params, call) => {
      const there = await domainElsewhere(deps, params.domain);
      const id = there?.id ?? (await domainHere(deps, params.domain));
      const ofRules = ruleDifferences(deps, id, there?.host ?? deps.self)(hostCalled(deps, params.to).host);
      if (there !== undefined && ofRules.length > 0) return ofRules;
      return [...ofRules, ...(await own.differences(params, call))];
    },
    migrate: async (params, call) => {
      const id = await domainHere(deps, params.domain, params.generation);
      const to = hostCalled(deps, params.to);
      if (to.host !== deps.self) {
        await deps.labels.sendAhead(id, to.host);
        await refuseLackedLabels(deps, id, to);
      }
      return own.migrate(params, call);
    },
  };
  return { ...own, ...ruled };
}

/** Whether another host's `migrate` only fetches a VM whose home that host is. Such a command needs no `allow`. */
export async function isReturn(deps: ApiDeps, peer: string, params: unknown): Promise<boolean> {
  const asked = METHODS.migrate.params.safeParse(params);
  if (!asked.success) return false;
  const { domain, to, generation: _, options = {}, ...others } = asked.data;
  const isPlain = Object.keys({ ...others, ...options }).every((option) => RETURN_OPTIONS.has(option));
  if (!isPlain || options.ifBusy?.includes("restart") || hostCalled(deps, to).host !== peer) return false;
  const isHome = (): boolean => deps.labels.ofDomain(domain, deps.self).home?.host === peer;
  await deps.labels.follow(domain);
  // If the VM has just come from a host of an earlier version, only its ownership history leads to its record.
  if (!isHome()) await deps.recovery.knowCustody(domain);
  return isHome();
}

/** Finds where the running VMs of each group are. A VM that migrates counts for its destination. */
export function groupsOf({ placements, labels, migrations, peers }: ApiDeps): Groups {
  const groups = new Groups();
  const hosts = new Map(peers.views().map(({ host, hostName }) => [hostName, host]));
  for (const { claim } of placements.views()) {
    const { group } = labels.ofDomain(claim.domain, claim.host);
    if (group === undefined || claim.state === "stopped") continue;
    const move = migrations.newest(claim.domain);
    const destination = move !== undefined && move.endedAt === undefined ? hosts.get(move.toName) : undefined;
    groups.put({ id: claim.domain, name: claim.name, group }, destination ?? claim.host);
  }
  return groups;
}

function ruleDifferences(deps: ApiDeps, id: string, owner: string): (host: string) => HostDifference[] {
  const { requires, group } = deps.labels.ofDomain(id, owner);
  const groups = group === undefined ? new Groups() : groupsOf(deps);
  return (host) => {
    if (host === owner) return [];
    const { labels, maintenance } = deps.labels.ofHost(host);
    const lack = labelObstacle(labels, requires);
    const others = groups.beside({ id, group }, host);
    return [
      ...(lack === undefined ? [] : [{ text: lack, isFatal: true }]),
      ...(maintenance
        ? [{ text: "it is in maintenance; `sojourn undrain` there ends that", isFatal: false }]
        : []),
      ...(others.length > 0 ? [{ text: togetherText(others), isFatal: false }] : []),
    ];
  };
}

async function refuseLackedLabels(
  { labels, self }: ApiDeps,
  id: string,
  { host, hostName }: { host: string; hostName: string },
): Promise<void> {
  const { requires } = labels.ofDomain(id, self);
  if (Object.keys(requires).length === 0) return;
  await labels.compareWith(host);
  const present = labels.ofHost(host).labels;
  const lack = labelObstacle(present, requires);
  if (lack === undefined) return;
  const remedy = `${toType`sojourn label --host ${lackedLabels(present, requires)}`} there sets it`;
  throw new NodeError("HOST_UNFIT", { host: hostName, reasons: [lack, remedy] });
}
