/**
 * The part of `npm run bench -- steady` about copies of a running guest: fio works for one interval, at whose beginning the
 * changes of the last one are copied, by a point or by QEMU's `blockdev-backup`. Each is compared with the same guest without.
 */

import { type Column, formatTable } from "../../node/cli/output.ts";
import type { QmpClient } from "../../node/hypervisors/qmp/qmp-client.ts";
import { vbdNode } from "../../node/hypervisors/qmp/vbd-nodes.ts";
import { FileBlockStore } from "../../storage/blocks/file-block-store.ts";
import type { ClusterHost } from "../harness/cluster.ts";
import { median } from "../harness/figures/statistics.ts";
import { pause, until } from "../harness/waiting.ts";
import type { FioFigures } from "../hosts/qemu/guest-fio.ts";

export const COPY_WAYS = {
  on: "sojourn, no points",
  points: "sojourn, a point",
  plain: "QEMU alone",
  backup: "QEMU, blockdev-backup",
} as const;
export type CopyWay = keyof typeof COPY_WAYS;

/** `copyMs`: how long the copy took. `ofNone`, `p99OfNone`: beside the same guest without a copy. */
export type CopySample = FioFigures & { way: CopyWay; copyMs?: number };
export type CopyRow = CopySample & { ofNone: number; p99OfNone: number };

/** Copies what has changed since the last call. Resolves when the copy is complete. */
export type Copier = () => Promise<void>;

const NONE = { on: "on", points: "on", plain: "plain", backup: "plain" } as const;
const COPY_MS_MAX = 600_000;

export function pointTaker(host: ClusterHost, { domain, to }: { domain: string; to: string }): Copier {
  return async () => {
    const askedMs = Date.now();
    // The last point is older than this, so the next one is due at once.
    await host.call("protect", { domain, host: to, everyMs: 10_000 });
    const whole = async (): Promise<true | undefined> => {
      await pause(200);
      const [copy] = await host.call("points", { domain });
      return Date.parse(copy?.point?.at ?? "") >= askedMs ? true : undefined;
    };
    await until("the point is whole", whole, { timeoutMs: COPY_MS_MAX });
    await host.call("unprotect", { domain });
  };
}

/** Makes a full backup of the guest's second vbd in this file. Returns what makes an incremental one. */
export async function backupMaker(
  qmp: QmpClient,
  { path, sizeBytes }: { path: string; sizeBytes: number },
): Promise<Copier> {
  const [node, name] = [vbdNode(1), "backup"];
  await FileBlockStore.create(path, { sizeBytes }).close();
  await qmp.execute("blockdev-add", { driver: "file", "node-name": name, filename: path });
  await qmp.execute("block-dirty-bitmap-add", { node, name });
  const backUp = async (how: { sync: "full" } | { sync: "incremental"; bitmap: string }): Promise<void> => {
    const ended = qmp.nextEvent("BLOCK_JOB_COMPLETED");
    await qmp.execute("blockdev-backup", { "job-id": name, device: node, target: name, ...how });
    const { data } = await ended;
    if (data?.error !== undefined) throw new Error(`blockdev-backup failed: ${data.error}`);
  };
  await backUp({ sync: "full" });
  return () => backUp({ sync: "incremental", bitmap: name });
}

/** `rounds`: each has one sample of every way. */
export function copyRows(rounds: readonly (readonly CopySample[])[]): CopyRow[] {
  return (Object.keys(COPY_WAYS) as CopyWay[]).map((way) => {
    const pairs = rounds.map((round) =>
      [way, NONE[way]].map((one) => round.find((sample) => sample.way === one)!),
    );
    const of = (figure: (own: CopySample, none: CopySample) => number): number =>
      median(pairs.map(([own, none]) => figure(own!, none!)));
    return {
      way,
      iops: of(({ iops }) => iops),
      bytesPerSecond: of(({ bytesPerSecond }) => bytesPerSecond),
      p50Us: of(({ p50Us }) => p50Us),
      p99Us: of(({ p99Us }) => p99Us),
      ...(way !== NONE[way] && { copyMs: of(({ copyMs = 0 }) => copyMs) }),
      ofNone: of((own, none) => own.iops / none.iops),
      p99OfNone: of((own, none) => own.p99Us / none.p99Us),
    };
  });
}

const COLUMNS: readonly Column<CopyRow>[] = [
  { title: "WAY", cell: ({ way }) => COPY_WAYS[way] },
  { title: "IOPS", align: "right", cell: ({ iops }) => iops.toFixed(0) },
  { title: "OF NONE", align: "right", cell: ({ ofNone }) => ofNone.toFixed(3) },
  { title: "P50 US", align: "right", cell: ({ p50Us }) => p50Us.toFixed(0) },
  { title: "P99 US", align: "right", cell: ({ p99Us }) => p99Us.toFixed(0) },
  { title: "OF NONE", align: "right", cell: ({ p99OfNone }) => p99OfNone.toFixed(2) },
  {
    title: "COPY S",
    align: "right",
    cell: ({ copyMs }) => (copyMs === undefined ? "" : (copyMs / 1000).toFixed(1)),
  },
];

export function formatCopies(rows: readonly CopyRow[], everyMs: number): string {
  return `${formatTable(COLUMNS, rows)}one replica in ${everyMs / 1000} s; a point goes to a daemon on this machine, a backup to a local file\n`;
}
