/**
 * This host's VMs with failover, as the data process sees them: see `ipc/lease-side.ts`. A host without such VMs has no
 * fencing process and no timer.
 */

import { setTimeout as pause } from "node:timers/promises";
import { SerialQueue } from "../../../storage/queues.ts";
import { NodeError } from "../../errors/errors.ts";
import { readExtensions } from "../../fencing/extensions.ts";
import { type Deadline, readSaved } from "../../fencing/orders.ts";
import { type Hypervisor, isOff } from "../../hypervisors/hypervisor.ts";
import { withPermit } from "../../hypervisors/libvirt-starts.ts";
import { type Mark, readMarks, removeMark, writeMark } from "../../hypervisors/marks.ts";
import type { FailoverCandidate, Lease, LeaseSide, LeaseStatus } from "../../ipc/lease-side.ts";
import type { Log } from "../../system/log.ts";
import { makeRunFolder } from "../../system/run-folder.ts";
import { uptimeMs } from "../../system/uptime.ts";
import { fencingFolder } from "./fencing-launch.ts";
import { FencingLink } from "./fencing-link.ts";
import { GRACE_MS, LeasedGuest } from "./leased-guest.ts";
import { leased } from "./leased-hypervisor.ts";
import { type HostFacts, markOf, obstacleOf, placeOf, watchdogOf } from "./obstacles.ts";

export type LeasesDeps = HostFacts & {
  log: Log;
  /**
   * The unwrapped hypervisors, which do not check leases. All other code gets the wrapped ones, `Leases.hypervisors`.
   */
  hypervisors: ReadonlyMap<string, Hypervisor>;
  /** Returns the VM's generation if the journal gives it to this host. */
  ownGeneration(id: string): Promise<number | undefined>;
  isMoving(id: string): boolean;
  /** Keeps libvirt from starting the VM, unless the VM is this host's or migrates. */
  keepAway(id: string): Promise<void>;
  /** Throws MIGRATION_BUSY if the VM is leaving this host. */
  refuseLeaving(domain: FailoverCandidate): void;
  /** Cancels the VM's migration. Returns true if the VM is handed over already. */
  cancelMigration(id: string, reason: string): boolean;
  changed(id: string): void;
  /** Called when a guest has been ended because it had no lease. */
  ended(id: string): void;
};

const TICK_MS = 100;
const TICK_MAX_MS = 400;
const ANSWER_MS = 1_000;
/** How long a new fencing process may take to answer. */
const LAUNCH_MS = 10_000;

export class Leases implements LeaseSide {
  readonly hypervisors: ReadonlyMap<string, Hypervisor>;
  readonly #deps: LeasesDeps;
  readonly #folder: string;
  readonly #fuse: FencingLink;
  readonly #guarded = new Map<string, { guest: LeasedGuest; mark: Mark; isEndTold: boolean }>();
  /**
   * VMs that wait for the fencing process to take their first lease. Their guests keep running: no other host can take
   * over yet.
   */
  readonly #starting = new Set<string>();
  #isStarted = false;
  #timer: NodeJS.Timeout | undefined;
  readonly #queue = new SerialQueue();

  /** Restores the leases that an earlier data process gave to the fencing process. */
  constructor(deps: LeasesDeps) {
    const { paths, config, log } = deps;
    this.#deps = deps;
    const folder = fencingFolder(paths.dataDir);
    this.#folder = folder;
    this.#fuse = new FencingLink({
      folder,
      dataDir: paths.dataDir,
      log,
      watchdog: watchdogOf(config.restart),
    });
    const guestOf = (id: string): LeasedGuest | undefined => this.#guarded.get(id)?.guest;
    const permitted = (id: string, start: () => Promise<void>): Promise<void> => {
      const uuid = this.#guarded.get(id)?.mark.uuid;
      return uuid === undefined ? start() : withPermit(paths.dataDir, uuid, start);
    };
    this.hypervisors = new Map(
      [...deps.hypervisors].map(([kind, each]) => [kind, leased(each, { guestOf, permitted })]),
    );
    const marks = readMarks(paths.dataDir);
    if (marks.size === 0) return;
    makeRunFolder(folder);
    const { order, endedAtMs } = readSaved(folder);
    for (const [id, mark] of marks) void this.#add(id, mark, order.wicks[id], endedAtMs[id]).tell();
  }

  /** Call this when the daemon has opened its guests' disks. Until then, no lease resumes a suspended guest. */
  vbdsAreOpen(): void {
    this.#isStarted = true;
  }

  has(id: string): boolean {
    return this.#guarded.has(id);
  }

  async obstacle(domain: FailoverCandidate): Promise<string | undefined> {
    const compatibility = this.#deps.hypervisors.get(domain.hypervisor)?.compatibility;
    return (await compatibility?.bootObstacle?.(domain.config)) ?? this.#fencingObstacle(domain);
  }

  async #fencingObstacle(domain: FailoverCandidate): Promise<string | undefined> {
    const hypervisor = this.#deps.hypervisors.get(domain.hypervisor);
    if (hypervisor === undefined) return `this host cannot run ${domain.hypervisor} VMs`;
    const isFirst = (await this.#deps.ownGeneration(domain.id)) === 1;
    const isTheirs = isFirst && (hypervisor.adoption?.adopts(domain.config) ?? false);
    return obstacleOf({ ...domain, isTheirs }, this.#deps);
  }

  guard(domain: FailoverCandidate, lease: Lease, { isOn = false } = {}): Promise<void> {
    return this.#queue.run(async () => {
      const known = this.#guarded.get(domain.id);
      if (known?.mark.hypervisor === domain.hypervisor) return this.#arm(domain, known.guest, lease);
      const reason = await this.#fencingObstacle(domain);
      if (reason !== undefined) throw new NodeError("FUSE_FAILED", { domain: domain.name, reason });
      const mark = markOf(domain);
      await writeMark(this.#deps.paths.dataDir, domain.id, mark);
      try {
        // Refuse if the VM is migrating away: that migration began without failover, so its destination would get no
        // lease.
        if (known === undefined) this.#deps.refuseLeaving(domain);
        await this.#begin(domain, mark, lease);
      } catch (error) {
        if (known !== undefined || (isOn && this.has(domain.id))) throw error;
        await this.#unguard(domain.id, { staysSuspended: false });
        await removeMark(this.#deps.paths.dataDir, domain.id);
        throw error;
      } finally {
        this.#starting.delete(domain.id);
      }
    });
  }

  async renew(leases: readonly ({ domain: string } & Lease)[]): Promise<LeaseStatus[]> {
    const renewed = leases.map(async (lease) => {
      const guest = this.#guarded.get(lease.domain)?.guest;
      await guest?.take(lease);
      await guest?.settle();
    });
    await within(Promise.all(renewed), ANSWER_MS);
    return [...this.#guarded.values()].map(({ guest }) => guest.look());
  }

  unguard(id: string, { staysSuspended = false } = {}): Promise<void> {
    return this.#queue.run(() => this.#unguard(id, { staysSuspended }));
  }

  forget(id: string): Promise<boolean> {
    return this.#queue.run(async () => {
      const { hypervisors, ownGeneration, isMoving } = this.#deps;
      const known = this.#guarded.get(id);
      if (known === undefined) return true;
      if (!this.#isStarted || isMoving(id)) return false;
      const { hypervisor: kind, uuid } = known.mark;
      const hypervisor = hypervisors.get(kind);
      const status = await (uuid === undefined
        ? hypervisor?.status(id)
        : hypervisor?.manager?.guestStatus(id, uuid));
      if (status !== undefined && (!isOff(status.state) || status.isSilent)) return false;
      if ((await ownGeneration(id)) !== undefined || isMoving(id)) return false;
      if (uuid !== undefined) {
        // Keep libvirt from starting the VM before its failover marker file is removed: after a repair of the journal,
        // nothing else does.
        await this.#deps.keepAway(id);
        if ((await ownGeneration(id)) !== undefined || isMoving(id)) return false;
      }
      await this.#unguard(id, { staysSuspended: true });
      return true;
    });
  }

  /** Stops the checks in this process. The fencing process keeps running, and enforces its deadlines. */
  stop(): void {
    clearTimeout(this.#timer);
    this.#fuse.close();
  }

  /**
   * Turns on lease enforcement for a VM. If its guest is running, it keeps running while the fencing process starts.
   */
  async #begin(domain: FailoverCandidate, mark: Mark, lease: Lease): Promise<void> {
    const { id, name } = domain;
    const hypervisor = this.#deps.hypervisors.get(mark.hypervisor)!;
    this.#guarded.get(id)?.guest.release();
    const guest = this.#add(id, mark, undefined);
    this.#starting.add(id);
    await this.#arm(domain, guest, lease);
    let reason = this.#fuse.problem;
    const isFound = this.#fuse.last?.found.includes(id);
    if (!isFound && (await hypervisor.status(id)).state === "running")
      reason = "the fencing process does not find its guest";
    if (reason !== undefined) throw new NodeError("FUSE_FAILED", { domain: name, reason });
  }

  async #arm({ name }: FailoverCandidate, guest: LeasedGuest, lease: Lease): Promise<void> {
    // A slow host has a longer lease (`--patience`), and its fencing process may take most of that to start.
    const waitMs = Math.max(LAUNCH_MS, 0.8 * (lease.suspendAtMs - uptimeMs()));
    if (await within(guest.take(lease), waitMs)) return;
    throw new NodeError("FUSE_FAILED", {
      domain: name,
      reason: this.#fuse.problem ?? "the fencing process does not answer",
    });
  }

  #add(id: string, mark: Mark, saved: Deadline | undefined, endedAtMs = 0): LeasedGuest {
    const { hypervisors, log, ownGeneration, cancelMigration, changed } = this.#deps;
    const deps = {
      id,
      log,
      fuse: this.#fuse,
      hypervisor: hypervisors.get(mark.hypervisor),
      isStarted: () => this.#isStarted,
      isOurs: async () => (await ownGeneration(id)) !== undefined,
      cancelMigration: () => cancelMigration(id, "this host has no lease for the VM"),
      extendedUntilMs: () => readExtensions(this.#folder)[id]?.suspendAtMs ?? 0,
      changed: () => changed(id),
    };
    const fresh = {
      suspendAtMs: 0,
      endAtMs: uptimeMs() + GRACE_MS,
      isStill: false,
      isHeld: false,
      startedAtMs: 0,
    };
    const guest = new LeasedGuest(
      deps,
      { ...fresh, ...saved, guest: placeOf(id, mark, this.#deps) },
      endedAtMs,
    );
    this.#guarded.set(id, { guest, mark, isEndTold: false });
    this.#timer ??= setTimeout(() => this.#tick(), TICK_MS).unref();
    return guest;
  }

  async #unguard(id: string, { staysSuspended }: { staysSuspended: boolean }): Promise<void> {
    const known = this.#guarded.get(id);
    if (known === undefined) return;
    const { guest, mark } = known;
    const { told, stepped } = guest.release();
    // Tell the fencing process before the VM's failover marker file is removed: without that file, the next data
    // process would leave the deadline set.
    await within(Promise.all([told, stepped]), LAUNCH_MS);
    this.#guarded.delete(id);
    if (this.#guarded.size === 0) {
      clearTimeout(this.#timer);
      this.#timer = undefined;
    }
    await removeMark(this.#deps.paths.dataDir, id);
    const hypervisor = this.#deps.hypervisors.get(mark.hypervisor);
    if (!guest.isHeld || staysSuspended || (await this.#deps.ownGeneration(id)) === undefined) return;
    if ((await hypervisor?.status(id))?.state === "suspended") await hypervisor!.resume(id);
    this.#deps.changed(id);
  }

  /** Checks each guest's lease. Runs less often while all leases are far from their end, to save CPU on a slow host. */
  #tick(): void {
    const ends = [...this.#guarded.values()].map(({ guest }) => guest.look().lease.suspendAtMs);
    const leftMs = Math.min(...ends) - uptimeMs();
    const inMs = Math.max(TICK_MS, Math.min(TICK_MAX_MS, Math.floor(leftMs / 100)));
    this.#timer = setTimeout(() => this.#tick(), inMs).unref();
    for (const [id, known] of this.#guarded) {
      if (!this.#starting.has(id)) void known.guest.settle();
      const { wasEnded } = known.guest;
      if (wasEnded && !known.isEndTold) {
        this.#deps.log.error("a guest with failover was powered off: its lease had expired", { domain: id });
        this.#deps.ended(id);
      }
      known.isEndTold = wasEnded;
    }
  }
}

/** True if `work` has resolved in time. */
async function within(work: Promise<unknown>, ms: number): Promise<boolean> {
  const over = new AbortController();
  const late = pause(ms, false, { signal: over.signal }).catch(() => false);
  return Promise.race([work.then(() => true), late]).finally(() => over.abort());
}
