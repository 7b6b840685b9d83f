/**
 * Decides under which user id, and in which sandbox, this host's QEMUs run. A guest that takes over its QEMU process
 * then has no more than its own disks and network. Such a sandboxed QEMU opens nothing itself: see opened-parts.ts.
 */

import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";
import { descriptorCalls } from "../../system/descriptors.ts";
import { isNetworkInterface } from "../../system/interfaces.ts";
import { type ProgramFailed, QUICK_MS, runProgram } from "../../system/run.ts";
import { shortageOf } from "../../system/shortage.ts";
import { processFailed } from "../errors.ts";
import { bridgeHelper } from "./bridge-helper.ts";
import type { QemuConfig, QemuHostOptions } from "./config.ts";
import { standIns } from "./stand-ins.ts";

export type Ids = { uid: number; gid: number };

export type Sandbox = {
  /** Returns the user and group id under which the VM's QEMU runs. */
  idsOf(domain: string): Ids;
  /** The value of QEMU's option `-sandbox`; undefined if this QEMU or this kernel lacks seccomp. */
  seccomp: string | undefined;
};

/**
 * How well this host can sandbox QEMU. `lacks`: which part of this protection the host cannot give. `remedy`: how to
 * change that. `sojourn doctor` shows both.
 */
export type Sandboxing = { sandbox?: Sandbox; lacks?: string; remedy?: string };

type Options = Pick<QemuHostOptions, "executable" | "user">;

/**
 * The same settings as libvirt's: QEMU may not start programs, gain privileges, or use system calls that only old
 * programs need.
 */
const SANDBOX = "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny";
/**
 * Without `qemu.user` each VM has a user id of its own, so that no guest can signal or trace another's QEMU. According
 * to systemd's list of user ids, nothing else uses this range.
 */
const OWN_IDS = { first: 0x7000_0000, count: 0x0800_0000 };
/** Used if the daemon runs in a container that does not have the ids above. */
const NOBODY: Ids = { uid: 65_534, gid: 65_534 };

const found = new Map<string, Sandboxing>();

/**
 * Finds out, by trying, how well this host can protect itself from its QEMUs. Throws HYPERVISOR_PROCESS_FAILED if
 * this host does not know the user that `qemu.user` names.
 */
export async function sandboxingOf({ executable, user }: Options): Promise<Sandboxing> {
  // Only root can run QEMU as another user. Without root, QEMU has no privileges to drop anyway.
  if (process.geteuid?.() !== 0) return {};
  if (user === "root" || user === "0")
    return { lacks: "a user of its own: qemu.user is root", remedy: "remove qemu.user from config.json" };
  const key = JSON.stringify([executable, user]);
  const known = found.get(key);
  if (known !== undefined) return known;
  const sandboxing = await tried({ executable, user });
  // Remember the result only if this host lacks nothing. Otherwise test again next time, because the missing part may
  // be installed meanwhile.
  if (sandboxing.lacks === undefined) found.set(key, sandboxing);
  return sandboxing;
}

async function tried({ executable, user }: Options): Promise<Sandboxing> {
  const idsOf = user === undefined ? ownIds() : await idsOfUser(user);
  if (descriptorCalls() === undefined) {
    if (user !== undefined)
      throw processFailed(`qemu.user needs Sojourn's native library, which does not load here`);
    return {
      lacks: "a user of its own: Sojourn's native library does not load",
      remedy: "use a system with glibc",
    };
  }
  const ids = idsOf("");
  // True if QEMU starts with these arguments. With `-cpu help` it only lists processors and exits, but it does so
  // after it has put itself into the sandbox.
  const starts = async (args: readonly string[]): Promise<boolean> => {
    try {
      await runProgram(executable, [...args, "-cpu", "help"], { ...ids, cwd: "/", timeoutMs: QUICK_MS });
      return true;
    } catch (error) {
      // QEMU did not answer in time, or the host lacks memory or processes. That does not prove that the sandbox is
      // missing.
      if ((error as ProgramFailed).isLate || shortageOf(error) !== undefined) throw error;
      return false;
    }
  };
  if (await starts(["-sandbox", SANDBOX])) return { sandbox: { idsOf, seccomp: SANDBOX } };
  if (user !== undefined || (await starts([])))
    return {
      sandbox: { idsOf, seccomp: undefined },
      lacks: "seccomp: this QEMU or this kernel has none",
      remedy: "install a QEMU with seccomp support, such as your distribution's",
    };
  return {
    lacks: `a user of its own: only root can run ${executable}`,
    remedy: "let all users read QEMU and the folders above it",
  };
}

function ownIds(): Sandbox["idsOf"] {
  const { first, count } = OWN_IDS;
  if (!isMapped(first, count)) return () => NOBODY;
  return (domain) => {
    const uid = first + (createHash("sha256").update(domain).digest().readUInt32LE() % count);
    return { uid, gid: uid };
  };
}

/** True if this process's user namespace has these ids. */
function isMapped(first: number, count: number): boolean {
  return readFileSync("/proc/self/uid_map", "utf8")
    .trim()
    .split("\n")
    .map((line) => line.trim().split(/\s+/).map(Number))
    .some(([start = 0, , length = 0]) => start <= first && first + count <= start + length);
}

/** Reads `user`: a name, a user id, or a user id and a group id with a colon between them, as `chown` takes them. */
async function idsOfUser(user: string): Promise<Sandbox["idsOf"]> {
  const [, uid, gid = uid] = /^(\d+)(?::(\d+))?$/.exec(user) ?? [];
  if (uid !== undefined) return () => ({ uid: Number(uid), gid: Number(gid) });
  try {
    const [one, other] = await Promise.all(
      ["-u", "-g"].map((which) => runProgram("id", [which, "--", user], { timeoutMs: QUICK_MS })),
    );
    const ids = { uid: Number(one), gid: Number(other) };
    return () => ids;
  } catch (cause) {
    throw processFailed(`this host does not know the user "${user}" that qemu.user names`, cause);
  }
}

/** Returns why this particular VM's QEMU must run as root; undefined if it need not. */
export function needForRoot(
  { arguments: args, nics }: Pick<QemuConfig, "arguments" | "nics">,
  { executable }: Pick<QemuHostOptions, "executable">,
): string | undefined {
  const isOnBridge = nics.some(
    ({ backend }) => backend.type === "bridge" && !isNetworkInterface(backend.bridge),
  );
  if (isOnBridge && bridgeHelper(executable) === undefined)
    return "qemu-bridge-helper is in none of the usual places, so QEMU has to start it itself";
  const described = standIns(args);
  const isMachineOnly = args.every((value, index) => value.replace(/^--/, "-") === described?.[index]);
  // An argument may name a file that only root can read.
  const namesFile = args.some((value) => /(?:^|[=:"])\/(?!dev\/u?random\b)/.test(value));
  return isMachineOnly && !namesFile
    ? undefined
    : "its extra QEMU arguments may need files or devices of this host";
}
