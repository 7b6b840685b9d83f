/** Migrates the guest of busy-guest.S with QEMU alone, with `auto-converge` and XBZRLE, over a relay of limited speed. */

import { randomUUID } from "node:crypto";
import { DomainFolder } from "../../node/hypervisors/domain-folder.ts";
import { type LaunchMode, qemuArguments } from "../../node/hypervisors/qemu/command-line.ts";
import { NEW_CPU_MODEL, parseQemuConfig } from "../../node/hypervisors/qemu/config.ts";
import { launchQemu } from "../../node/hypervisors/qemu/qemu-process.ts";
import { QmpConnections } from "../../node/hypervisors/qmp/qmp-connections.ts";
import { freePorts } from "../harness/free-ports.ts";
import { LinkProxy } from "../harness/link-proxy.ts";
import { killQuietly } from "../harness/processes.ts";
import { pause } from "../harness/waiting.ts";
import { vbdArguments } from "../hosts/qemu/plain-guest.ts";
import { untilBooted, untilChecked } from "./busy-guest.ts";

/** `pauseMs` is absent if the guest has not arrived. `cpuShare`: the least of its CPU time that the guest was left. */
export type BusyResult = {
  pauseMs?: number;
  totalMs: number;
  bytes: number;
  cpuShare: number;
  note?: string;
};

export type QemuCell = {
  folder: string;
  executable: string;
  image: string;
  memoryBytes: number;
  linkBytesPerSecond: number;
  patienceMs: number;
  /** True if the kernel limits the link, so that no relay is needed. */
  isShaped?: boolean;
};

/** What Sojourn aims at once it slows a guest. */
const DOWNTIME_LIMIT_MS = 700;
const POLL_MS = 200;

export const QEMU_SETTINGS: string = `not encrypted, one connection, auto-converge, an XBZRLE cache for all memory, downtime limit ${DOWNTIME_LIMIT_MS} ms`;

/** `check` verifies the memory of the guest that has arrived. */
export async function migrateWithQemu(
  cell: QemuCell,
  check = (consolePath: string): Promise<void> => untilChecked(consolePath),
): Promise<BusyResult> {
  const qmp = new QmpConnections();
  const ends: (() => unknown)[] = [];
  const launch = async (mode: LaunchMode) => {
    const { executable, memoryBytes, image } = cell;
    const spec = { id: randomUUID(), name: "plain", memoryBytes, vbds: [], config: "" };
    const folder = new DomainFolder({ runDir: cell.folder, id: spec.id.slice(0, 8) });
    await folder.create(spec.id, { mode, spec });
    const settings = { cpuModel: NEW_CPU_MODEL, arguments: vbdArguments({ name: "root", path: image }, 0) };
    const host = {
      executable,
      acceleration: "tcg",
      kernelFolder: cell.folder,
      extraArguments: true,
    } as const;
    const args = qemuArguments(spec, parseQemuConfig(JSON.stringify(settings)), { folder, host, mode });
    const running = args.filter((argument) => argument !== "-S");
    const { pid, lease } = await launchQemu(folder, { executable, args: running, qmp, onExit: () => {} });
    ends.push(() => killQuietly(pid), lease.release);
    return { client: lease.client, folder };
  };
  try {
    const { client: source, folder } = await launch("boot");
    await untilBooted(folder.consoleLogPath);
    const { client: destination, folder: there } = await launch("incoming");
    const [targetPort = 0] = await freePorts(1);
    const link = new LinkProxy({ targetPort, bytesPerSecondMax: cell.linkBytesPerSecond });
    await link.start();
    ends.push(() => link.stop());
    const times: { stoppedAtMs?: number; resumedAtMs?: number } = {};
    source.onEvent(({ event, timestampMs }) => {
      if (event === "STOP") times.stoppedAtMs = timestampMs;
    });
    destination.onEvent(({ event, timestampMs }) => {
      if (event === "RESUME") times.resumedAtMs = timestampMs;
    });
    const capabilities = ["xbzrle", "auto-converge"].map((capability) => ({ capability, state: true }));
    for (const client of [source, destination])
      await client.execute("migrate-set-capabilities", { capabilities });
    await source.execute("migrate-set-parameters", {
      "max-bandwidth": Math.round(cell.linkBytesPerSecond),
      "downtime-limit": DOWNTIME_LIMIT_MS,
      "xbzrle-cache-size": 2 ** Math.ceil(Math.log2(cell.memoryBytes)),
    });
    await destination.execute("migrate-incoming", { uri: `tcp:127.0.0.1:${targetPort}` });
    const sinceMs = performance.now();
    await source.execute("migrate", { uri: `tcp:127.0.0.1:${cell.isShaped ? targetPort : link.port}` });
    let throttle = 0;
    while (times.resumedAtMs === undefined && performance.now() - sinceMs < cell.patienceMs) {
      await pause(POLL_MS);
      const info: Record<string, unknown> = await source.execute("query-migrate");
      throttle = Math.max(throttle, Number(info["cpu-throttle-percentage"] ?? 0));
    }
    const { stoppedAtMs = Number.NaN, resumedAtMs } = times;
    const figures = {
      totalMs: performance.now() - sinceMs,
      bytes: link.bytes().sent,
      cpuShare: 1 - throttle / 100,
    };
    if (resumedAtMs !== undefined) await check(there.consoleLogPath);
    return resumedAtMs === undefined
      ? { ...figures, note: "not there yet" }
      : { ...figures, pauseMs: resumedAtMs - stoppedAtMs };
  } finally {
    for (const end of ends) await end();
  }
}
