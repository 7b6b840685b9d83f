/** Tests with a whole daemon that settings and hooks which people typed wrongly are reported, and stop no start. */

import { mkdir, mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { expect, onTestFinished, test } from "vitest";
import { runSojourn, spawnSojourn } from "./run-sojourn.ts";

const CONFIG = `{
  "name": "alpha ",
  "control": { "listen": "127.0.0.1:0" },
  "data": { "listen": "127.0.0.1:0" },
  "http": { "listen": "none" },
  "migration": { "bandwidthMaxBytesPerSecond": 50 }
}`;

test("a daemon starts with a doubtful setting and a misnamed hook, and its log, status and doctor name both", async () => {
  const dataDir = await mkdtemp(join(tmpdir(), "sj-doubt-"));
  onTestFinished(() => rm(dataDir, { recursive: true, force: true }));
  await writeFile(join(dataDir, "config.json"), CONFIG, { mode: 0o600 });
  await mkdir(join(dataDir, "hooks"));
  await writeFile(join(dataDir, "hooks", "premigrate"), "#!/bin/sh\nexit 1\n", { mode: 0o755 });
  const daemon = spawnSojourn(["up", "--data-dir", dataDir]);
  const closed = new Promise((resolve) => daemon.once("close", resolve));
  onTestFinished(async () => {
    daemon.kill();
    await closed;
  });
  const log: string[] = [];
  for await (const line of createInterface({ input: daemon.stderr })) {
    log.push(line);
    if (line.includes("daemon is up")) break;
  }
  daemon.stderr.resume();
  expect(log.filter((line) => line.includes("a setting is probably a mistake"))).toHaveLength(1);

  const socketPath = join(dataDir, "api.sock");
  const [setting, hook] = [
    "bandwidthMaxBytesPerSecond has no unit",
    "premigrate does not have the name of a hook",
  ];
  const { code, stdout } = await runSojourn(["status"], { socketPath });
  expect({ code, stdout }).toEqual({
    code: 1,
    stdout: expect.stringContaining(`On alpha migration.${setting}`),
  });
  expect(stdout).toContain(hook);
  const doctor = await runSojourn(["doctor"], { socketPath });
  expect(doctor.stdout).toMatch(new RegExp(`limited +configuration .*${setting}`));
  expect(doctor.stdout).toMatch(new RegExp(`limited +hooks .*${hook}`));
});
