/** Runs the command `xl`, one process per call. */

import { existsSync } from "node:fs";
import { setImmediate } from "node:timers/promises";
import { toType } from "../../../protocol/command-text.ts";
import { ProgramFailed, runProgram } from "../../system/run.ts";
import { HypervisorError } from "../errors.ts";
import { PV_WAY_OUT } from "./options.ts";
import { parseXlList, type XenDomain } from "./xl-list.ts";

/** An xl command is killed after this time, because it must have hung: libxl itself gives up well before. */
const TIMEOUT_MS = 300_000;
const CREATE_TIMEOUT_MS = 7 * 24 * 3_600_000;
const WORDS_CHARS = 600;
const LOWEST_PRIORITY = ["nice", "-n", "19"];
const CPUID_COMMAND = "xen-cpuid";

export class Xl {
  readonly #command: string;
  /** The `xl list` that is about to start. Callers share it until it does. */
  #nextList: Promise<readonly XenDomain[]> | undefined;
  #info: Promise<string> | undefined;

  constructor(command: string) {
    this.#command = command;
  }

  /**
   * Returns all Xen domains except dom0. Callers that ask at once, as for the status of every VM, share one process.
   */
  list(): Promise<readonly XenDomain[]> {
    this.#nextList ??= (async () => {
      await setImmediate();
      this.#nextList = undefined;
      return parseXlList(await this.#run(["list", "-v"]));
    })();
    return this.#nextList;
  }

  /** Finds the first VM with this UUID. There may be two while a host receives a VM from itself. */
  async find(uuid: string): Promise<XenDomain | undefined> {
    return (await this.list()).find((domain) => domain.uuid === uuid);
  }

  /**
   * Creates a VM from a configuration file. It runs at once unless `isPaused`. This may take days: with `autoballoon`,
   * xl first waits for any incoming migration to finish.
   */
  async create(path: string, { isPaused = false } = {}): Promise<void> {
    await this.#run(["create", "-q", ...(isPaused ? ["-p"] : []), path], { timeout: CREATE_TIMEOUT_MS });
  }

  /**
   * Throws HYPERVISOR_IMMOVABLE if this host cannot migrate running PV guests. Xen tracks their memory writes only with
   * shadow paging, which Debian's Xen lacks. Does not throw if xl does not report its capabilities.
   */
  async refusePv(): Promise<void> {
    const { virt_caps: abilities = "" } = await this.info();
    const words = abilities.split(/\s+/);
    if (words.includes("shadow") || !words.includes("pv")) return;
    const reason =
      "it is a PV guest, and this host's Xen has no shadow paging, which the live migration of PV guests needs";
    throw new HypervisorError({ code: "HYPERVISOR_IMMOVABLE", reason, remedy: PV_WAY_OUT });
  }

  /** How many processors this host has. */
  async processors(): Promise<number> {
    const { max_cpu_id: last, nr_cpus: count } = await this.info();
    return last === undefined ? Number(count) : Number(last) + 1;
  }

  async freeMemoryBytes(): Promise<number | undefined> {
    return freeMemoryOf(await this.#run(["info"]));
  }

  /** Returns the fields of `xl info`, by their names. xl is asked once, so use only fields that last until a reboot. */
  async info(): Promise<Partial<Record<string, string>>> {
    this.#info ??= this.#run(["info"]).catch((error: unknown) => {
      this.#info = undefined;
      throw error;
    });
    const lines = (await this.#info).matchAll(/^(\w+)\s*:\s*(.*?)\s*$/gm);
    return Object.fromEntries([...lines].map(([, name, value]) => [name, value]));
  }

  /**
   * Returns the features of the processor that Xen shows to this VM, as text from `xen-cpuid --policy`. Without
   * `domid`, returns the features that Xen could show to a VM on this host. Empty if Xen's tools cannot tell.
   */
  async cpuPolicy(domid?: number): Promise<string> {
    const { xen_major: major, xen_minor: minor } = await this.info();
    // Debian installs `xen-cpuid` in a folder that is not in PATH.
    const own = `/usr/lib/xen-${major}.${minor}/bin/${CPUID_COMMAND}`;
    const command = existsSync(own) ? own : CPUID_COMMAND;
    const args = ["--policy", ...(domid === undefined ? [] : [String(domid)])];
    return runProgram(command, args, { timeoutMs: TIMEOUT_MS, env: {} }).catch(() => "");
  }

  /** Returns the configuration with which the guest runs now, for `parseRunningConfig`. */
  configOf(domid: number): Promise<string> {
    return this.#run(["list", "--long", String(domid)]);
  }

  /** How much memory the guest occupies now. */
  async memoryBytes(domid: number): Promise<number> {
    const columns = (await this.#run(["list", String(domid)])).trim().split(/\s+/);
    // The last columns are the memory in MiB, the vCPUs, the state and the time.
    return Number(columns.at(-4)) * 2 ** 20;
  }

  /** How long the VM's vCPUs have run together. */
  async cpuMs(domid: number): Promise<number> {
    return 1000 * lastNumberIn(await this.#run(["list", String(domid)]), "list");
  }

  /** Returns the VM's cap in per cent of a core, 0 if it has none. Throws if another scheduler runs the VM. */
  async cap(domid: number, scheduler: string): Promise<number> {
    return lastNumberIn(await this.#run([`sched-${scheduler}`, "-d", String(domid)]), `sched-${scheduler}`);
  }

  async setCap(domid: number, { scheduler, cap }: { scheduler: string; cap: number }): Promise<void> {
    await this.#run([`sched-${scheduler}`, "-d", String(domid), "-c", String(cap)]);
  }

  async destroy(domid: number): Promise<void> {
    await this.#run(["destroy", String(domid)]);
  }

  async pause(domid: number): Promise<void> {
    await this.#run(["pause", String(domid)]);
  }

  async unpause(domid: number): Promise<void> {
    await this.#run(["unpause", String(domid)]);
  }

  /**
   * Renames a VM, by default at the lowest CPU priority: it has just begun to run, and its devices need dom0's CPU to
   * reconnect.
   */
  async rename(domid: number, name: string, { isUrgent = false } = {}): Promise<void> {
    await this.#run(["rename", String(domid), name], { isUrgent });
  }

  /** Asks the guest to shut down, which may take long or have no effect. `-F`: uses ACPI if the guest has no PV drivers. */
  async shutdown(domid: number): Promise<void> {
    await this.#run(["shutdown", "-F", String(domid)]);
  }

  async #run(
    args: readonly string[],
    { timeout = TIMEOUT_MS, isUrgent = true }: { timeout?: number; isUrgent?: boolean } = {},
  ): Promise<string> {
    const [program, ...words] = [...(isUrgent ? [] : LOWEST_PRIORITY), this.#command, ...args];
    return runProgram(program!, words, { timeoutMs: timeout, env: {} }).catch((error: unknown) => {
      if (!(error instanceof ProgramFailed)) throw error;
      const said = `${error.stdout}${error.message}`.trim().slice(-WORDS_CHARS);
      const reason = error.isMissing
        ? `${this.#command} is not there; install Xen's tools, or set xen.xl on this host`
        : `${toType`xl ${args.slice(0, 1)}`}: ${said}`;
      throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason }, { cause: error });
    });
  }
}

/** Returns the last column of a table with one row. */
function lastNumberIn(table: string, command: string): number {
  const [, number] = /\s(\d+(?:\.\d+)?)\s*$/.exec(table) ?? [];
  if (number !== undefined) return Number(number);
  const reason = `${toType`xl ${command}`} printed output that Sojourn cannot read: ${table.trim().slice(-WORDS_CHARS)}`;
  throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
}

/**
 * Reads from `xl info` how much memory a new VM can have. Undefined if the size of dom0 is not
 * fixed, because xl can then also take memory from dom0.
 */
export function freeMemoryOf(info: string): number | undefined {
  const isFixed = /^xen_commandline\s*:.*\bdom0_mem=\S/m.test(info);
  const [, mebibytes] = /^free_memory\s*:\s*(\d+)/m.exec(info) ?? [];
  return isFixed && mebibytes !== undefined ? Number(mebibytes) * 2 ** 20 : undefined;
}
