/** Tests that a network does not take the name of a host's own bridge while that bridge is restarted. */

import { execFile } from "node:child_process";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { expect, onTestFinished, test } from "vitest";
import { mayNamespaces } from "../../../privileges.ts";

test.skipIf(!mayNamespaces())("a host's own bridge that is missing is replaced only when asked", async () => {
  const folder = await mkdtemp(join(tmpdir(), "own-bridge-"));
  onTestFinished(() => rm(folder, { recursive: true, force: true }));
  const within = ["--net", "--mount", "sh", "-c", 'mount -t sysfs sysfs /sys && exec "$@"', "sh"];
  const program = [process.execPath, join(import.meta.dirname, "own-bridge-process.ts"), folder];
  const { stdout } = await promisify(execFile)("unshare", [...within, ...program]);
  const lines = stdout.trim().split("\n");
  expect(lines.map((line) => JSON.parse(line))).toEqual([
    { reason: "it has a bridge br0 of its own", alias: "" },
    { reason: "its own bridge br0 is missing" },
    { reason: "its own bridge br0 is missing" },
    { alias: expect.stringContaining("sojourn network") },
  ]);
});
