/** A child of the spawner process, which behaves like a child of this process. */

import { EventEmitter } from "node:events";
import type { Socket } from "node:net";
import type { Child } from "../child-process.ts";
import type { Exit, SpawnerCalls } from "./spawner-calls.ts";

export class FarChild extends EventEmitter implements Child {
  readonly pid: number;
  readonly stdio: readonly (Socket | null)[];
  readonly stdin: Socket | null;
  readonly stdout: Socket | null;
  readonly stderr: Socket | null;
  exitCode: number | null = null;
  signalCode: NodeJS.Signals | null = null;
  readonly #spawner: SpawnerCalls;

  constructor(spawner: SpawnerCalls, pid: number, stdio: readonly (Socket | null)[]) {
    super();
    this.#spawner = spawner;
    this.pid = pid;
    this.stdio = stdio;
    [this.stdin = null, this.stdout = null, this.stderr = null] = stdio;
    // Report no exit if the spawner is lost: the child may be a guest that still runs.
    spawner.exitOf(pid).then(
      (exit) => this.#exited(exit),
      () => undefined,
    );
  }

  kill(signal: NodeJS.Signals = "SIGTERM"): void {
    // The id of a child that has ended may be another's by now.
    if (this.exitCode !== null || this.signalCode !== null) return;
    this.#spawner.kill(this.pid, signal).catch(() => undefined);
  }

  /** Does nothing, because only its pipes keep this process alive. */
  unref(): void {}

  async #exited({ code, signal }: Exit): Promise<void> {
    this.exitCode = code;
    this.signalCode = signal;
    this.stdin?.destroy();
    this.emit("exit", code, signal);
    const open = this.stdio.slice(1).filter((pipe): pipe is Socket => pipe !== null && !pipe.closed);
    // A pipe that nobody reads would never close.
    await Promise.all(open.map((pipe) => new Promise((resolve) => pipe.resume().once("close", resolve))));
    this.emit("close", code, signal);
  }
}
