/** Runs the backups of this host's VMs when their schedules are due, one at a time. */

import { setTimeout as pause } from "node:timers/promises";
import { backOffMs } from "../../../protocol/back-off.ts";
import type { BackupSchedule, BackupTerms } from "../../../protocol/backup-schedule.ts";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { hasMigration } from "../../../storage/metadata/journal-queries.ts";
import type { Api, Caller } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";
import type { BackupPlaces } from "./backup-places.ts";
import { type BackupSteps, backUpTo } from "./folder-backups.ts";
import { isUncovered, nextMsOf, scheduleIn } from "./vm-schedule.ts";

/** The schedules are read this often. So a run follows soon after a VM's arrival, or a change of the clock. */
const LOOK_EVERY_MS = 15_000;
const RETRY = { firstMs: 60_000, maxMs: 3_600_000 };

const SCHEDULE: Caller = { kind: "user", name: "sojourn backup --every" };

type Vm = { domain: string; name: string };

/** Keeps a VM's run away from the time of its schedule: earlier because a user has asked, or later after a failure. */
type Exception = { dueMs: number; failures: number };

export class BackupRuns {
  readonly #deps: ApiDeps;
  readonly #places: BackupPlaces;
  readonly #steps: BackupSteps;
  readonly #exceptions = new Map<string, Exception>();
  readonly #stopped = new AbortController();
  #woken = new AbortController();
  #running: { domain: string; ended: AbortController } | undefined;
  #loop: Promise<void> | undefined;

  constructor(deps: ApiDeps, places: BackupPlaces, steps: BackupSteps) {
    this.#deps = deps;
    this.#places = places;
    this.#steps = steps;
  }

  start(): void {
    this.#loop = this.#keepRunning();
  }

  /** A run that this ends stays due. */
  async stop(): Promise<void> {
    this.#stopped.abort();
    await this.#loop;
  }

  /** Call this when a schedule or a permission has changed, so that a failed run is tried again at once. */
  wake(domain?: string): void {
    for (const [each, { failures }] of this.#exceptions)
      if (failures > 0 && each === (domain ?? each)) this.#exceptions.delete(each);
    if (this.#running !== undefined && this.scheduleOf(this.#running.domain) === undefined)
      this.#running.ended.abort();
    this.#woken.abort();
  }

  runNow(domain: string): void {
    this.#exceptions.set(domain, { dueMs: Date.now(), failures: 0 });
    this.#woken.abort();
  }

  scheduleOf(domain: string): BackupSchedule | undefined {
    return scheduleIn(this.#deps.labels.ofDomain(domain, this.#deps.self));
  }

  dueMs(domain: string, schedule: BackupSchedule): number {
    return this.#exceptions.get(domain)?.dueMs ?? nextMsOf(schedule);
  }

  ownVms(): Vm[] {
    const { placements, self } = this.#deps;
    return placements
      .views()
      .flatMap(({ claim: { domain, name, host, state } }) =>
        host === self && state !== "gone" ? { domain, name } : [],
      );
  }

  /** Throws BACKUP_REFUSED. Any member can send a VM here, and must not choose where this host writes. */
  refuseForbidden(name: string, folder: string): void {
    if (this.#places.permissionFor(folder) === undefined) throw forbiddenFolder(this.#deps, name, folder);
  }

  async #keepRunning(): Promise<void> {
    const { signal } = this.#stopped;
    while (!signal.aborted) {
      this.#woken = new AbortController();
      const waitMs = await this.#runNext().catch((error: unknown) => {
        this.#deps.log.warn("the backup schedules could not be followed", { reason: messageOf(error) });
        return LOOK_EVERY_MS;
      });
      // The only error is the wake-up.
      await pause(waitMs, undefined, { signal: AbortSignal.any([signal, this.#woken.signal]) }).catch(
        () => undefined,
      );
    }
  }

  /** Returns how long there is nothing to do. */
  async #runNext(): Promise<number> {
    const vms = this.ownVms();
    await this.#coverNewVms(vms);
    const ids = new Set(vms.map(({ domain }) => domain));
    for (const domain of this.#exceptions.keys()) if (!ids.has(domain)) this.#exceptions.delete(domain);
    const waiting = vms.flatMap((vm) => {
      const schedule = this.scheduleOf(vm.domain);
      return schedule === undefined ? [] : { vm, schedule, dueMs: this.dueMs(vm.domain, schedule) };
    });
    for (const { vm, schedule, dueMs } of waiting.toSorted((a, b) => a.dueMs - b.dueMs)) {
      if (dueMs > Date.now()) return Math.min(LOOK_EVERY_MS, dueMs - Date.now());
      if (await this.#isMoving(vm.domain)) continue;
      await this.#run(vm, schedule);
      return 0;
    }
    return LOOK_EVERY_MS;
  }

  async #coverNewVms(vms: readonly Vm[]): Promise<void> {
    const { labels, self } = this.#deps;
    for (const { domain, name } of vms) {
      const { all } = this.#places;
      if (all === undefined || !isUncovered(labels.ofDomain(domain, self))) continue;
      await labels.changeDomain(domain, (before) =>
        isUncovered(before) ? { ...before, backup: scheduleOfAll(all, name) } : before,
      );
      await labels.tellAll(domain);
    }
  }

  /** Also true for a VM that has left. */
  async #isMoving(domain: string): Promise<boolean> {
    const { metadata, self } = this.#deps;
    return (
      (await hasMigration(metadata, "mayChangeOwner", domain)) ||
      (await metadata.domains.get(domain))?.owner !== self
    );
  }

  async #run({ domain, name }: Vm, { folder, keep, without, quiesce }: BackupSchedule): Promise<void> {
    const { labels, log } = this.#deps;
    const [beganMs, ended] = [Date.now(), new AbortController()];
    const signal = AbortSignal.any([this.#stopped.signal, ended.signal]);
    const call = { caller: SCHEDULE, signal, emit: () => undefined };
    // A run that a migration or the daemon's stop ends has not failed: it is repeated afterwards.
    const isPutOff = async (): Promise<boolean> => signal.aborted || (await this.#isMoving(domain));
    const note: BackupSteps["note-backup"] = async (params, call) =>
      params.failure !== undefined && (await isPutOff())
        ? { domain }
        : this.#steps["note-backup"](params, call);
    const { failures = 0 } = this.#exceptions.get(domain) ?? {};
    const permission = this.#places.permissionFor(folder);
    this.#exceptions.delete(domain);
    this.#running = { domain, ended };
    try {
      if (permission === undefined) {
        const error = forbiddenFolder(this.#deps, name, folder);
        await note({ domain, failure: error.message }, call);
        throw error;
      }
      const params: Api["backup-to"]["params"] = {
        domain,
        folder,
        ...(keep !== undefined && { keep }),
        ...(without && { without }),
        ...(quiesce && { quiesce }),
        ...(permission.mount !== undefined && { mount: permission.mount }),
      };
      const { point, readBytes, notes } = await backUpTo(
        this.#deps,
        { ...this.#steps, "note-backup": note },
        { params, call },
      );
      log[notes === undefined ? "info" : "warn"]("a scheduled backup is done", {
        domain,
        folder,
        point,
        readBytes,
        notes,
      });
      await labels.changeDomain(domain, (before) => {
        const schedule = scheduleIn(before);
        return schedule?.folder === folder ? { ...before, backup: { ...schedule, doneMs: beganMs } } : before;
      });
      await labels.tellAll(domain);
    } catch (error) {
      log.warn("a scheduled backup has not ended well", { domain, folder, reason: messageOf(error) });
      const everyMs = this.scheduleOf(domain)?.everyMs ?? 0;
      const waitMs = (await isPutOff()) ? LOOK_EVERY_MS : backOffMs(failures, RETRY);
      this.#exceptions.set(domain, { dueMs: Date.now() + Math.min(waitMs, everyMs), failures: failures + 1 });
    } finally {
      this.#running = undefined;
    }
  }
}

export function scheduleOfAll(all: BackupTerms, name: string): BackupSchedule {
  return { ...all, folder: `${all.folder}/${name}`, sinceMs: Date.now(), isOfAll: true };
}

function forbiddenFolder({ hostName: host }: ApiDeps, name: string, folder: string): NodeError {
  const remedy = `type ${toType`sojourn allow --folder ${folder}`} on ${host}`;
  return new NodeError("BACKUP_REFUSED", {
    domain: name,
    host,
    reason: `${host} does not let schedules write to ${folder}`,
    remedy,
  });
}
