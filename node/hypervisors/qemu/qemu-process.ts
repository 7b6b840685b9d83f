/** Starts a QEMU that outlives the daemon, and waits until it accepts commands. */

import { open } from "node:fs/promises";
import { setTimeout as pause } from "node:timers/promises";
import { startChild } from "../../system/child-process.ts";
import { shortageOf } from "../../system/shortage.ts";
import type { DomainFolder } from "../domain-folder.ts";
import { HypervisorError } from "../errors.ts";
import type { QmpConnections, QmpLease } from "../qmp/qmp-connections.ts";
import { bridgeTrouble } from "./bridge-helper.ts";
import { kvmTrouble } from "./kvm-access.ts";
import { machineTrouble } from "./new-machine.ts";
import { versionOfProgram, withThreadNames } from "./version.ts";

export type QemuExit = { code: number | null; signal: string | null };

/** The file descriptors that the new process inherits, from number 3 on. `close` closes them in this process. */
export type Inherited = { readonly fds: readonly number[]; close(): void };

const CONNECT_EVERY_MS = 5;

export async function launchQemu(
  folder: DomainFolder,
  {
    executable,
    args,
    qmp,
    sandboxed,
    secondsMax,
    onExit,
  }: {
    executable: string;
    args: readonly string[];
    qmp: QmpConnections;
    /**
     * Only for a QEMU in a sandbox: the user and group id under which it runs, and the descriptors that it inherits.
     */
    sandboxed?: { ids: { uid: number; gid: number }; opened: Inherited };
    /** Ends QEMU after this time, even if this process has died by then. `process.json` then has the pid of `timeout`. */
    secondsMax?: number | undefined;
    onExit: (exit: QemuExit) => void;
  },
): Promise<{ pid: number; lease: QmpLease }> {
  const log = await open(folder.logPath, "a");
  const ended = Promise.withResolvers<QemuExit | Error>();
  try {
    const limited = ["--signal=KILL", String(secondsMax), executable, ...args];
    const command =
      secondsMax === undefined
        ? ([executable, withThreadNames(args, await versionOfProgram(executable))] as const)
        : (["timeout", limited] as const);
    const child = await startChild(...command, {
      // Run QEMU in a session of its own, so that neither a terminal's signals nor the end of the daemon reach it.
      detached: true,
      cwd: "/",
      stdio: ["ignore", log.fd, log.fd, ...(sandboxed?.opened.fds ?? [])],
      ...sandboxed?.ids,
      env: { PATH: process.env.PATH ?? "" },
    }).catch((error: Error) => void ended.resolve(error));
    child?.once("exit", (code, signal) => {
      ended.resolve({ code, signal });
      onExit({ code, signal });
    });
    child?.unref();
    if (child !== undefined) folder.writeProcess(child.pid, { isGuarded: sandboxed !== undefined });
    // QEMU has its own copies of the descriptors now. If QEMU ended while this process kept the sockets open, clients
    // could still connect to them.
    sandboxed?.opened.close();
    const lease = await Promise.race([connected(qmp, folder.controlPath, ended.promise), ended.promise]);
    if ("client" in lease) return { pid: child!.pid, lease };
    // Rethrow if the host has run out of a resource: that is not QEMU's fault.
    if (shortageOf(lease) !== undefined) throw lease;
    const words = lease instanceof Error ? lease.message : await folder.logTail();
    // `timeout` ends with 126 or 127 if it cannot run QEMU.
    const isRunnable = !(lease instanceof Error) && lease.code !== 126 && lease.code !== 127;
    const reason = isRunnable
      ? (bridgeTrouble(words) ??
        kvmTrouble(words) ??
        (await machineTrouble(words, executable)) ??
        `QEMU did not start (${lease.signal ?? lease.code}): ${words}`)
      : `${executable} cannot be run: ${words}; set qemu.executable on this host`;
    throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
  } finally {
    await log.close();
  }
}

/** Retries until it connects. QEMU creates its socket shortly before it listens, and gives no signal when ready. */
async function connected(qmp: QmpConnections, path: string, ended: Promise<unknown>): Promise<QmpLease> {
  let isOver = false;
  void ended.then(() => {
    isOver = true;
  });
  for (;;) {
    try {
      return await qmp.acquire(path);
    } catch (error) {
      if (isOver) throw error;
      await pause(CONNECT_EVERY_MS);
    }
  }
}
