/**
 * Which versions of QEMU can run VMs that move. Distributions have old ones: 6.2 in Ubuntu 22.04, 7.2 in Debian 12, 8.2
 * in Ubuntu 24.04.
 */

import { QUICK_MS, runProgram } from "../../system/run.ts";
import { HypervisorError } from "../errors.ts";
import type { QmpClient, QmpVersion } from "../qmp/qmp-client.ts";

export type Version = Pick<QmpVersion, "major" | "minor">;

/** The first version with all the QMP commands that a migration needs. */
export const QEMU_MIN: Version = { major: 6, minor: 2 };
/** Without KVM, a QEMU older than this corrupts the memory of a guest that writes while it migrates. */
export const QEMU_EMULATING_MIN: Version = { major: 9, minor: 0 };
/** A QEMU older than this can crash when a disk that has an iothread is moved to our exports. */
const QEMU_IOTHREADS_MIN: Version = { major: 7, minor: 0 };
const QEMU_NAMED_THREADS_MIN: Version = { major: 11, minor: 0 };

export function isOlder({ major, minor }: Version, than: Version): boolean {
  return major < than.major || (major === than.major && minor < than.minor);
}

/** The version as people write it: "9.0". */
export function textOf({ major, minor }: Version): string {
  return `${major}.${minor}`;
}

/** Reads the version from what `qemu-system-x86_64 --version` prints. */
export function versionIn(text: string | undefined): Version | undefined {
  const [, major, minor] = /version (\d+)\.(\d+)/.exec(text ?? "") ?? [];
  return major === undefined ? undefined : { major: Number(major), minor: Number(minor) };
}

/** Undefined if QEMU cannot be run, which the start of a VM then reports. */
export async function versionOfProgram(executable: string): Promise<Version | undefined> {
  return versionIn(
    await runProgram(executable, ["--version"], { cwd: "/", timeoutMs: QUICK_MS }).catch(() => ""),
  );
}

/** Lets QEMU name its threads, for tools such as `top`. Newer versions always do, and deprecate the option. */
export function withThreadNames(args: readonly string[], version: Version | undefined): readonly string[] {
  const at = args.indexOf("-name") + 1;
  if (at === 0 || version === undefined || !isOlder(version, QEMU_NAMED_THREADS_MIN)) return args;
  return args.with(at, `${args[at]},debug-threads=on`);
}

/** Says why a QEMU of this version cannot run VMs that move; undefined if it can. */
export function whyTooOld(version: Version, { isEmulating }: { isEmulating: boolean }): string | undefined {
  if (isOlder(version, QEMU_MIN)) return `QEMU ${textOf(QEMU_MIN)} or newer is needed`;
  if (!isEmulating || !isOlder(version, QEMU_EMULATING_MIN)) return undefined;
  return (
    `without KVM, QEMU ${textOf(QEMU_EMULATING_MIN)} or newer is needed, ` +
    "because earlier versions damage the memory of a guest that moves"
  );
}

/** Says why this QEMU cannot migrate the VM that it runs; undefined if it can. `name`: what users call it. */
export async function whyImmovable(client: QmpClient, name: string): Promise<string | undefined> {
  const { version } = client;
  // A QEMU this new passes all the checks below.
  if (!isOlder(version, QEMU_EMULATING_MIN)) return undefined;
  const isEmulating = !(await client.execute("query-kvm")).enabled;
  const reason = whyTooOld(version, { isEmulating }) ?? (await whyNoIothreads(client));
  return reason === undefined ? undefined : `${name} is ${textOf(version)}; ${reason}`;
}

/** Throws HYPERVISOR_PROCESS_FAILED if this QEMU cannot migrate the VM that it runs. */
export async function refuseOldQemu(client: QmpClient, name: string): Promise<void> {
  const reason = await whyImmovable(client, name);
  if (reason !== undefined) throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
}

async function whyNoIothreads(client: QmpClient): Promise<string | undefined> {
  if (!isOlder(client.version, QEMU_IOTHREADS_MIN)) return undefined;
  if ((await client.execute("query-iothreads")).length === 0) return undefined;
  return `a VM with iothreads needs QEMU ${textOf(QEMU_IOTHREADS_MIN)} or newer`;
}
