/**
 * Lets the guest of a VM with failover run only while it has a lease. "Still" (`isStill`) tells the fencing process
 * that the guest does not run.
 *
 *   runs ── suspendAtMs ──▶ suspended, fencing is told "still" ── a new lease, fencing has answered ──▶ runs
 *     └── endAtMs, and fencing was not told "still" ──▶ ended
 *
 * Safety rests on two rules. The fencing process hears "still" only while nothing in this process could let the guest
 * run. And a guest begins to run only after the fencing process has acknowledged a lease that is not over. So this
 * process may be paused at any line.
 */

import { messageOf } from "../../../protocol/errors.ts";
import { guestAt } from "../../fencing/guests.ts";
import type { Deadline } from "../../fencing/orders.ts";
import { type Hypervisor, isOff } from "../../hypervisors/hypervisor.ts";
import type { Lease, LeaseStatus } from "../../ipc/lease-side.ts";
import type { Log } from "../../system/log.ts";
import { uptimeMs } from "../../system/uptime.ts";
import type { FencingLink } from "./fencing-link.ts";

export type LeasedGuestDeps = {
  id: string;
  /** The unwrapped hypervisor, which does not check leases. Undefined if this host no longer has that hypervisor. */
  hypervisor: Pick<Hypervisor, "status" | "manager" | "suspend" | "resume"> | undefined;
  fuse: FencingLink;
  log: Log;
  /** False until the daemon has opened its guests' disks. */
  isStarted(): boolean;
  /** True if the journal gives the VM to this host. */
  isOurs(): Promise<boolean>;
  /** Cancels the VM's migration. Returns true if it is too late for that: the frozen guest then stays frozen. */
  cancelMigration(): boolean;
  /** The time until which the control process has extended the lease (extensions.ts); 0 if it has not. */
  extendedUntilMs(): number;
  changed(): void;
};

const NO_LEASE: Lease = { suspendAtMs: 0, endAtMs: 0 };

/**
 * When a lease is cut short, the fencing process waits this long for the guest to be suspended, but never beyond the
 * old deadline.
 */
export const GRACE_MS = 4_000;
/** How often a suspended guest is checked, because another program could resume it through libvirt or QMP. */
const RECHECK_MS = 1_000;
/**
 * This process tries to suspend a guest for at least this long before it kills it, even if the process itself was
 * paused.
 */
const SUSPEND_PATIENCE_MS = 2_000;

export class LeasedGuest {
  readonly #deps: LeasedGuestDeps;
  #deadline: Deadline;
  /**
   * The last lease that the fencing process has acknowledged. Reset to NO_LEASE whenever the fencing process is told
   * that the guest does not run.
   */
  #acknowledged: Lease;
  #stillCount = 0;
  /** Set while the guest is known not to run. */
  #quiet: { atMs: number; isOff: boolean } | undefined;
  #overdueSinceMs: number | undefined;
  #endedAtMs: number;
  /** `#busy` counts the calls of `during` that are in progress; `#begun` counts all that have ever begun. */
  #busy = 0;
  #begun = 0;
  #step: Promise<void> | undefined;
  #isReleased = false;
  /** The memory stream of the guest's outgoing migration, if any. QEMU resumes a frozen guest when that stream ends. */
  stream: object | undefined;

  /** `deadline`: the deadline that the fencing process has saved for the VM, or a new one without a lease. */
  constructor(deps: LeasedGuestDeps, deadline: Deadline, endedAtMs = 0) {
    this.#deps = deps;
    this.#deadline = deadline;
    this.#acknowledged = deadline.isStill ? NO_LEASE : deadline;
    this.#quiet = deadline.isStill ? { atMs: 0, isOff: false } : undefined;
    this.#endedAtMs = endedAtMs;
  }

  get mayRun(): boolean {
    return uptimeMs() < Math.min(this.#acknowledged.suspendAtMs, this.#deadline.suspendAtMs);
  }

  /** True while the guest is known not to run, and has no lease. */
  get isQuiet(): boolean {
    return this.#quiet !== undefined;
  }

  get isHeld(): boolean {
    return this.#deadline.isHeld;
  }

  get wasEnded(): boolean {
    const byFuse = this.#deps.fuse.last?.endedAtMs[this.#deps.id] ?? 0;
    return Math.max(byFuse, this.#endedAtMs) > this.#deadline.startedAtMs;
  }

  look(): LeaseStatus {
    const { suspendAtMs, endAtMs } = this.#acknowledged;
    const { id: domain, fuse } = this.#deps;
    const { isHeld, wasEnded } = this;
    return {
      domain,
      lease: { suspendAtMs, endAtMs },
      isHeld,
      wasEnded,
      ...(fuse.problem && { problem: fuse.problem }),
    };
  }

  /** Passes a new lease to the fencing process. Resolves when the fencing process has acknowledged it. */
  take({ suspendAtMs, endAtMs }: Lease): Promise<void> {
    const nowMs = uptimeMs();
    const soonestMs = Math.min(this.#deadline.endAtMs, nowMs + GRACE_MS);
    const isStill = this.#deadline.isStill && nowMs >= suspendAtMs;
    return this.tell({ suspendAtMs, endAtMs: Math.max(endAtMs, soonestMs), isStill });
  }

  /**
   * Changes the VM's deadline and flags (`Deadline`), and sends them to the fencing process. Resolves when the fencing
   * process has answered.
   */
  async tell(change: Partial<Deadline> = {}): Promise<void> {
    const deadline = { ...this.#deadline, ...change };
    this.#deadline = deadline;
    if (this.#isReleased) return;
    if (deadline.isStill) {
      this.#stillCount++;
      this.#acknowledged = NO_LEASE;
    }
    const stillCount = this.#stillCount;
    await this.#deps.fuse.tell(this.#deps.id, deadline);
    if (deadline.isStill || stillCount !== this.#stillCount) return;
    this.#acknowledged = deadline;
    if (this.mayRun) this.#quiet = undefined;
  }

  /**
   * Runs `work`, which may let the guest run. First clears `isStill`, so that the fencing process ends the guest if the
   * lease is over.
   */
  async during<T>(work: () => Promise<T>): Promise<T> {
    this.#busy++;
    this.#begun++;
    this.#quiet = undefined;
    if (this.#deadline.isStill) void this.tell({ isStill: false });
    try {
      return await work();
    } finally {
      this.#busy--;
      // `work` may have started a new guest process. Send the fencing process an order, which makes it look for that
      // process.
      void this.tell();
    }
  }

  /** Suspends or resumes the guest if that is due. Call it several times a second. Never rejects. */
  settle(): Promise<void> {
    this.#endIfOverdue();
    this.#step ??= this.#takeStep()
      .catch((error: unknown) => {
        const facts = { domain: this.#deps.id, reason: messageOf(error) };
        this.#deps.log.warn("a guest with failover could not be suspended or resumed", facts);
      })
      .finally(() => {
        this.#step = undefined;
      });
    return this.#step;
  }

  /**
   * Removes the VM from the fencing process. `told` resolves when the fencing process has answered, `stepped` when a
   * running `settle` has ended.
   */
  release(): { told: Promise<void>; stepped: Promise<void> | undefined } {
    this.#isReleased = true;
    return { told: this.#deps.fuse.tell(this.#deps.id, undefined), stepped: this.#step };
  }

  /** True if the guest has a lease that this process has not heard of, because it was blocked. */
  get #isExtended(): boolean {
    return this.#quiet === undefined && uptimeMs() < this.#deps.extendedUntilMs();
  }

  async #takeStep(): Promise<void> {
    if (this.#isReleased) return;
    if (this.mayRun) return this.isHeld && this.#deps.isStarted() ? this.#goOn() : undefined;
    if (this.#isExtended) return;
    const quiet = this.#quiet;
    if (quiet === undefined || (!quiet.isOff && uptimeMs() - quiet.atMs >= RECHECK_MS)) await this.#hold();
    const isOver = uptimeMs() >= this.#deadline.suspendAtMs;
    if (this.#quiet !== undefined && isOver && !this.#deadline.isStill) void this.tell({ isStill: true });
  }

  async #hold(): Promise<void> {
    const { id, hypervisor, log, changed } = this.#deps;
    if (this.#busy > 0 || (this.stream !== undefined && !this.#deps.cancelMigration())) return;
    const begun = this.#begun;
    let status = (await hypervisor?.status(id)) ?? { state: "shutoff" };
    if (status.state === "running" && !this.mayRun && !this.#isReleased) {
      this.#quiet = undefined;
      // Set `isHeld` before suspending: if this process dies now, its successor must know to resume the guest with a
      // lease.
      const wasHeld = this.isHeld;
      void this.tell({ isHeld: true });
      await hypervisor!.suspend(id);
      status = await hypervisor!.status(id);
      if (!wasHeld) log.warn("a guest with failover is suspended: it has no lease", { domain: id });
      changed();
    }
    const { guest } = this.#deadline;
    if (guest.kind === "libvirt" && (status.state === "incoming" || status.state === "shutoff"))
      status = (await hypervisor?.manager?.guestStatus(id, guest.uuid)) ?? status;
    if (status.state === "running" && !this.mayRun) {
      // The guest still runs without a lease. Clear `isStill`, so that the fencing process ends it at the deadline.
      this.#quiet = undefined;
      if (this.#deadline.isStill) void this.tell({ isStill: false });
    }
    if (status.state === "running" || status.isSilent || begun !== this.#begun || this.mayRun) return;
    this.#quiet = { atMs: uptimeMs(), isOff: isOff(status.state) };
    if (this.#quiet.isOff && this.isHeld) void this.tell({ isHeld: false });
  }

  async #goOn(): Promise<void> {
    const { id, hypervisor, log, changed } = this.#deps;
    const isOurs = await this.#deps.isOurs();
    const status = await hypervisor?.status(id);
    if (!this.mayRun || !this.isHeld || status?.isSilent) return;
    if (isOurs && status !== undefined && !isOff(status.state)) {
      await this.during(() => hypervisor!.resume(id));
      log.info("a guest with failover goes on: it has a lease again", { domain: id });
    }
    void this.tell({ isHeld: false });
    changed();
  }

  /** Ends a guest that could not be suspended in time. The fencing process does the same, but it may hang. */
  #endIfOverdue(): void {
    const nowMs = uptimeMs();
    if (this.mayRun || this.#quiet !== undefined || this.#isReleased || this.#isExtended) {
      this.#overdueSinceMs = undefined;
      return;
    }
    this.#overdueSinceMs ??= nowMs;
    const endAtMs = Math.min(this.#acknowledged.endAtMs, this.#deadline.endAtMs);
    if (nowMs < Math.max(endAtMs, this.#overdueSinceMs + SUSPEND_PATIENCE_MS)) return;
    this.#overdueSinceMs = nowMs;
    void this.#end().catch(() => undefined);
  }

  async #end(): Promise<void> {
    const guest = guestAt(this.#deadline.guest);
    await guest.find();
    if (!this.mayRun && this.#quiet === undefined && guest.end(false)) this.#endedAtMs = uptimeMs();
  }
}
