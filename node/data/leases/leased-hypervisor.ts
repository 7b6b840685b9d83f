/**
 * Wraps a hypervisor so that no caller can let a VM with failover run without a lease. Every start, reboot, unfreeze
 * and resume by the daemon passes through here. Other VMs are not affected.
 */

import { NodeError } from "../../errors/errors.ts";
import {
  type DomainSpec,
  type Hypervisor,
  isOff,
  type OutgoingMemory,
} from "../../hypervisors/hypervisor.ts";
import { overridden } from "../../system/overridden.ts";
import { uptimeMs } from "../../system/uptime.ts";
import type { LeasedGuest } from "./leased-guest.ts";

export type LeasedDeps = {
  /** Undefined if the VM has no failover. */
  guestOf(id: string): LeasedGuest | undefined;
  /** Runs `start`, and tells libvirt's hook meanwhile to allow the VM to start. */
  permitted(id: string, start: () => Promise<void>): Promise<void>;
};

export const ENDED_DETAIL = "it was powered off because its failover lease had expired";

export function leased(hypervisor: Hypervisor, { guestOf, permitted }: LeasedDeps): Hypervisor {
  const boot = async ({ id, name }: DomainSpec, start: () => Promise<void>): Promise<void> => {
    const guest = guestOf(id);
    if (guest === undefined) return start();
    if (!guest.mayRun) throw new NodeError("NO_LEASE", { domain: name });
    void guest.tell({ startedAtMs: uptimeMs(), isHeld: false });
    guest.stream = undefined;
    return guest.during(() => permitted(id, start));
  };
  /** Clears `isHeld`, so that the next lease does not resume a guest that the caller suspends or destroys. */
  const unhold = (id: string): void => {
    if (guestOf(id)?.isHeld) void guestOf(id)!.tell({ isHeld: false });
  };
  const { adoption } = hypervisor;
  return overridden(hypervisor, {
    start: (spec) => boot(spec, () => hypervisor.start(spec)),
    adoption: adoption && overridden(adoption, { adopt: (spec) => boot(spec, () => adoption.adopt(spec)) }),
    // Without a lease, do not throw, or a migration would fail at its end. The next lease resumes the guest.
    resume: async (id) => {
      const guest = guestOf(id);
      if (guest === undefined) return hypervisor.resume(id);
      guest.stream = undefined;
      if (guest.mayRun) return guest.during(() => hypervisor.resume(id));
      void guest.tell({ isHeld: true });
    },
    suspend: (id) => {
      unhold(id);
      return hypervisor.suspend(id);
    },
    destroy: async (id) => {
      unhold(id);
      await hypervisor.destroy(id);
      const guest = guestOf(id);
      if (guest === undefined) return;
      guest.stream = undefined;
      if (guest.wasEnded) void guest.tell({ startedAtMs: uptimeMs() });
    },
    migrateIn: (spec) => {
      void guestOf(spec.id)?.tell({ startedAtMs: uptimeMs(), isHeld: false });
      return hypervisor.migrateIn(spec);
    },
    migrateOut: async (id, options) => {
      const guest = guestOf(id);
      if (guest === undefined) return hypervisor.migrateOut(id, options);
      if (!guest.mayRun || guest.isHeld)
        throw new Error("its guest is suspended, because it has no failover lease");
      return guest.during(async () => leasedStream(await hypervisor.migrateOut(id, options), guest));
    },
    // Report a guest that the fencing process has ended as crashed, even if its hypervisor reports an orderly shutdown.
    status: async (id) => {
      const status = await hypervisor.status(id);
      const wasEnded = isOff(status.state) && status.isSilent !== true && guestOf(id)?.wasEnded === true;
      return wasEnded ? { state: "crashed", detail: ENDED_DETAIL } : status;
    },
  });
}

function leasedStream(memory: OutgoingMemory, guest: LeasedGuest): OutgoingMemory {
  guest.stream = memory;
  return overridden(memory, {
    thaw: async () => {
      if (!guest.mayRun) throw new Error("its guest cannot resume, because it has no failover lease");
      return guest.during(() => memory.thaw());
    },
    cancel: async (options) => {
      // QEMU resumes a guest whose migration is cancelled, with or without a lease, unless it has been handed over.
      const staysFrozen = guest.isQuiet && options?.mayRun !== true;
      await (staysFrozen ? memory.cancel(options) : guest.during(() => memory.cancel(options)));
      if (guest.stream === memory) guest.stream = undefined;
    },
  });
}
