/** Starts child processes safely, also when a disk hangs or the system has no descriptors, processes or memory left. */

import { type ChildProcess, spawn } from "node:child_process";
import type { EventEmitter } from "node:events";
import type { Socket } from "node:net";
import type { SpawnerCalls, StartOptions } from "./spawner/spawner-calls.ts";

/** A program that has started. Emits "exit" and "close" like Node's `ChildProcess`. */
export interface Child extends EventEmitter, Pick<ChildProcess, "exitCode" | "signalCode" | "unref"> {
  readonly pid: number;
  readonly stdio: readonly (Socket | null)[];
  readonly stdin: Socket | null;
  readonly stdout: Socket | null;
  readonly stderr: Socket | null;
  kill(signal?: NodeJS.Signals): void;
}

export type Spawner = Pick<SpawnerCalls, "run"> & { start: typeof startChild };

/** Set once this process must not start programs itself. Resolves with undefined if the spawner has failed to start. */
export let spawner: Promise<Spawner | undefined> | undefined;

export function setSpawner(launched: typeof spawner): void {
  spawner = launched;
}

/**
 * Starts a program, or rejects with the system's error. The data process uses this instead of `spawn`: see
 * spawner/spawner.ts. Listen to the child before the next `await`.
 */
export async function startChild(
  program: string,
  args: readonly string[],
  options: StartOptions,
): Promise<Child> {
  const far = spawner && (await spawner);
  if (far !== undefined) return far.start(program, args, options);
  const child = spawnHere(program, args, options);
  await begun(child);
  return child as unknown as Child;
}

export function spawnHere(
  program: string,
  args: readonly string[],
  { umask, stdio, ...options }: StartOptions,
): ChildProcess {
  const before = umask === undefined ? undefined : process.umask(umask);
  try {
    return spawn(program, args, { ...options, stdio: [...stdio] });
  } finally {
    if (before !== undefined) process.umask(before);
  }
}

/**
 * Resolves when the child runs, and rejects with the system's error if it could not be started. Call it right
 * after `spawn`, without an `await` between, or such an error ends this process. Use the child's streams only
 * afterwards, because a child that could not be started has none.
 */
export function begun(child: ChildProcess): Promise<void> {
  return new Promise((resolve, reject) => {
    // Keep this listener after the start: Node emits "error" again if a signal to the child cannot be sent.
    child.on("error", reject);
    child.once("spawn", resolve);
  });
}
