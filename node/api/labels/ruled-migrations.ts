/** Applies labels, rules and maintenance to a migration whose destination the user has named. */

import { toType } from "../../../protocol/command-text.ts";
import {
  type DomainLabels,
  homeAt,
  labelObstacle,
  lackedLabels,
  requiredAt,
} from "../../../protocol/labels.ts";
import { holdsLock } from "../../../protocol/maintain/runs.ts";
import type { ApiHandlers, HostDifference } from "../../contract/api.ts";
import { METHODS } from "../../contract/methods.ts";
import { Groups, togetherText } from "../../control/labels/groups.ts";
import { NodeError } from "../../errors/errors.ts";
import { scheduleIn } from "../backups/vm-schedule.ts";
import type { ApiDeps } from "../deps.ts";
import { domainElsewhere, domainHere, hostCalled } from "../names.ts";

type Handlers = Pick<ApiHandlers, "plan" | "differences" | "migrate">;

/** The options that a host may give when it fetches its VM. None of them ends the guest, or deletes anything. */
const RETURN_OPTIONS = new Set(["downtimeMaxMs", "ifBusy", "bandwidth", "bandwidthMaxBytesPerSecond"]);

const SCHEDULES_SINCE = "0.7.0";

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
      const [owner, { host }] = [there?.host ?? deps.self, hostCalled(deps, params.to)];
      const ofRules = [
        ...ruleDifferences(deps, id, owner)(host),
        ...(await scheduleDifferences(deps, deps.labels.ofDomain(id, owner), host)),
      ];
      if (there !== undefined && ofRules.length > 0) return ofRules;
      return [...ofRules, ...(await own.differences(params, call))];
    },
    migrate: async (params, call) => {
      const id = await domainHere(deps, params.domain, params.generation);
      const to = hostCalled(deps, params.to);
      if (to.host !== deps.self) {
        const { caller } = call;
        await deps.labels.sendAhead(id, to.host, {
          isRunning: (await deps.metadata.domains.get(id))?.state === "running",
          isFetched: caller.kind === "host" && caller.host === to.host,
          hasTurn: (host) => holdsLock(deps.maintain.store.of(host).turn),
        });
        await refuseLackedLabels(deps, id, to);
      }
      return own.migrate(params, call);
    },
  };
  return { ...own, ...ruled };
}

type Switches = Pick<ApiHandlers, "start" | "stop">;

/** Tells a VM's home that a drain has shut the VM down here: this host's `undrain` cannot start it once it has returned. */
export function withDrainNotices<Own extends Switches>({ labels, self }: ApiDeps, own: Own): Own {
  const notice = async (domain: string, wasDrained: boolean): Promise<void> => {
    const { home } = labels.ofDomain(domain, self);
    if (home !== undefined && (home.wasDrained ?? false) !== wasDrained)
      await labels.noteDrained(domain, wasDrained);
  };
  const noticing: Switches = {
    start: async (params, call) => {
      const started = await own.start(params, call);
      await notice(started.domain, false);
      return started;
    },
    stop: async (params, call) => {
      const stopped = await own.stop(params, call);
      await notice(stopped.domain, params.drain === true);
      return stopped;
    },
  };
  return { ...own, ...noticing };
}

/** Whether another host's `migrate` only fetches a VM whose home that host is. Such a command needs no `allow`. */
export async function isReturn(deps: ApiDeps, peer: string, params: unknown): Promise<boolean> {
  const asked = METHODS.migrate.params.safeParse(params);
  if (!asked.success) return false;
  const { domain, to, generation: _, options = {}, ...others } = asked.data;
  const isPlain = Object.keys({ ...others, ...options }).every((option) => RETURN_OPTIONS.has(option));
  if (!isPlain || options.ifBusy?.includes("restart") || hostCalled(deps, to).host !== peer) return false;
  const isHome = (): boolean => homeAt(deps.labels.ofDomain(domain, deps.self), peer) !== undefined;
  await deps.labels.follow(domain);
  // If the VM's last host has published no record of it, only its ownership history leads to its record.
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
  const rules = deps.labels.ofDomain(id, owner);
  const { group } = rules;
  const groups = group === undefined ? new Groups() : groupsOf(deps);
  return (host) => {
    if (host === owner) return [];
    const { labels, maintenance } = deps.labels.ofHost(host);
    const lack = labelObstacle(labels, requiredAt(rules, host));
    const ending = maintenance?.run === undefined ? "`sojourn undrain` there" : "`sojourn maintain` itself";
    const others = groups.beside({ id, group }, host);
    return [
      ...(lack === undefined ? [] : [{ text: lack, isFatal: true }]),
      ...(deps.maintain.isGoingDown(host)
        ? [{ text: "it is being serviced, and may reboot", isFatal: true }]
        : []),
      ...(maintenance ? [{ text: `it is in maintenance; ${ending} ends that`, isFatal: false }] : []),
      ...(others.length > 0 ? [{ text: togetherText(others), isFatal: false }] : []),
    ];
  };
}

async function scheduleDifferences(
  { self, versions }: ApiDeps,
  labels: DomainLabels,
  host: string,
): Promise<HostDifference[]> {
  if (host === self || !scheduleIn(labels) || !(await versions.runsBefore(host, SCHEDULES_SINCE))) return [];
  const text = `it makes no scheduled backups until it is updated to Sojourn ${SCHEDULES_SINCE}`;
  return [{ text, isFatal: false }];
}

async function refuseLackedLabels(
  { labels, self }: ApiDeps,
  id: string,
  { host, hostName }: { host: string; hostName: string },
): Promise<void> {
  const requires = requiredAt(labels.ofDomain(id, self), host);
  if (Object.keys(requires).length === 0) return;
  await labels.compareWith(host);
  const present = labels.ofHost(host).labels;
  const lack = labelObstacle(present, requires);
  if (lack === undefined) return;
  const remedy = `${toType`sojourn label --host ${lackedLabels(present, requires)}`} there sets it`;
  throw new NodeError("HOST_UNFIT", { host: hostName, reasons: [lack, remedy] });
}
