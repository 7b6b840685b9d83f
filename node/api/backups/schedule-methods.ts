/** The control API's methods that schedule backups, allow their folders, and list their states. */

import { isDeepStrictEqual } from "node:util";
import { type BackupSchedule, type BackupTerms, DAY_MS } from "../../../protocol/backup-schedule.ts";
import { toType } from "../../../protocol/command-text.ts";
import type { Api, ApiHandlers, BackupListing, BackupScheduled } from "../../contract/api.ts";
import type { backupScheduleMethods } from "../../contract/methods/backup-schedules.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";
import { domainHere } from "../names.ts";
import { type BackupPlaces, withoutOutdated } from "./backup-places.ts";
import { type BackupRuns, scheduleOfAll } from "./backup-runs.ts";
import type { LastBackups } from "./last-backups.ts";
import { isUncovered, scheduleField, scheduleIn } from "./vm-schedule.ts";

type Change = Api["schedule-all-backups"]["params"];
type Parts = { places: BackupPlaces; runs: BackupRuns; backups: LastBackups };

const ANSWER_MS = 3_000;
const HOSTS_MAX = 64;

export function scheduleHandlers(
  deps: ApiDeps,
  { places, runs, backups }: Parts,
): Pick<ApiHandlers, keyof typeof backupScheduleMethods> {
  const { labels, metadata, placements, self } = deps;
  const vmHere = async (query: string): Promise<{ domain: string; name: string }> => {
    const domain = await domainHere(deps, query);
    return { domain, name: (await metadata.domains.get(domain))!.name };
  };
  const rowOf = (vm: { domain: string; name: string }): BackupScheduled => {
    const schedule = runs.scheduleOf(vm.domain);
    return { ...vm, ...(schedule && { schedule: scheduleField(schedule, runs.dueMs(vm.domain, schedule)) }) };
  };
  const scheduleBackup: ApiHandlers["schedule-backup"] = async (params, call) => {
    const { domain: query, ...change } = params;
    const vm = await vmHere(query);
    const isHere = await labels.changeDomain(vm.domain, (before) => {
      if (change.off) return { ...before, backup: "none" };
      const terms = changed(scheduleIn(before), change);
      runs.refuseForbidden(vm.name, terms.folder);
      return { ...before, backup: continued({ ...terms, sinceMs: Date.now() }, scheduleIn(before)) };
    });
    // The VM has just left. The next attempt names its new host.
    if (!isHere) return scheduleBackup(params, call);
    if (change.off) await backups.note({ domain: vm.domain, forget: true });
    await labels.tellAll(vm.domain);
    runs.wake(vm.domain);
    return rowOf(vm);
  };
  return {
    "schedule-backup": scheduleBackup,
    "schedule-all-backups": async (change) => {
      const all = change.off ? undefined : changed(places.all, change);
      if (all !== undefined) runs.refuseForbidden("its VMs", all.folder);
      await places.setAll(all);
      for (const { domain, name } of runs.ownVms()) {
        const before = runs.scheduleOf(domain);
        await labels.changeDomain(domain, (known) => {
          const schedule = scheduleIn(known);
          if (!isUncovered(known) && !schedule?.isOfAll) return known;
          if (all !== undefined) return { ...known, backup: continued(scheduleOfAll(all, name), schedule) };
          return schedule === undefined ? known : { ...known, backup: "unset" };
        });
        if (before !== undefined && runs.scheduleOf(domain) === undefined)
          await backups.note({ domain, forget: true });
        await labels.tellAll(domain);
      }
      runs.wake();
      return runs.ownVms().map(rowOf);
    },
    "run-backup": async ({ domain: query }) => {
      const vm = await vmHere(query);
      if (runs.scheduleOf(vm.domain) === undefined)
        throw new NodeError("BACKUP_REFUSED", {
          domain: vm.name,
          host: deps.hostName,
          reason: "it has no schedule",
          remedy: `${toType`sojourn backup ${vm.name} --to FOLDER --every 1d`} sets one`,
        });
      runs.runNow(vm.domain);
      return rowOf(vm);
    },
    "allow-folder": async ({ folder, withdraw }) => {
      await places.allow(folder, !withdraw);
      runs.wake();
      return places.allowed;
    },
    "allowed-folders": () => places.allowed,
    "backups-here": async ({ domain }, { caller }) => {
      const known = scheduleIn(labels.ofDomain(domain, placements.view(domain)?.claim.host ?? self))?.folder;
      return (await places.presentListingsOf(domain)).map(({ folder, ...listing }) =>
        caller.kind === "host" && folder !== known ? listing : { ...listing, folder: folder! },
      );
    },
    backups: async ({ domain: query }) => {
      const domain = placements.find(query)?.claim.domain ?? (await domainHere(deps, query));
      const listings = await Promise.all([places.presentListingsOf(domain), listingsElsewhere(deps, domain)]);
      return withoutOutdated(listings.flat());
    },
    "last-backups": () => backups.known(),
  };
}

/** Wraps `backup-news`: another host's backup may have continued a folder that this host lists. */
export function noticingContinued(
  { reader }: ApiDeps,
  places: BackupPlaces,
  plain: ApiHandlers["backup-news"],
): ApiHandlers["backup-news"] {
  return async (params, call) => {
    const result = await plain(params, call);
    const { domain } = params.record;
    if (call.caller.kind !== "host" || withoutOutdated(places.listingsOf(domain)).length === 0) return result;
    // After a failure, as with a host of 0.6.0, the news of the next backup leads here again.
    await reader
      .read(call.caller.host, { method: "backups-here", params: { domain } }, ANSWER_MS)
      .then((listings) => places.noteContinued(domain, listings))
      .catch(() => undefined);
    return result;
  };
}

/** Changes only what the user has named. Throws USAGE. */
function changed(before: BackupTerms | undefined, { off: _, ...change }: Change): BackupTerms {
  const { folder, everyMs, at, keep, without = [], quiesce } = { ...before, ...change };
  if (folder === undefined || everyMs === undefined)
    throw new NodeError("USAGE", {
      reason: "a new schedule needs a folder and an interval: --to and --every",
    });
  const isInDays = everyMs % DAY_MS === 0;
  if (change.at !== undefined && !isInDays)
    throw new NodeError("USAGE", {
      reason: "a time of day needs an interval of whole days, such as --every 1d",
    });
  return {
    folder,
    everyMs,
    ...(at !== undefined && isInDays && { at }),
    ...(keep !== undefined && { keep }),
    ...(without.length > 0 && { without }),
    ...(quiesce && { quiesce }),
  };
}

/** A schedule that keeps its folder goes on from its last run. So repeating a command changes nothing. */
function continued(schedule: BackupSchedule, before: BackupSchedule | undefined): BackupSchedule {
  if (before?.folder !== schedule.folder) return schedule;
  const next = { ...schedule, ...(before.doneMs !== undefined && { doneMs: before.doneMs }) };
  return isDeepStrictEqual({ ...next, sinceMs: before.sinceMs }, before) ? before : next;
}

/** Leaves out hosts that do not answer. */
async function listingsElsewhere(
  { membership, reader, self }: ApiDeps,
  domain: string,
): Promise<BackupListing[]> {
  const hosts = membership.active().filter((host) => host !== self && membership.statusOf(host) === "alive");
  const request = { method: "backups-here", params: { domain } } as const;
  const answers = await Promise.allSettled(
    hosts.slice(0, HOSTS_MAX).map((host) => reader.read(host, request, ANSWER_MS)),
  );
  return answers.flatMap((answer) => (answer.status === "fulfilled" ? answer.value : []));
}
