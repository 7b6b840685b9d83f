/** Runs the executable as a user does, in a child process. Returns its output and its exit code. */

import { type ChildProcessByStdio, spawn } from "node:child_process";
import { once } from "node:events";
import type { Readable } from "node:stream";
import { text } from "node:stream/consumers";
import { environmentOf, executableOf } from "../../../testnet/harness/executable.ts";

export type Outcome = { code: number | null; stdout: string; stderr: string };

export const EXECUTABLE = executableOf("sources");

export type RunOptions = { socketPath?: string; env?: Record<string, string>; cwd?: string };

export function spawnSojourn(
  args: readonly string[],
  { socketPath, env = {}, cwd }: RunOptions = {},
): ChildProcessByStdio<null, Readable, Readable> {
  return spawn(process.execPath, [EXECUTABLE, ...args], {
    stdio: ["ignore", "pipe", "pipe"],
    env: {
      ...environmentOf(),
      ...(socketPath === undefined ? {} : { SOJOURN_ADDR: socketPath }),
      ...env,
    },
    ...(cwd === undefined ? {} : { cwd }),
  });
}

export async function runSojourn(args: readonly string[], options: RunOptions = {}): Promise<Outcome> {
  const child = spawnSojourn(args, options);
  const [stdout, stderr, [code]] = await Promise.all([
    text(child.stdout),
    text(child.stderr),
    once(child, "close") as Promise<[number | null]>,
  ]);
  return { code, stdout, stderr };
}
