/**
 * Keeps one guarded domain's guest within its lease.
 *
 *   runs ── suspendAtMs ──▶ suspended, the fuse is told "still" ── a new lease, the fuse has answered ──▶ runs
 *     └── endAtMs, and the fuse was not told "still" ──▶ ended
 *
 * Safety rests on two rules. The fuse hears "still" only while nothing in this process could let the guest run. And a guest
 * begins to run only after the fuse has acknowledged a lease that is not over. So this process may be paused at any line.
 */

import { messageOf } from "../../../protocol/errors.ts";
import type { Wick } from "../../fuse/orders.ts";
import type { Lease, LeaseLook } from "../../ipc/lease-side.ts";
import type { Log } from "../../system/log.ts";
import { uptimeMs } from "../../system/uptime.ts";
import { type Hypervisor, isOff } from "../hypervisor/hypervisor.ts";
import type { FuseLink } from "./fuse-link.ts";

export type GuardedGuestParts = {
  id: string;
  /** The hypervisor itself, which asks for no lease. Undefined if this host no longer has it. */
  hypervisor: Pick<Hypervisor, "status" | "guestStatus" | "suspend" | "resume"> | undefined;
  fuse: FuseLink;
  log: Log;
  /** False until the daemon has opened its guests' vbds. */
  isStarted(): boolean;
  /** True if the journal gives the domain to this host. */
  isOurs(): Promise<boolean>;
  /** Cancels the domain's migration. Returns true if it is too late for that: the frozen guest then stays frozen. */
  cancelMigration(): boolean;
  changed(): void;
};

const NO_LEASE: Lease = { suspendAtMs: 0, endAtMs: 0 };

/** If a lease is shortened, the fuse leaves this much time to suspend the guest, but no more than the old lease did. */
export const GRACE_MS = 4_000;
/** How often a suspended guest is checked: libvirt and QMP let anybody resume it. */
const RECHECK_MS = 1_000;
/** This process tries at least this long to suspend a guest before it ends the guest, even after it was paused itself. */
const SUSPEND_PATIENCE_MS = 2_000;

export class GuardedGuest {
  readonly #parts: GuardedGuestParts;
  #wick: Wick;
  /** The last lease that the fuse has acknowledged. It is reset to NO_LEASE whenever the fuse is told "still". */
  #acknowledged: Lease;
  #stillCount = 0;
  /** Set while the guest is known not to run. */
  #quiet: { atMs: number; isOff: boolean } | undefined;
  #overdueSinceMs: number | undefined;
  #endedAtMs: number;
  /** Calls in progress that may let the guest run, and how many have begun. */
  #busy = 0;
  #begun = 0;
  #step: Promise<void> | undefined;
  #isReleased = false;
  /** The stream of the guest's memory, while it has one. QEMU resumes a frozen guest when its stream ends. */
  stream: object | undefined;

  /** `wick`: the deadline that the fuse has saved for the domain, or a new one without a lease. */
  constructor(parts: GuardedGuestParts, wick: Wick, endedAtMs = 0) {
    this.#parts = parts;
    this.#wick = wick;
    this.#acknowledged = wick.isStill ? NO_LEASE : wick;
    this.#quiet = wick.isStill ? { atMs: 0, isOff: false } : undefined;
    this.#endedAtMs = endedAtMs;
  }

  get mayRun(): boolean {
    return uptimeMs() < Math.min(this.#acknowledged.suspendAtMs, this.#wick.suspendAtMs);
  }

  /** True while the guest is known not to run, and has no lease. */
  get isQuiet(): boolean {
    return this.#quiet !== undefined;
  }

  get isHeld(): boolean {
    return this.#wick.isHeld;
  }

  get wasEnded(): boolean {
    const byFuse = this.#parts.fuse.last?.endedAtMs[this.#parts.id] ?? 0;
    return Math.max(byFuse, this.#endedAtMs) > this.#wick.startedAtMs;
  }

  look(): LeaseLook {
    const { suspendAtMs, endAtMs } = this.#acknowledged;
    const { id: domain, fuse } = this.#parts;
    const { isHeld, wasEnded } = this;
    return {
      domain,
      lease: { suspendAtMs, endAtMs },
      isHeld,
      wasEnded,
      ...(fuse.problem && { problem: fuse.problem }),
    };
  }

  /** Resolves when the fuse has the lease. */
  take({ suspendAtMs, endAtMs }: Lease): Promise<void> {
    const nowMs = uptimeMs();
    const soonestMs = Math.min(this.#wick.endAtMs, nowMs + GRACE_MS);
    const isStill = this.#wick.isStill && nowMs >= suspendAtMs;
    return this.tell({ suspendAtMs, endAtMs: Math.max(endAtMs, soonestMs), isStill });
  }

  /** Changes the wick. Resolves when the fuse has it. */
  async tell(change: Partial<Wick> = {}): Promise<void> {
    const wick = { ...this.#wick, ...change };
    this.#wick = wick;
    if (this.#isReleased) return;
    if (wick.isStill) {
      this.#stillCount++;
      this.#acknowledged = NO_LEASE;
    }
    const stillCount = this.#stillCount;
    await this.#parts.fuse.tell(this.#parts.id, wick);
    if (wick.isStill || stillCount !== this.#stillCount) return;
    this.#acknowledged = wick;
    if (this.mayRun) this.#quiet = undefined;
  }

  /** Does `work`, which may let the guest run. The fuse no longer spares the guest, and ends it if the lease is over. */
  async during<T>(work: () => Promise<T>): Promise<T> {
    this.#busy++;
    this.#begun++;
    this.#quiet = undefined;
    if (this.#wick.isStill) void this.tell({ isStill: false });
    try {
      return await work();
    } finally {
      this.#busy--;
      // `work` may have started a new process. The fuse looks for it when it gets an order.
      void this.tell();
    }
  }

  /** Suspends or resumes the guest if that is due. Call it several times a second. Never rejects. */
  settle(): Promise<void> {
    this.#endIfOverdue();
    this.#step ??= this.#takeStep()
      .catch((error: unknown) => {
        const facts = { domain: this.#parts.id, reason: messageOf(error) };
        this.#parts.log.warn("a guarded guest could not be suspended or resumed", facts);
      })
      .finally(() => {
        this.#step = undefined;
      });
    return this.#step;
  }

  /** Call this when the domain is no longer guarded. The promises wait for the fuse's answer and for `settle`. */
  release(): { told: Promise<void>; stepped: Promise<void> | undefined } {
    this.#isReleased = true;
    return { told: this.#parts.fuse.tell(this.#parts.id, undefined), stepped: this.#step };
  }

  async #takeStep(): Promise<void> {
    if (this.#isReleased) return;
    if (this.mayRun) return this.isHeld && this.#parts.isStarted() ? this.#goOn() : undefined;
    const quiet = this.#quiet;
    if (quiet === undefined || (!quiet.isOff && uptimeMs() - quiet.atMs >= RECHECK_MS)) await this.#hold();
    const isOver = uptimeMs() >= this.#wick.suspendAtMs;
    if (this.#quiet !== undefined && isOver && !this.#wick.isStill) void this.tell({ isStill: true });
  }

  async #hold(): Promise<void> {
    const { id, hypervisor, log, changed } = this.#parts;
    if (this.#busy > 0 || (this.stream !== undefined && !this.#parts.cancelMigration())) return;
    const begun = this.#begun;
    let status = (await hypervisor?.status(id)) ?? { state: "shutoff" };
    if (status.state === "running" && !this.mayRun && !this.#isReleased) {
      this.#quiet = undefined;
      // Note it first: if this process dies now, the next one must know who has suspended the guest.
      const wasHeld = this.isHeld;
      void this.tell({ isHeld: true });
      await hypervisor!.suspend(id);
      status = await hypervisor!.status(id);
      if (!wasHeld) log.warn("a guarded guest is suspended: it has no lease", { domain: id });
      changed();
    }
    const { guest } = this.#wick;
    if (guest.kind === "libvirt" && (status.state === "incoming" || status.state === "shutoff"))
      status = (await hypervisor?.guestStatus?.(id, guest.uuid)) ?? status;
    if (status.state === "running" && !this.mayRun) {
      // This guest cannot be suspended, so the fuse must not spare it.
      this.#quiet = undefined;
      if (this.#wick.isStill) void this.tell({ isStill: false });
    }
    if (status.state === "running" || status.isSilent || begun !== this.#begun || this.mayRun) return;
    this.#quiet = { atMs: uptimeMs(), isOff: isOff(status.state) };
    if (this.#quiet.isOff && this.isHeld) void this.tell({ isHeld: false });
  }

  async #goOn(): Promise<void> {
    const { id, hypervisor, log, changed } = this.#parts;
    const isOurs = await this.#parts.isOurs();
    const status = await hypervisor?.status(id);
    if (!this.mayRun || !this.isHeld || status?.isSilent) return;
    if (isOurs && status !== undefined && !isOff(status.state)) {
      await this.during(() => hypervisor!.resume(id));
      log.info("a guarded guest goes on: it has a lease again", { domain: id });
    }
    void this.tell({ isHeld: false });
    changed();
  }

  /** Ends a guest that could not be suspended in time. The fuse does the same, but it may hang. */
  #endIfOverdue(): void {
    const nowMs = uptimeMs();
    if (this.mayRun || this.#quiet !== undefined || this.#isReleased) {
      this.#overdueSinceMs = undefined;
      return;
    }
    this.#overdueSinceMs ??= nowMs;
    const endAtMs = Math.min(this.#acknowledged.endAtMs, this.#wick.endAtMs);
    if (nowMs < Math.max(endAtMs, this.#overdueSinceMs + SUSPEND_PATIENCE_MS)) return;
    this.#overdueSinceMs = nowMs;
    void this.#end().catch(() => undefined);
  }

  async #end(): Promise<void> {
    const { guestAt } = await import("../../fuse/guests.ts");
    const guest = guestAt(this.#wick.guest);
    await guest.find();
    if (!this.mayRun && this.#quiet === undefined && guest.end(false)) this.#endedAtMs = uptimeMs();
  }
}
