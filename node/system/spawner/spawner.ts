/**
 * The spawner process starts programs for a data process that has a disk on a file server.
 *
 * A new child has all descriptors of its parent, and closes them when it runs its program. On FUSE and NFS each close
 * waits for the server, and Node's event loop waits for the child. The spawner has no disk open, so it never waits.
 */

import type { ChildProcess } from "node:child_process";
import { closeSync } from "node:fs";
import { begun, spawnHere } from "../child-process.ts";
import { descriptorCalls } from "../descriptors.ts";
import { parentPort, Rpc } from "../rpc.ts";
import { ProgramFailed, runProgram } from "../run.ts";
import { DESCRIPTORS_FD, type Exit, REVISION, type SpawnerCalls } from "./spawner-calls.ts";

/** `isKnown`: the data process has learnt that the child runs. */
const children = new Map<number, { child: ChildProcess; exit: Promise<Exit>; isKnown: boolean }>();

const calls: SpawnerCalls = {
  revision: async () => REVISION,

  async start(program, args, { stdio, ...options }) {
    const received = receiveAll();
    try {
      // A start that has failed while it sent its descriptors may have left some before ours.
      let next = received.length - stdio.filter((stream) => stream === "sent").length;
      if (next < 0) throw Object.assign(new Error(`spawn ${program} EMFILE`), { code: "EMFILE" });
      const streams = stdio.map((stream) => (stream === "sent" ? received[next++]! : stream));
      const child = spawnHere(program, args, { ...options, stdio: streams });
      await begun(child);
      const exit = new Promise<Exit>((resolve) =>
        child.once("exit", (code, signal) => resolve({ code, signal })),
      );
      children.set(child.pid!, { child, exit, isKnown: false });
      return child.pid!;
    } finally {
      for (const fd of received) closeSync(fd);
    }
  },

  exitOf(pid) {
    const started = children.get(pid)!;
    started.isKnown = true;
    return started.exit.finally(() => children.delete(pid));
  },

  async kill(pid, signal) {
    children.get(pid)?.child.kill(signal);
  },

  async run(program, args, options) {
    try {
      return await runProgram(program, args, options);
    } catch (error) {
      if (!(error instanceof ProgramFailed)) throw error;
      const { message, isMissing, isLate, stdout } = error;
      return { message, isMissing, isLate, stdout, cause: { ...(error.cause as object) } };
    }
  },
};

function receiveAll(): number[] {
  const fd = descriptorCalls()!.receive(DESCRIPTORS_FD);
  return fd === undefined ? [] : [fd, ...receiveAll()];
}

function end(): never {
  // No record names such a child, so no later daemon would find it.
  for (const { child, isKnown } of children.values()) if (!isKnown) child.kill("SIGKILL");
  process.exit();
}

// Node emits "error" if an answer finds the data process gone.
for (const event of ["disconnect", "error"]) process.on(event, end);
for (const signal of ["SIGTERM", "SIGINT", "SIGHUP"]) process.on(signal, () => undefined);
// Load the C library now: an update may replace its binding.
descriptorCalls();
new Rpc(parentPort(), calls);
