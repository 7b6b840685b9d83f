import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { copyFileSync, mkdtempSync, rmSync } from "node:fs";
import { getPriority, tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, it } from "vitest";
import { preferThreadsOf } from "../../../../node/hypervisors/xen/back-end-threads.ts";

let folder: string;
let processes: ChildProcess[];

beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-threads-"));
  processes = [];
});
afterEach(() => {
  for (const process of processes) process.kill();
  rmSync(folder, { recursive: true });
});

/** Starts a process that the kernel lists under this name, like a thread of Xen's disk driver (blkback). */
async function called(name: string): Promise<number> {
  copyFileSync("/bin/sleep", join(folder, name));
  const process = spawn(join(folder, name), ["60"], { stdio: "ignore" });
  processes.push(process);
  await once(process, "spawn");
  return process.pid!;
}

it.skipIf(process.getuid?.() !== 0)(
  "the disk threads of Sojourn's domains get a higher priority, and no others do",
  async () => {
    const [xvda, second, other, similar] = [
      await called("1000007.xvda-0"),
      await called("1000008.hdc-3"),
      await called("1000009.xvda-0"),
      await called("21000007.xvda"),
    ];
    preferThreadsOf([1_000_007, 1_000_008]);
    expect([xvda, second, other, similar].map((pid) => getPriority(pid))).toEqual([
      ...[-5, -5],
      // These run as this process does.
      ...[getPriority(), getPriority()],
    ]);
  },
);
