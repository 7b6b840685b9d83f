/** The table of `bench -- migrate`, and its ratios. */

import { formatDuration } from "../../node/cli/format.ts";
import { type Column, formatTable } from "../../node/cli/output.ts";
import { formatSize } from "../../node/system/sizes.ts";
import { median } from "../harness/figures/statistics.ts";
import { formatSettings, type Settings } from "./settings.ts";

export type Row = {
  way: string;
  totalMs: number;
  diskBytes: number;
  /**
   * How many bytes of the disks had to be sent: those that the other host lacked, and those that the guest wrote
   * again after they had been sent.
   */
  lackedBytes?: number;
  memoryBytes: number | undefined;
  pauseMs: number | undefined;
  /** The guest's work per second during the migration, as a fraction of its work before. */
  guestSpeed: number | undefined;
  cpuSeconds: number;
  /** Second counts: the time by this process's clock, and the CPU time of the whole machine. */
  clockMs?: number;
  machineSeconds?: number;
  /** The most memory that a data process of the two daemons has had since its start. */
  daemonBytes?: number;
  /** The CPU time of each host's busiest thread, in a daemon or in QEMU. */
  busiestSeconds?: ByHost;
  /** The same among the processes' main threads. */
  mainSeconds?: ByHost;
};

export type ByHost = { source: number; destination: number };

/** Returns one row for each way, with the median of each figure. */
export function mediansOf(rows: readonly Row[]): Row[] {
  return [...Map.groupBy(rows, ({ way }) => way).values()].map(medianOf);
}

function medianOf<T>(values: readonly T[]): T {
  const first = values[0]!;
  if (typeof first === "number") return median(values as readonly number[]) as T;
  if (typeof first !== "object") return first;
  const fields = Object.keys(first) as (keyof T)[];
  return Object.fromEntries(
    fields.map((field) => [field, medianOf(values.map((value) => value[field]))]),
  ) as T;
}

const NOTHING = "-";

/** Compares each of Sojourn's migrations with the same one of QEMU, from the same run. */
function ratios(rows: readonly Row[]): string[] {
  const hopOf = ({ way }: Row): string | undefined => way.split(", ").at(-1);
  const ours = rows.filter(({ way }) => way.startsWith("sojourn"));
  const peers = rows.filter(({ way }) => way.includes("over TLS"));
  return peers.flatMap((peer) =>
    ours
      .filter((row) => hopOf(row) === hopOf(peer))
      .map((row) => {
        const [time, cpu] = [row.totalMs / peer.totalMs, row.cpuSeconds / peer.cpuSeconds];
        return `${row.way} / ${peer.way}: time ${time.toFixed(2)}, CPU ${cpu.toFixed(2)}\n`;
      }),
  );
}

function gigabytesOf({ diskBytes, memoryBytes = 0 }: Row): number {
  return (diskBytes + memoryBytes) / 1e9;
}

function perGigabyte(row: Row, seconds: ByHost | undefined): string {
  if (seconds === undefined) return NOTHING;
  return [seconds.source, seconds.destination].map((each) => (each / gigabytesOf(row)).toFixed(2)).join(", ");
}

const COLUMNS: readonly Column<Row>[] = [
  { title: "WAY", cell: ({ way }) => way },
  { title: "TOTAL", align: "right", cell: ({ totalMs }) => formatDuration(totalMs) },
  { title: "DISK SENT", align: "right", cell: ({ diskBytes }) => formatSize(diskBytes) },
  {
    title: "OF WHAT IT LACKED",
    align: "right",
    cell: ({ diskBytes, lackedBytes }) =>
      lackedBytes === undefined ? NOTHING : `${(diskBytes / lackedBytes).toFixed(3)} x`,
  },
  {
    title: "MEMORY SENT",
    align: "right",
    cell: ({ memoryBytes }) => (memoryBytes === undefined ? NOTHING : formatSize(memoryBytes)),
  },
  {
    title: "PAUSE",
    align: "right",
    cell: ({ pauseMs }) => (pauseMs === undefined ? NOTHING : `${pauseMs.toFixed(0)} ms`),
  },
  {
    title: "GUEST'S SPEED",
    align: "right",
    cell: ({ guestSpeed }) => (guestSpeed === undefined ? NOTHING : `${(100 * guestSpeed).toFixed(0)} %`),
  },
  {
    title: "DATA PROCESS'S PEAK",
    align: "right",
    cell: ({ daemonBytes }) => (daemonBytes === undefined ? NOTHING : formatSize(daemonBytes)),
  },
  { title: "BUSIEST THREAD S/GB", align: "right", cell: (row) => perGigabyte(row, row.busiestSeconds) },
  { title: "MAIN THREAD S/GB", align: "right", cell: (row) => perGigabyte(row, row.mainSeconds) },
  {
    title: "CEILING",
    align: "right",
    cell: ({ busiestSeconds: busiest, ...row }) =>
      busiest === undefined
        ? NOTHING
        : `${((8 * gigabytesOf(row)) / Math.max(busiest.source, busiest.destination)).toFixed(1)} Gbit/s`,
  },
  {
    title: "CLOCK",
    align: "right",
    cell: ({ clockMs }) => (clockMs === undefined ? NOTHING : formatDuration(clockMs)),
  },
  {
    title: "MACHINE'S CPU S",
    align: "right",
    cell: ({ machineSeconds }) => machineSeconds?.toFixed(1) ?? NOTHING,
  },
  // Scripts read the CPU time from the end of a row, so these two columns stay last.
  { title: "CPU S", align: "right", cell: ({ cpuSeconds }) => cpuSeconds.toFixed(1) },
  {
    title: "CPU S/GB SENT",
    align: "right",
    cell: (row) => (row.cpuSeconds / gigabytesOf(row)).toFixed(1),
  },
];

export function report(rows: readonly Row[], settings: Settings, errors: readonly string[]): string {
  return [
    formatTable(COLUMNS, rows),
    ...ratios(rows),
    formatSettings(settings),
    "the threads that run the guest's code are not counted among the processors' seconds\n",
    "BUSIEST THREAD, MAIN THREAD: of the source, and of the destination\n",
    "CLOCK, MACHINE'S CPU S: second counts, from outside; they include preparing and ending, and all other work\n",
    "CEILING is calculated, not measured: the rate at which the busier of the two would fill a core\n",
    ...errors.map((error) => `${error}\n`),
  ].join("");
}
