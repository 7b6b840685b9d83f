/** Tests that `plan` asks QEMU about the memory of a guest that has never moved. */

import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { type BusyWork, busyImage, untilBooted } from "../../testnet/bench/busy-guest.ts";
import { Cluster } from "../../testnet/harness/cluster.ts";
import { QEMU_EXECUTABLE } from "../node/hypervisors/qemu/sector-guest.ts";
import { CAN_RUN_QEMU } from "./sector-stage.ts";

const MIB = 2 ** 20;

describe.skipIf(!CAN_RUN_QEMU)("the plan for a QEMU guest over a link of 4 MiB/s", () => {
  let cluster: Cluster;

  beforeAll(async () => {
    const config = {
      qemu: { executable: QEMU_EXECUTABLE, acceleration: "tcg" },
      migration: { bandwidthMaxBytesPerSecond: 4 * MIB },
    };
    cluster = await Cluster.start({ names: ["alpha", "beta"], config });
  });
  afterAll(() => cluster?.stop());

  async function planOf(name: string, memoryBytes: number, work: BusyWork) {
    const alpha = cluster.host("alpha");
    const { image } = await busyImage(cluster.folder, work);
    const vbds = [{ name: "root", image }];
    const { domain } = await alpha.call("create", {
      name,
      hypervisor: "qemu",
      memoryBytes,
      vbds,
      config: "{}",
    });
    await untilBooted(join(alpha.runDir, domain, "console.log"));
    const [row] = await alpha.call("plan", { domain, measure: true });
    await alpha.call("destroy", { domain });
    expect(row!.forecast!.restsOn[1]).toContain("that QEMU watched");
    return row!;
  }

  test("counts only the used memory of a large, idle guest, and does not call it busy", async () => {
    const row = await planOf("idle", 1024 * MIB, { hotBytes: 4096, bytesPerSecond: 0, changes: "8 bytes" });
    expect(row.memoryBytes).toBeLessThan(256 * MIB);
    expect(row.forecast).not.toHaveProperty("busy");
  });

  test("knows a busy guest before its first migration", async () => {
    const work = { hotBytes: 96 * MIB, bytesPerSecond: 400 * MIB, changes: "8 bytes" } as const;
    const row = await planOf("busy", 256 * MIB, work);
    expect(row.memoryBytes).toBeGreaterThan(work.hotBytes);
    expect(row.forecast).toHaveProperty("busy");
  });
});
