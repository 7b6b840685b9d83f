/** Runs the commands of `bench -- backups`, and measures them. */

import { execFile } from "node:child_process";
import { writeFileSync } from "node:fs";
import { promisify } from "node:util";
import type { ClusterHost } from "../../harness/cluster.ts";
import { commandLine, environmentOf } from "../../harness/executable.ts";
import { peakBytesOf } from "../../labs/cluster/resources.ts";

/** `peakBytes`: the sum of the largest RSS of the command, and of each of the daemon's processes meanwhile. */
export type Cost = { seconds: number; peakBytes: number };

/** Written to `clear_refs`, this sets a process's largest RSS to its present one. */
const RESET_PEAK = "5";

/** Rejects unless the program exits with 0. */
export async function timed(
  [program = "", ...args]: readonly string[],
  env: Record<string, string> = {},
): Promise<{ seconds: number; stdout: string; stderr: string }> {
  const startMs = performance.now();
  const output = await promisify(execFile)(program, args, { env: { ...environmentOf("built"), ...env } });
  return { ...output, seconds: (performance.now() - startMs) / 1000 };
}

/** `aheadMs` sets the command's clock forward: a backup checks as much of its folder as is due since the last one. */
export async function sojourn<Result>(
  host: ClusterHost,
  args: readonly string[],
  aheadMs = 0,
): Promise<Cost & Result> {
  const preload = `
    import { readFileSync } from "node:fs";
    const { now } = Date;
    Date.now = () => now() + ${aheadMs};
    process.on("exit", () => console.error(readFileSync("/proc/self/status", "latin1")));`;
  const [node = "", ...words] = commandLine([...args, "--json", "--address", host.socketPath], {
    build: "built",
  });
  const pids = host.pids();
  for (const pid of pids) writeFileSync(`/proc/${pid}/clear_refs`, RESET_PEAK);
  const preloaded = `--import=data:text/javascript,${encodeURIComponent(preload)}`;
  const { seconds, stdout, stderr } = await timed([node, preloaded, ...words]);
  const ownBytes = 1024 * Number(/^VmHWM:\s+(\d+) kB$/m.exec(stderr)![1]);
  const peakBytes = pids.reduce((sum, pid) => sum + peakBytesOf(pid), ownBytes);
  return { ...(JSON.parse(stdout) as Result), seconds, peakBytes };
}

/** Removes files from the page cache, as a day would. */
export async function uncache(paths: readonly string[]): Promise<void> {
  await timed(["sync", ...paths]);
  for (const path of paths) await timed(["dd", `if=${path}`, "iflag=nocache", "count=0"]);
}
