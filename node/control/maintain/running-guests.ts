/** Lists the guests that really run on this machine, whether Sojourn knows them or not. */

import { readdir, readFile, readlink } from "node:fs/promises";
import { basename } from "node:path";
import { errnoOf } from "../../../storage/errors.ts";
import { xenRole } from "../../hypervisors/xen/dom0.ts";
import { isOrdinaryGuest, parseXlList } from "../../hypervisors/xen/xl-list.ts";
import { QUICK_MS, runProgram } from "../../system/run.ts";

const QEMU = /^(?:qemu-system-\w+|qemu-kvm|kvm)$/;
/** With the value `help`, these options make QEMU print a list and end. */
const LISTS = ["-L", "-cpu", "-machine"];

/** Returns the guests' names. `xl` is the path of that program. */
export async function runningGuests(xl: string): Promise<string[]> {
  return [
    ...(await qemuProcesses()).map(({ name }) => name),
    ...(xenRole() === "dom0" ? await xenGuests(xl) : []),
  ];
}

async function xenGuests(xl: string): Promise<string[]> {
  const list = await runProgram(xl, ["list", "-v"], { timeoutMs: QUICK_MS, closesDescriptors: true });
  return parseXlList(list)
    .filter(isOrdinaryGuest)
    .map(({ name }) => name);
}

/** A process in another network namespace belongs to a container, or to another host of a test cluster. */
export async function qemuProcesses(): Promise<{ name: string; pid: string }[]> {
  const network = await readlink("/proc/self/ns/net");
  const guests: { name: string; pid: string }[] = [];
  for (const pid of (await readdir("/proc")).filter((name) => /^\d+$/.test(name))) {
    // The process may have ended, or belong to another user.
    const words = (await readFile(`/proc/${pid}/cmdline`, "utf8").catch(() => "")).split("\0");
    const name = guestNameIn(words, pid);
    if (name !== undefined && (await mayRunIn(network, pid))) guests.push({ name, pid });
  }
  return guests;
}

/** False if the process has ended. True if its namespace is hidden: that is the safe answer before a reboot. */
export async function mayRunIn(network: string, pid: string): Promise<boolean> {
  try {
    return (await readlink(`/proc/${pid}/ns/net`)) === network;
  } catch (error) {
    return !["ENOENT", "ESRCH"].includes(errnoOf(error) ?? "");
  }
}

/** Returns undefined unless the command line is that of a QEMU with a guest of its own. */
export function guestNameIn([program = "", ...args]: readonly string[], pid: string): string | undefined {
  const option = (name: string): string | undefined => args.find((_, index) => args[index - 1] === name);
  // libvirt examines QEMU with the machine type `none`.
  if (!QEMU.test(basename(program)) || args.includes("-xen-domid") || option("-machine")?.startsWith("none"))
    return undefined;
  const name = option("-name");
  if (name !== undefined) return name.replace(/^guest=|,.*/g, "").slice(0, 64);
  // `doctor` and the checks before a migration ask QEMU such questions, also for the plan of a maintenance.
  const isQuestion = args.includes("--version") || LISTS.some((list) => option(list) === "help");
  return isQuestion ? undefined : `QEMU process ${pid}`;
}
