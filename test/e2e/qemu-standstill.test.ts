/** Tests for how long a QEMU guest is stopped when its migration has trouble. */

import { chmod, mkdir, readFile, rm, writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { describe, expect, test } from "vitest";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { FaultLog } from "../../testnet/labs/faults/stage.ts";
import { CAN_RUN_QEMU, SectorStage } from "./sector-stage.ts";

/** An event of QEMU: the guest was stopped or resumed. The time comes from QEMU's clock. */
type Turn = { event: "STOP" | "RESUME"; atMs: number };

const FREEZE_TIMEOUT_MS = 2_000;

describe.skipIf(!CAN_RUN_QEMU)("when the migration of a QEMU guest has trouble", () => {
  const stage = SectorStage.use({ migration: { freezeTimeoutMs: FREEZE_TIMEOUT_MS } }, { isBusy: true });

  async function turns(host: ClusterHost): Promise<Turn[]> {
    const lines = (await readFile(host.logPath, "utf8")).split("\n");
    return lines.flatMap((line) => {
      if (!line.includes(stage.id) || !/"event":"(?:STOP|RESUME)"/.test(line)) return [];
      return [JSON.parse(line) as Turn];
    });
  }

  /**
   * Returns the longest time in milliseconds for which the guest was stopped. If it is still stopped, that time
   * counts, too.
   */
  async function stoodStillMs(host: ClusterHost): Promise<number> {
    let longest = 0;
    let stoppedAtMs: number | undefined;
    for (const { event, atMs } of [...(await turns(host)), { event: "RESUME", atMs: Date.now() }]) {
      if (event === "STOP") stoppedAtMs ??= atMs;
      else if (stoppedAtMs !== undefined) {
        longest = Math.max(longest, atMs - stoppedAtMs);
        stoppedAtMs = undefined;
      }
    }
    return longest;
  }

  test("a QEMU guest keeps running while the hook pre-freeze runs, however long that takes", async () => {
    const { alpha, beta, name } = stage;
    const hook = join(alpha.dataDir, "hooks", "pre-freeze");
    const told = join(stage.folder, "told");
    await mkdir(dirname(hook), { recursive: true });
    await writeFile(hook, `#!/bin/sh\nsleep ${(1.5 * FREEZE_TIMEOUT_MS) / 1000}; echo told >> ${told}\n`);
    await chmod(hook, 0o755);
    try {
      await alpha.call("migrate", { domain: name, to: "beta" });
      expect(await readFile(told, "utf8")).toBe("told\n");
      await stage.works(beta);
    } finally {
      await rm(hook);
    }
  });

  test("if the link is too slow for the guest's memory, the guest runs on at the source, and the error says so", async () => {
    const { alpha, name } = stage;
    const options = { bandwidthMaxBytesPerSecond: 20_000, ifBusy: ["stay" as const] };
    await expect(alpha.call("migrate", { domain: name, to: "beta", options })).rejects.toMatchObject({
      code: "MIGRATION_FAILED",
      message: expect.stringContaining("the link is too slow for what it writes"),
    });
    expect(await stoodStillMs(alpha)).toBeLessThan(2 * FREEZE_TIMEOUT_MS);
    await stage.works(alpha);
  });

  test("if the destination hangs and the migration is cancelled, the guest continues at once", async () => {
    const { alpha, beta, name } = stage;
    const faults = new FaultLog(beta);
    const point = "destination-before-prepared-persist";
    await beta.call("arm-fault", { point, action: "stall:5000" });
    const asked = alpha.call("migrate", { domain: name, to: "beta" }).catch((error) => error);
    await faults.fired(point);
    const pids = beta.pids();
    for (const pid of pids) process.kill(pid, "SIGSTOP");
    try {
      const cancelledAtMs = Date.now();
      await alpha.call("cancel", { domain: name });
      expect(await asked).toMatchObject({ code: "MIGRATION_CANCELLED" });
      const resumed = await until("it runs on", async () => {
        const last = (await turns(alpha)).at(-1);
        return last?.event === "RESUME" && last.atMs >= cancelledAtMs ? last : undefined;
      });
      // On an idle machine, the guest is resumed within a few milliseconds. A busy machine may take longer.
      expect(resumed.atMs - cancelledAtMs).toBeLessThan(FREEZE_TIMEOUT_MS / 2);
      await stage.works(alpha);
    } finally {
      for (const pid of pids) process.kill(pid, "SIGCONT");
    }
  });
});
