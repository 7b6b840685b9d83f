/**
 * Gives a sandboxed QEMU, which is not root, access to /dev/kvm: by a file descriptor, or, if that QEMU is too old to take
 * one, by running it with the device's group.
 */

import { statSync } from "node:fs";
import type { QemuHostOptions } from "./config.ts";
import { isOlder, versionOfProgram } from "./version.ts";

export const KVM = "/dev/kvm";
/** The first version of QEMU to which we pass /dev/kvm as a file descriptor. QEMU 7.2 refuses that. */
const QEMU_PASSED_MIN = { major: 9, minor: 0 };
const OPEN_TO_ALL = 0o006;
/** QEMU never runs with root's group, even if /dev/kvm belongs to it: that group can open too many other files. */
const ROOTS_GROUP = 0;

/**
 * `isPassed`: QEMU gets /dev/kvm as a file descriptor. `gid`: QEMU runs with this group, so that it can open the device.
 */
export type KvmAccess = { isPassed: boolean; gid?: number };

/** Decides how QEMU gets access to /dev/kvm. `device`: its mode and group; undefined if this host has no KVM. */
export async function kvmAccess(
  { acceleration, executable }: Pick<QemuHostOptions, "acceleration" | "executable">,
  device: { mode: number; gid: number } | undefined = statSync(KVM, { throwIfNoEntry: false }),
): Promise<KvmAccess> {
  // If this host has no KVM, pass nothing: QEMU itself then reports that KVM is missing.
  if (acceleration !== "kvm" || device === undefined) return { isPassed: false };
  const version = await versionOfProgram(executable);
  if (version === undefined || !isOlder(version, QEMU_PASSED_MIN)) return { isPassed: true };
  const isOpen = (device.mode & OPEN_TO_ALL) === OPEN_TO_ALL;
  return isOpen || device.gid === ROOTS_GROUP ? { isPassed: false } : { isPassed: false, gid: device.gid };
}

/** Explains that QEMU could not use KVM; undefined if it ended for another reason. `said`: what QEMU printed. */
export function kvmTrouble(said: string): string | undefined {
  if (!said.includes("failed to initialize kvm")) return undefined;
  const [, reason] = /KVM kernel module: (.+)/.exec(said) ?? [];
  const why = reason === undefined ? "" : ` (${reason})`;
  return `QEMU cannot use KVM on this host${why}: \`sojourn doctor\` there says how to get it, or what to set without it`;
}
