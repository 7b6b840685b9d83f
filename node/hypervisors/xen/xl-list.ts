/** Parses `xl list -v`, and translates xl's VM states into ours. */

import { HypervisorError } from "../errors.ts";
import type { DomainStatus } from "../hypervisor.ts";
import type { XenConfig } from "./config.ts";
import { INCOMING_SUFFIX } from "./xl-handshake.ts";

export type XenDomain = {
  name: string;
  domid: number;
  uuid: string;
  /** From the state letters that xl shows: paused, shut down, dying. */
  isPaused: boolean;
  isShutdown: boolean;
  isDying: boolean;
  /** Why the VM has shut down: one of Xen's SHUTDOWN_* numbers. */
  reason: number | undefined;
};

/** False for dom0, for a domain that is ending, and for Xen's own helpers: stub domains and the store. */
export function isOrdinaryGuest({ domid, name, isDying }: XenDomain): boolean {
  return domid !== 0 && !isDying && !/-dm$|^Xenstore$/.test(name);
}

/** Xen's shutdown reasons. `softReset`: the guest's kernel starts another one, with the memory as it is. */
export const SHUTDOWN = { poweroff: 0, reboot: 1, suspend: 2, crash: 3, watchdog: 4, softReset: 5 } as const;

/** A rebooting VM counts as running: it is created anew in a moment. */
export const REBOOTS: DomainStatus = { state: "running", detail: "it reboots" };

/** What xl does with a VM that has shut down: it removes the VM, creates it anew, or leaves it as it is. */
export function afterShutdown(
  reason: number | undefined,
  { on_reboot, on_crash, on_watchdog }: XenConfig["options"] = {},
): "gone" | "again" | "kept" {
  const isAgain =
    (reason === SHUTDOWN.reboot && on_reboot !== "destroy") ||
    (reason === SHUTDOWN.crash && on_crash === "restart") ||
    (reason === SHUTDOWN.watchdog && on_watchdog === "restart") ||
    reason === SHUTDOWN.softReset;
  if (isAgain) return "again";
  const isGone = reason === SHUTDOWN.poweroff || reason === SHUTDOWN.reboot;
  return isGone || (reason === SHUTDOWN.watchdog && on_watchdog === "destroy") ? "gone" : "kept";
}

// A line of `xl list -v`: name, id, memory, vcpus, state letters, seconds, uuid, reason, label. A name may contain
// blanks, or be missing at first.
const LINE = /^(.*\S)?\s+(\d+)\s+(\d+)\s+(\d+)\s+(\S{6,})\s+([\d.]+)\s+([0-9a-f-]{36})\s+(\S+)/;
const UUID = /\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b/;

/**
 * Returns all Xen domains except dom0. Throws HYPERVISOR_PROCESS_FAILED if a VM's line cannot be parsed: without that
 * line, a running VM would count as off and could be started a second time.
 */
export function parseXlList(text: string): XenDomain[] {
  return text.split("\n").flatMap((line) => {
    const fields = LINE.exec(line);
    if (fields === null && UUID.test(line)) {
      const reason = `\`xl list -v\` has a line that Sojourn cannot read: ${line.trim()}`;
      throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
    }
    const [, name = "", domid = "0", , , state = "", , uuid = "", reason = ""] = fields ?? [];
    if (domid === "0") return [];
    return [
      {
        name,
        domid: Number(domid),
        uuid,
        isPaused: state[2] === "p",
        isShutdown: state[3] === "s",
        isDying: state[5] === "d",
        reason: /^\d+$/.test(reason) ? Number(reason) : undefined,
      },
    ];
  });
}

/**
 * Translates the state of a VM in Xen. `isWhole`: true if a received VM has its complete state. `options`: the VM's
 * own, which say whether it restarts after a shutdown.
 */
export function statusOf(
  { name, isPaused, isShutdown, isDying, reason }: XenDomain,
  { isWhole, options }: { isWhole: boolean; options?: XenConfig["options"] },
): DomainStatus {
  if ((isShutdown || isDying) && afterShutdown(reason, options) === "again") return REBOOTS;
  if (isDying) return { state: "shutoff", detail: "Xen is still removing it" };
  if (isShutdown) {
    if (reason === SHUTDOWN.suspend) return { state: "suspended" };
    if (reason === SHUTDOWN.poweroff || reason === SHUTDOWN.reboot) return { state: "shutoff" };
    if (reason === SHUTDOWN.crash) return { state: "crashed", detail: "the guest crashed" };
    if (reason === SHUTDOWN.watchdog)
      return { state: "crashed", detail: "the guest was stopped by its watchdog" };
    // Report an unknown shutdown reason as suspended. If the VM counted as off, it could be started twice.
    return { state: "suspended", detail: `Xen has stopped it, with the reason ${reason ?? "unknown"}` };
  }
  if (name.endsWith(INCOMING_SUFFIX) && !isWhole) return { state: "incoming" };
  return { state: isPaused ? "suspended" : "running" };
}

/** Returns the `ids` whose VMs have ended or are rebooting. `domains`: all that Xen has. */
export function endedAmong(ids: Iterable<string>, domains: readonly XenDomain[]): string[] {
  return [...ids].filter((id) => {
    const domain = domains.find(({ uuid }) => uuid === id);
    return domain === undefined || (domain.isShutdown && domain.reason !== SHUTDOWN.suspend);
  });
}
