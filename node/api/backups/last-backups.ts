/**
 * Reports each VM's last good backup in `show`, `status` and the metrics. Backups are made on the VM's host or on a
 * replica's host, so this module asks those hosts. To survive their loss, each backup record is also sent to
 * "witnesses": every host of a small cluster, or a fixed few of a large one. It also keeps a revoked host from starting
 * a VM that the cluster may run from a backup.
 */

import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { toType } from "../../../protocol/command-text.ts";
import { quietly } from "../../../protocol/errors.ts";
import type { PlacedReplica } from "../../../protocol/placement.ts";
import type {
  Api,
  ApiHandlers,
  BackupRecord,
  LastBackup,
  MetricFamily,
  RecoverReport,
  StatusProblem,
} from "../../contract/api.ts";
import { type Copy, timeOf } from "../../control/recovery/copies.ts";
import { restoreAdvice } from "../../control/recovery/recover-report.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";
import { gauge } from "../metric-family.ts";
import { domainHere } from "../names.ts";
import { roughly } from "../words.ts";
import { BackupPlaces } from "./backup-places.ts";
import { BackupRecords, lastBackupOf, withoutReplaced } from "./backup-records.ts";
import { Exclusion } from "./excluded-host.ts";
import { FolderWatch } from "./folder-watch.ts";
import { isOverdue, scheduleField, scheduleIn } from "./vm-schedule.ts";

/** A lost VM's last backup and replicas. `copies` come from live hosts, `published` from its placement record. */
export type SavedStates = {
  backup: Pick<NonNullable<LastBackup["last"]>, "takenAt" | "hostName">;
  copies: readonly Copy[];
  published: readonly PlacedReplica[];
};

type Reporting = Pick<ApiHandlers, "show" | "metrics" | "start" | "recover">;

/** A VM, the host that has it, and the hosts with its replicas. */
type KnownVm = { id: string; name: string; host: string; hosts: readonly string[] };

/** One call asks at most this many hosts. Those with replicas of this host's own VMs come first. */
const HOSTS_MAX = 32;
const WITNESSES_MAX = 16;
/** How long a backup command waits for other hosts to store its backup record. */
const TELL_MS = 3_000;
/** Answers are cached for `KEPT_MS * number of hosts to ask`, which limits the request rate. */
const KEPT_MS = 1_000;
/** How long a caller waits for other hosts. Late answers are cached for the next caller. */
const WAIT_MS = 500;
const ANSWER_MS = 10_000;
/** Records dated further in the future than this are ignored, because they would hide all later backups. */
const FUTURE_MS_MAX = 10 * 60_000;

/** Returns the backup RPC handlers, plus wrappers for the `plain` handlers that need backup records. */
export function lastBackupHandlers(
  deps: ApiDeps,
  backups: LastBackups,
  plain: Reporting,
): Reporting & Pick<ApiHandlers, "note-backup" | "backup-records" | "backup-news"> {
  return {
    "note-backup": (params) => backups.note(params),
    "backup-records": () => backups.told(),
    "backup-news": ({ record }) => backups.take([record]).then(() => ({})),
    start: async (params, call) => {
      await backups.refuseSecondCopy(params.domain);
      return plain.start(params, call);
    },
    recover: async (params, call) => {
      await backups.refuseSecondCopy(params.domain);
      // Look the backup up first: after an adoption, the VM no longer counts as lost.
      const saved = await backups.ofLostVm(params.domain);
      const report = await plain.recover(params, call);
      return saved === undefined ? report : withNewerBackup(report, saved);
    },
    show: async (params, call) => {
      const detail = await plain.show(params, call);
      const [backup] = await backups.of(({ id }) => id === detail.id);
      const schedule = scheduleIn(deps.labels.ofDomain(detail.id, detail.host));
      return {
        ...detail,
        ...(backup && { backup }),
        ...(schedule && { backupSchedule: scheduleField(schedule) }),
      };
    },
    metrics: async (params, call) => {
      const own = backups.of(({ host }) => host === deps.self);
      const [families, all] = await Promise.all([plain.metrics(params, call), own]);
      return [...families, ...familiesOf(all)];
    },
  };
}

export class LastBackups {
  readonly places: BackupPlaces;
  readonly #deps: ApiDeps;
  readonly #exclusion: Exclusion;
  readonly #records: BackupRecords;
  readonly #folders: FolderWatch;
  readonly #asked = new Map<string, { atMs: number; answered: Promise<void> }>();

  constructor(deps: ApiDeps) {
    this.#deps = deps;
    this.#exclusion = new Exclusion(deps);
    this.#records = new BackupRecords(join(deps.dataDir, "last-backups.json"), deps.log);
    this.places = new BackupPlaces(deps);
    this.#folders = new FolderWatch(
      { records: this.#records, places: this.places },
      (news) => this.#spread(news),
      deps.log,
    );
    // If this host stores backup records for others, fetch the records it missed while down or before joining.
    deps.membership.onChange(({ host, from, to }) => {
      if (to !== "alive" || from === to || !this.#witnesses().includes(deps.self)) return;
      void this.#catchUp(host).catch(() => undefined);
    });
  }

  async #catchUp(host: string): Promise<void> {
    await this.#deps.recovery.knowPlacements();
    await this.#learn(host);
  }

  #witnesses(): string[] {
    const { self, membership } = this.#deps;
    return [...new Set([self, ...membership.active()])].sort().slice(0, WITNESSES_MAX);
  }

  /** Sends a backup's record to other hosts. Never rejects: a host that misses it fetches it later. */
  async #tell(record: BackupRecord): Promise<void> {
    const { self, reader } = this.#deps;
    const news = { method: "backup-news", params: { record: forMembers(record) } } as const;
    const others = this.#witnesses().filter((host) => host !== self);
    await Promise.allSettled(others.map((host) => reader.read(host, news, TELL_MS)));
  }

  async note({
    domain: query,
    made,
    failure,
    forget,
  }: Api["note-backup"]["params"]): Promise<Api["note-backup"]["result"]> {
    const { metadata, placements, self, hostName } = this.#deps;
    const vm = await metadata.domains.find(query);
    const domain = vm?.id ?? placements.find(query)?.claim.domain ?? (await domainHere(this.#deps, query));
    // A backup that was typed on a host without the VM's data says nothing about the VM's backups.
    if (
      failure !== undefined &&
      vm?.owner !== self &&
      (await metadata.replicas.get(domain, self)) === undefined
    )
      return { domain };
    const now = new Date().toISOString();
    const news: BackupRecord = {
      domain,
      ...(made && { last: { ...made, hostName } }),
      madeAt: made ? [now] : [],
      ...(failure !== undefined && { failure: { at: now, hostName, reason: failure } }),
      ...(forget && { forgottenAt: now }),
    };
    await this.#spread(withoutReplaced((await this.#records.all()).get(domain), news));
    // Ignore the error: a data process that restarts looks at each VM anyway.
    if (vm?.owner === self)
      await quietly(() => this.#deps.data())
        ?.domains.backupChanged(domain)
        .catch(() => undefined);
    return { domain };
  }

  async #spread(news: BackupRecord): Promise<void> {
    await this.#add([news]);
    const record = (await this.#records.all()).get(news.domain);
    if (record !== undefined) await this.#tell(record);
  }

  /** See `ControlSide.isRestorable`. */
  async isRestorable(domain: string): Promise<boolean> {
    return (await this.#records.all()).get(domain)?.last !== undefined;
  }

  /** Throws HOST_EXCLUDED if other hosts may have restored this host's VM, and cannot tell it so. */
  async refuseSecondCopy(query: string): Promise<void> {
    const { metadata, recovery, self, dataDir } = this.#deps;
    const vm = await metadata.domains.find(query);
    if (vm?.owner !== self || (await this.#records.all()).get(vm.id)?.last === undefined) return;
    if (!(await this.#exclusion.isLikely())) return;
    // A replica's refusal comes first, because `backup --forget` does not lift it.
    await recovery.mayRun(vm.id);
    throw new NodeError("HOST_EXCLUDED", { domain: vm.name, dataDir, copy: "backup" });
  }

  async told(): Promise<BackupRecord[]> {
    await this.#folders.look();
    return [...(await this.#records.all()).values()].map(forMembers);
  }

  /** Returns a lost VM's last backup and replicas; undefined if it has no backup or its host is alive. */
  async ofLostVm(query: string): Promise<SavedStates | undefined> {
    const { placements, membership, recovery, self } = this.#deps;
    const claim = placements.find(query)?.claim;
    if (claim === undefined || claim.host === self || membership.statusOf(claim.host) === "alive")
      return undefined;
    const backup = (await this.of(({ id }) => id === claim.domain))[0]?.last;
    if (backup === undefined) return undefined;
    const { copies } = await recovery.copies(claim.domain);
    return { backup, copies, published: claim.replicas };
  }

  async of(isWanted: (vm: KnownVm) => boolean): Promise<LastBackup[]> {
    const { self, membership } = this.#deps;
    const vms = this.#vms().filter(isWanted);
    const ownFirst = new Set<string>();
    for (const vm of [...vms.filter(({ host }) => host === self), ...vms])
      for (const host of vm.hosts) ownFirst.add(host);
    const isUp = (host: string): boolean => host === self || membership.statusOf(host) === "alive";
    const hosts = [...new Set([...([...ownFirst].every(isUp) ? [] : this.#witnesses()), ...ownFirst])]
      .filter((host) => host !== self && isUp(host))
      .slice(0, HOSTS_MAX);
    const waited = new AbortController();
    const answers = Promise.all(hosts.map((host) => this.#ask(host, KEPT_MS * hosts.length)));
    await Promise.race([answers, pause(WAIT_MS, undefined, { signal: waited.signal })]);
    waited.abort();
    return this.#recorded(vms);
  }

  /** Like `of` for all VMs. Asks no other host if this one is told of every backup. */
  known(): Promise<LastBackup[]> {
    return this.#witnesses().includes(this.#deps.self) ? this.#recorded(this.#vms()) : this.of(() => true);
  }

  async #recorded(vms: readonly KnownVm[]): Promise<LastBackup[]> {
    await this.#folders.look();
    const [records, nowMs] = [await this.#records.all(), Date.now()];
    return vms.flatMap(({ id, name, host }) => {
      const record = records.get(id);
      const backup = record && lastBackupOf(record, { name, nowMs });
      const schedule = backup && scheduleIn(this.#deps.labels.ofDomain(id, host));
      return (
        (schedule ? { ...backup, isOverdue: isOverdue(schedule), scheduledTo: schedule.folder } : backup) ??
        []
      );
    });
  }

  /** Returns the VMs that exist, from the placements that their hosts publish. */
  #vms(): KnownVm[] {
    return this.#deps.placements
      .views()
      .flatMap(({ claim: { domain: id, name, host, state, replicas } }) =>
        state === "gone"
          ? []
          : [{ id, name, host, hosts: [host, ...replicas.map((replica) => replica.host)] }],
      );
  }

  /** Asks a host for its backup records. Never rejects. */
  #ask(host: string, keptMs: number): Promise<void> {
    const known = this.#asked.get(host);
    if (known !== undefined && performance.now() - known.atMs < keptMs) return known.answered;
    const answered = this.#learn(host).catch(() => undefined);
    this.#asked.set(host, { atMs: performance.now(), answered });
    return answered;
  }

  /** Fetches and stores a host's backup records. Rejects if it does not answer. */
  async #learn(host: string): Promise<void> {
    await this.take(await this.#deps.reader.read(host, { method: "backup-records", params: {} }, ANSWER_MS));
  }

  /** Stores another host's records. */
  async take(told: readonly BackupRecord[]): Promise<void> {
    const isCredible = ({ domain, last, madeAt, failure, looked, forgottenAt }: BackupRecord): boolean =>
      this.#deps.placements.view(domain) !== undefined &&
      [last?.currentAt, ...madeAt, failure?.at, looked?.at, forgottenAt].every(
        (at) => at === undefined || Date.parse(at) < Date.now() + FUTURE_MS_MAX,
      );
    await this.#add(told.filter(isCredible).map(forMembers));
  }

  #add(news: readonly BackupRecord[]): Promise<void> {
    const { placements, metadata } = this.#deps;
    const exists = async (domain: string): Promise<boolean> =>
      placements.view(domain) !== undefined || (await metadata.domains.get(domain)) !== undefined;
    return this.#records.add(news, exists);
  }
}

/** Returns the backup record for other hosts, without this host's paths. */
function forMembers({ last, failure, ...record }: BackupRecord): BackupRecord {
  const open = failure && {
    failure: { ...failure, reason: failure.reason.replaceAll(/(?<![\w.])\/[^\s:;,]+/g, "…") },
  };
  if (last === undefined) return { ...record, ...open };
  const { folder: _folder, ...rest } = last;
  return { ...record, ...open, last: rest };
}

/** Reports the VMs whose last backup has failed, or is overdue. */
export function backupProblems({ backups = [] }: { backups?: readonly LastBackup[] }): StatusProblem[] {
  return backups.flatMap(statusProblemsOf);
}

function statusProblemsOf({
  name,
  last,
  ageSeconds = 0,
  isOverdue,
  failure,
  scheduledTo,
}: LastBackup): StatusProblem[] {
  const good =
    last === undefined ? "it has no good backup" : `its last good backup is ${roughly(ageSeconds)} old`;
  const end =
    scheduledTo === undefined ? toType`sojourn backup ${name} --forget` : toType`sojourn end backup ${name}`;
  const forget = `if ${name} needs no backups, ${end} ends this reminder`;
  if (failure !== undefined) {
    const { at, hostName: host, reason } = failure;
    const folder = last?.hostName === host ? last.folder : undefined;
    const again = toType`sojourn backup ${name} --to ${scheduledTo ?? folder ?? "FOLDER"}`;
    const tries =
      scheduledTo === undefined
        ? `${again} on ${host} tries again, and says how to remove the cause`
        : `${host} tries again by itself; ${toType`sojourn allow --folder ${scheduledTo}`} there lets it use the folder, and ${again} says how to remove another cause`;
    const says = `The backup of ${name} on ${host} failed on ${at.slice(0, 10)}, and ${good}: ${reason}`;
    return [
      {
        code: "BACKUP_FAILED",
        isUrgent: true,
        domain: name,
        host,
        says,
        remedy: `${tries}; ${forget}`,
      },
    ];
  }
  if (!isOverdue || last === undefined) return [];
  const { hostName: host } = last;
  const says = `The next backup of ${name} is overdue: ${good}`;
  return [
    {
      code: "BACKUP_OLD",
      isUrgent: true,
      domain: name,
      host,
      says,
      remedy: `check the backup job on ${host}; ${forget}`,
    },
  ];
}

function familiesOf(backups: readonly LastBackup[]): MetricFamily[] {
  const each = (
    name: string,
    help: string,
    value: (backup: LastBackup) => number | undefined,
  ): MetricFamily =>
    gauge(
      name,
      help,
      backups.map((backup) => [{ domain: backup.name }, value(backup)]),
    );
  return [
    each(
      "backup_age_seconds",
      "age of the last good backup, on whichever host it was made",
      ({ ageSeconds }) => ageSeconds,
    ),
    each("backup_overdue", "1 if the next backup has not come in the usual time", ({ isOverdue }) =>
      Number(isOverdue),
    ),
    each("backup_failed", "1 if the last backup has failed", ({ failure }) => Number(failure !== undefined)),
  ];
}

/**
 * Warns an operator who recovers a VM if its last backup is newer than all copies. A copy that a migration has left
 * behind may be months old.
 */
export function withNewerBackup(
  report: RecoverReport,
  { backup, copies, published }: SavedStates,
): RecoverReport {
  const takenAtMs = Date.parse(backup.takenAt);
  // The VM's host does not publish the copies from before an adoption, so their time is not known.
  const times = copies.map(({ host, point }) =>
    typeof point === "object" ? point.atMs : published.find((each) => each.host === host)?.atMs,
  );
  if (times.length === 0 || times.some((atMs = 0) => atMs >= takenAtMs)) return report;
  const is = times.includes(undefined) ? "may be" : "is";
  const warning = `The last backup, made on ${backup.hostName} with the state of ${timeOf(takenAtMs)}, ${is} newer than every replica: ${restoreAdvice(report.name)}`;
  return { ...report, advice: [report.advice ?? [], warning].flat().join(". ") };
}
