/**
 * Chooses the machine of a new VM: the newest one that every host of the cluster can build. An old QEMU lacks the
 * machines of later versions.
 */

import { toType } from "../../../protocol/command-text.ts";
import { errnoOf } from "../../../storage/errors.ts";
import { ProgramFailed, QUICK_MS, runProgram } from "../../system/run.ts";
import { HypervisorError } from "../errors.ts";
import { DEFAULT_MACHINE, isPc, parseQemuConfig } from "./config.ts";
import { isOlder } from "./version.ts";

const VERSIONED = /^pc-q35-(\d+)\.(\d+)$/;

/**
 * Returns the q35 machine types that this host's QEMU offers; none if it has no QEMU. Throws HYPERVISOR_PROCESS_FAILED
 * if QEMU fails or does not answer: a type that was guessed would stay with the VM for good.
 */
export async function machinesOf(executable: string, timeoutMs = QUICK_MS): Promise<string[]> {
  const listed = await runProgram(executable, ["-machine", "help"], { cwd: "/", timeoutMs }).catch(
    (error: unknown) => {
      if (!(error instanceof ProgramFailed)) throw error;
      // Ignore a missing QEMU here: starting the VM reports it, with the remedy.
      if (error.isMissing || errnoOf(error.cause) === "EACCES") return "";
      const how = error.isLate ? `did not answer within ${timeoutMs / 1000} s` : `failed (${error.message})`;
      const reason = `${toType`${executable} -machine help`} ${how}, so the machine types of this host are not known`;
      throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason }, { cause: error });
    },
  );
  return listed
    .split("\n")
    .map((line) => line.split(" ", 1)[0]!)
    .filter((name) => VERSIONED.test(name));
}

/** True if a machine type must still be chosen. False if the settings have one, or refer to a running QEMU. */
export function isMachineOpen(text: string): boolean {
  const { qmp } = parseQemuConfig(text);
  return qmp === undefined && !("machine" in settingsIn(text));
}

/**
 * Adds a machine type to the settings of a new VM: the newest one that all hosts offer, up to `DEFAULT_MACHINE`. If the
 * hosts have none in common, takes this host's newest. `elsewhere`: the types of each other host; an empty list is
 * ignored. Changes nothing if the result is the default machine.
 */
export function withMachine(
  text: string,
  { here, elsewhere }: { here: readonly string[]; elsewhere: readonly (readonly string[])[] },
): string {
  if (!isMachineOpen(text)) return text;
  const known = here.filter((name) => !isOlder(versionOf(DEFAULT_MACHINE), versionOf(name)));
  const others = elsewhere.filter((list) => list.length > 0);
  const common = known.filter((name) => others.every((list) => list.includes(name)));
  const machine = newestOf(common) ?? newestOf(known) ?? DEFAULT_MACHINE;
  return machine === DEFAULT_MACHINE ? text : JSON.stringify({ ...settingsIn(text), machine });
}

/** Adds a balloon to the settings of a new VM, unless its QEMU runs already, or its own arguments may add one. */
export function withBalloon(text: string): string {
  const { balloon, qmp, machine, arguments: args } = parseQemuConfig(text);
  if (balloon !== undefined || qmp !== undefined || args.length > 0 || !isPc(machine)) return text;
  return JSON.stringify({ ...settingsIn(text), balloon: true });
}

/**
 * Explains that this host's QEMU cannot build the VM's machine; undefined if it ended for another reason. `said`: what
 * QEMU printed.
 */
export async function machineTrouble(said: string, executable: string): Promise<string | undefined> {
  if (!said.includes("unsupported machine type")) return undefined;
  const machine = newestOf(await machinesOf(executable).catch(() => [])) ?? "MACHINE";
  const change = toType`sojourn set VM --config ${JSON.stringify({ machine })}`;
  return `this host's QEMU does not support the VM's machine type; ${change} gives the VM another one while it is off`;
}

function settingsIn(text: string): object {
  return text.trim() === "" ? {} : JSON.parse(text);
}

function newestOf(machines: readonly string[]): string | undefined {
  return machines.toSorted((a, b) => (isOlder(versionOf(a), versionOf(b)) ? 1 : -1))[0];
}

function versionOf(machine: string): { major: number; minor: number } {
  const [, major, minor] = VERSIONED.exec(machine) ?? [];
  return { major: Number(major), minor: Number(minor) };
}
