/**
 * Tests limits for processes, which need version 2 of cgroups. Many machines still use version 1 for most limits, but
 * offer the limit for huge pages in version 2. So the tests use that one.
 */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { readdirSync, readFileSync, rmdirSync } from "node:fs";
import { join } from "node:path";
import { expect, test } from "vitest";
import { limitProcess, offersLimits } from "../../../node/hypervisors/cgroup.ts";

const LIMITS = { "hugetlb.2MB.max": "2097152" };
const canLimit = process.geteuid?.() === 0 && offersLimits(Object.keys(LIMITS));

test.skipIf(!canLimit)(
  "a process gets limits in its own cgroup, which is removed after the process has ended",
  async () => {
    const first = spawn("sleep", ["60"]);
    await limitProcess(first.pid!, { name: "test", limits: LIMITS });
    const group = readFileSync(`/proc/${first.pid}/cgroup`, "utf8").match(/^0::(.*)$/m)?.[1];
    expect(group).toBe(`/sojourn/test.${first.pid}`);
    const mount = readFileSync("/proc/self/mountinfo", "utf8").match(/^(?:\S+ ){4}(\S+) .* - cgroup2 /m)![1]!;
    expect(readFileSync(join(mount, group!, "hugetlb.2MB.max"), "utf8").trim()).toBe("2097152");
    first.kill();
    await once(first, "exit");
    const second = spawn("sleep", ["60"]);
    await limitProcess(second.pid!, { name: "test", limits: LIMITS });
    const groups = readdirSync(join(mount, "sojourn")).filter((name) => name.startsWith("test."));
    expect(groups).toEqual([`test.${second.pid}`]);
    second.kill();
    await once(second, "exit");
    rmdirSync(join(mount, "sojourn", groups[0]!));
  },
);

test("limits that the host does not support are refused, and the process stays in its cgroup", async () => {
  const limits = { "no-such-controller.max": "1" };
  expect(offersLimits(Object.keys(limits))).toBe(false);
  const before = readFileSync("/proc/self/cgroup", "utf8");
  await expect(limitProcess(process.pid, { name: "test", limits })).rejects.toThrow();
  expect(readFileSync("/proc/self/cgroup", "utf8")).toBe(before);
});
