/**
 * `sojourn doctor` for the protection against guests: what could a guest that has broken out of its QEMU reach on
 * this host, besides its own disks and network?
 */

import type { NodeConfig } from "../../config/config.ts";
import { HypervisorError } from "../../hypervisors/errors.ts";
import { canLimitQemu } from "../../hypervisors/qemu/limits.ts";
import { type Guarding, guardingOf } from "../../hypervisors/qemu/sandbox.ts";
import type { Finding } from "./finding.ts";

type Options = Pick<NodeConfig["qemu"], "executable" | "user">;

export async function examineSandbox(
  qemu: Options,
  ask: (options: Options) => Promise<Guarding> = guardingOf,
): Promise<Finding> {
  const what = "QEMU's sandbox";
  let guarding: Guarding;
  try {
    guarding = await ask(qemu);
  } catch (error) {
    const hasReason = error instanceof HypervisorError && "reason" in error.detail;
    const found = hasReason ? error.detail.reason : String(error);
    const remedy = "correct qemu.user in config.json";
    return { what, state: "missing", found, costs: "no domains of kind qemu", remedy };
  }
  const { guard, lacks, remedy = "" } = guarding;
  if (lacks !== undefined) {
    const costs = "a guest that breaks out of its QEMU may do more on this host than it has to";
    return { what, state: "limited", found: `QEMU runs without ${lacks}`, costs, remedy };
  }
  if (guard === undefined) return { what, state: "ok", found: "QEMU runs as the daemon's user" };
  const who = qemu.user === undefined ? "a user of its own for each domain" : `the user ${qemu.user}`;
  const limits = canLimitQemu() ? "and limits of memory" : "no limits: cgroups of version 2 have none here";
  return { what, state: "ok", found: `${who}, seccomp, ${limits}` };
}
