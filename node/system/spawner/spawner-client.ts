/** Starts the spawner process (spawner.ts), and hands it the programs to start. */

import { fork } from "node:child_process";
import { closeSync, readFileSync } from "node:fs";
import { Socket } from "node:net";
import { fileURLToPath } from "node:url";
import { Semaphore } from "../../../storage/queues.ts";
import { begun, type Child, type Spawner } from "../child-process.ts";
import { descriptorCalls } from "../descriptors.ts";
import { childPort, Rpc } from "../rpc.ts";
import { FarChild } from "./far-child.ts";
import { REVISION, type SpawnerCalls, type StartOptions } from "./spawner-calls.ts";

const NODE_FLAGS = ["--single-threaded", "--max-semi-space-size=1", "--disable-warning=ExperimentalWarning"];
/** On these types of file systems, closing any copy of a descriptor may wait for a server. */
const WAITS_AT_CLOSE = /^(fuse|nfs|cifs|smb|virtiofs|9p|lustre|beegfs|gpfs)/;

/** Whether a process needs the spawner while it has a file open on this file system. `device`: `major:minor`. */
export function needsSpawner(device: string, mounts = readFileSync("/proc/self/mountinfo", "utf8")): boolean {
  return mounts
    .split("\n")
    .some((line) => line.split(" ")[2] === device && WAITS_AT_CLOSE.test(line.split(" - ")[1] ?? ""));
}

/**
 * Call this while all open files answer. The spawner ends with this process. If it ends earlier, `onLost` is called, and
 * the exits of its children stay unknown.
 */
export async function launchSpawner(onLost: () => void): Promise<Spawner & { pid: number }> {
  const [socket, theirs] = descriptorCalls()!.pair();
  // In the bundled build, spawner.js is in the same folder as this code.
  const script = import.meta.url.endsWith(".ts") ? "./spawner.ts" : "./spawner.js";
  const child = fork(fileURLToPath(new URL(script, import.meta.url)), [], {
    execArgv: NODE_FLAGS,
    stdio: ["ignore", "ignore", "inherit", "ipc", theirs],
  });
  closeSync(theirs);
  const calls = new Rpc(childPort(child), {}).remote<SpawnerCalls>();
  try {
    await begun(child);
    if ((await calls.revision()) !== REVISION) throw new Error("Sojourn was updated: restart the daemon");
  } catch (error) {
    closeSync(socket);
    child.kill("SIGKILL");
    throw error;
  }
  child.once("exit", onLost);
  // One start at a time, so that the descriptors on the socket belong to it.
  const slots = new Semaphore(1);
  return {
    pid: child.pid!,
    run: (program, args, options) => calls.run(program, args, { env: process.env, ...options }),
    start: (program, args, options) => slots.run(() => start({ calls, socket }, [program, args], options)),
  };
}

async function start(
  { calls, socket }: { calls: SpawnerCalls; socket: number },
  [program, args]: [string, readonly string[]],
  options: StartOptions,
): Promise<Child> {
  const { pair, send } = descriptorCalls()!;
  const pipes = new Map<number, [ours: number, theirs: number]>();
  try {
    const stdio = options.stdio.map((stream, index) => {
      if (stream === "ignore") return stream;
      if (stream === "pipe") pipes.set(index, pair());
      if (!send(socket, Uint8Array.of(0), stream === "pipe" ? pipes.get(index)![1] : stream))
        throw new Error(`${program} needs more descriptors than can be passed to it`);
      return "sent";
    });
    const pid = await calls.start(program, args, { env: process.env, ...options, stdio });
    const streams = stdio.map((_, index) => {
      const fd = pipes.get(index)?.[0];
      return fd === undefined ? null : new Socket({ fd, readable: index > 0, writable: true });
    });
    return new FarChild(calls, pid, streams);
  } catch (error) {
    for (const [ours] of pipes.values()) closeSync(ours);
    throw error;
  } finally {
    for (const [, theirs] of pipes.values()) closeSync(theirs);
  }
}
