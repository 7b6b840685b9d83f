/**
 * `npm run bench -- steady`: runs fio in a Linux, on QEMU alone and under Sojourn's daemons: with QEMU's dirty bitmaps,
 * without them, and during a migration. The ways take turns in every round, so that a machine that becomes slower
 * affects all of them. A ratio compares two ways of one round, and the result is the median. Measurements that other
 * work disturbed are left out if there are others.
 *
 * These ratios vary by more than the small cost of tracking. So the first three ways have a second measurement, in
 * which fio never stops and the turns are short. `steady-points.ts` has the last part: the guest while it is copied.
 */

import { Command } from "commander";
import { duration, integer, size } from "../../node/cli/arguments.ts";
import { type Column, formatTable } from "../../node/cli/output.ts";
import { type Interval, median, medianInterval } from "../harness/figures/statistics.ts";
import { StatusLine } from "../harness/status-line.ts";
import { withFio } from "../hosts/qemu/guest-fio.ts";
import { guestParts, startQemuCluster } from "../hosts/qemu/qemu-cluster.ts";
import { type Figures, SteadyGuests, type Turn, type Way } from "./steady-guests.ts";
import {
  COPY_WAYS,
  type CopyRow,
  type CopySample,
  type CopyWay,
  copyRows,
  formatCopies,
} from "./steady-points.ts";

type Options = {
  turns: number;
  rounds: number;
  seconds: number;
  size: number;
  depth: number;
  every: number;
  pointRounds: number;
  onlyPoints?: boolean;
  json?: boolean;
};

type Sample = Figures & { way: Way; round: number };

/**
 * How fast one way is compared with another, over many rounds of turns. With 95 % certainty the true median lies
 * between `low` and `high`.
 */
type TurnRatio = Interval & { median: number };

/**
 * How fast one way is compared with another in the same round. `rounds` is the number of rounds that were counted.
 */
type Ratio = { median: number; min: number; max: number; rounds: number };

type Row = Figures & { way: Way; iopsMin: number; iopsMax: number; ofPlain: Ratio };

const WAYS: Record<Way, string> = {
  plain: "QEMU alone",
  on: "sojourn, tracking on",
  off: "sojourn, tracking off",
  window: "sojourn, in a window",
};
const ORDER = Object.keys(WAYS) as Way[];
/**
 * If the rest of the machine, including the kernel's threads, uses more processors than this during a measurement,
 * the measurement counts as disturbed.
 */
const OTHERS_CORES_MAX = 0.15;

export async function runSteady(argv: readonly string[]): Promise<boolean> {
  const options = parse(argv);
  const status = new StatusLine(process.stderr);
  const say = (what: string): void => status.update(what);
  const { packages, image } = await guestParts(say);
  say("adding fio to the guest's initramfs");
  const deps = { packages, image: await withFio(image) };
  const cluster = await startQemuCluster(["A", "B"], deps, { acceleration: "tcg", extraArguments: true });
  const guests = new SteadyGuests({ cluster, executable: packages.executable, options });
  try {
    await guests.boot(say);
    if (options.onlyPoints) {
      const copies = await measureCopies(guests, { options, say });
      status.end();
      const result = { options, qemuVersion: packages.version, copies };
      process.stdout.write(
        options.json ? `${JSON.stringify(result)}\n` : formatCopies(copies, options.every),
      );
      return true;
    }
    const samples = await measure(guests, { rounds: options.rounds, say });
    const turns = await guests.turns(options.turns, say);
    const copies = await measureCopies(guests, { options, say });
    status.end();
    const rows = ORDER.map((way) => rowOf(way, samples));
    const inTurns = {
      ofPlain: turnRatio("on", "plain", turns),
      trackingOnOverOff: turnRatio("on", "off", turns),
    };
    const result = { options, qemuVersion: packages.version, rows, inTurns, samples, turns, copies };
    const text = `${report(rows, { inTurns, options })}\n${formatCopies(copies, options.every)}`;
    process.stdout.write(options.json ? `${JSON.stringify(result)}\n` : text);
    return true;
  } finally {
    status.end();
    await guests.end();
    await cluster.stop();
  }
}

async function measure(
  guests: SteadyGuests,
  { rounds, say }: { rounds: number; say: (what: string) => void },
): Promise<Sample[]> {
  const samples: Sample[] = [];
  for (let round = 1; round <= rounds; round++) {
    for (const way of round % 2 === 1 ? ORDER : ORDER.toReversed()) {
      say(`round ${round} of ${rounds}: ${WAYS[way]}`);
      samples.push({ way, round, ...(await guests.measure(way)) });
    }
  }
  return samples;
}

async function measureCopies(
  guests: SteadyGuests,
  { options, say }: { options: Options; say: (what: string) => void },
): Promise<CopyRow[]> {
  say("the first copies of both guests");
  const copiers = await guests.copiers();
  const rounds: CopySample[][] = [];
  for (let round = 1; round <= options.pointRounds; round++) {
    const samples: CopySample[] = [];
    // Each copy follows an interval without one, whose writes it has to carry.
    for (const way of Object.keys(COPY_WAYS) as CopyWay[]) {
      say(`copies, round ${round} of ${options.pointRounds}: ${COPY_WAYS[way]}`);
      const copy = way === "points" || way === "backup" ? copiers[way] : undefined;
      samples.push(await guests.interval(way, { everyMs: options.every, copy }));
    }
    rounds.push(samples);
  }
  return copyRows(rounds);
}

function rowOf(way: Way, samples: readonly Sample[]): Row {
  const own = quietOf(samples.filter((sample) => sample.way === way));
  const medianOf = (figure: keyof Figures): number => median(own.map((sample) => sample[figure]));
  const iops = own.map((sample) => sample.iops);
  return {
    way,
    iops: median(iops),
    iopsMin: Math.min(...iops),
    iopsMax: Math.max(...iops),
    bytesPerSecond: medianOf("bytesPerSecond"),
    p50Us: medianOf("p50Us"),
    p99Us: medianOf("p99Us"),
    cpuSeconds: medianOf("cpuSeconds"),
    othersCores: medianOf("othersCores"),
    ofPlain: ratioOf(way, "plain", samples),
  };
}

function ratioOf(way: Way, beside: Way, samples: readonly Sample[]): Ratio {
  const pairs = samples
    .filter((sample) => sample.way === way)
    .map((one) => {
      const other = samples.find((sample) => sample.way === beside && sample.round === one.round)!;
      return { ratio: one.iops / other.iops, othersCores: Math.max(one.othersCores, other.othersCores) };
    });
  const ratios = quietOf(pairs).map(({ ratio }) => ratio);
  return {
    median: median(ratios),
    min: Math.min(...ratios),
    max: Math.max(...ratios),
    rounds: ratios.length,
  };
}

function turnRatio(way: Turn, beside: Turn, rounds: readonly Record<Turn, number>[]): TurnRatio {
  const ratios = rounds.map((round) => round[way] / round[beside]);
  return { median: median(ratios), ...medianInterval(ratios) };
}

/** Returns the measurements that no other work has disturbed; all measurements if every one was disturbed. */
function quietOf<T extends { othersCores: number }>(all: readonly T[]): readonly T[] {
  const quiet = all.filter(({ othersCores }) => othersCores <= OTHERS_CORES_MAX);
  return quiet.length > 0 ? quiet : all;
}

const COLUMNS: readonly Column<Row>[] = [
  { title: "WAY", cell: ({ way }) => WAYS[way] },
  { title: "IOPS", align: "right", cell: ({ iops }) => iops.toFixed(0) },
  {
    title: "MIN-MAX",
    align: "right",
    cell: ({ iopsMin, iopsMax }) => `${iopsMin.toFixed(0)}-${iopsMax.toFixed(0)}`,
  },
  { title: "MB/S", align: "right", cell: ({ bytesPerSecond }) => (bytesPerSecond / 1e6).toFixed(1) },
  { title: "P50 US", align: "right", cell: ({ p50Us }) => p50Us.toFixed(0) },
  { title: "P99 US", align: "right", cell: ({ p99Us }) => p99Us.toFixed(0) },
  { title: "CPU S", align: "right", cell: ({ cpuSeconds }) => cpuSeconds.toFixed(1) },
  { title: "OTHERS' CPUS", align: "right", cell: ({ othersCores }) => othersCores.toFixed(2) },
  { title: "OF QEMU ALONE", align: "right", cell: ({ ofPlain }) => ofPlain.median.toFixed(3) },
  { title: "MIN-MAX", align: "right", cell: ({ ofPlain }) => spread(ofPlain) },
  { title: "ROUNDS", align: "right", cell: ({ ofPlain }) => String(ofPlain.rounds) },
];

function report(
  rows: readonly Row[],
  { inTurns, options }: { inTurns: Record<"ofPlain" | "trackingOnOverOff", TurnRatio>; options: Options },
): string {
  const ratio = ({ median, low, high }: TurnRatio): string =>
    `${median.toFixed(3)} (95 %: ${low.toFixed(3)}-${high.toFixed(3)})`;
  return [
    `in turns of half a second, ${options.turns} rounds:\n`,
    `  sojourn, tracking on / QEMU alone  ${ratio(inTurns.ofPlain)}\n`,
    `  tracking on / off                  ${ratio(inTurns.trackingOnOverOff)}\n\n`,
    formatTable(COLUMNS, rows),
    `4 KiB at random, reads and writes, ${options.depth} at once, past the guest's page cache; `,
    `${options.rounds} rounds of ${options.seconds} s; ratios are of single rounds, `,
    `of those beside which others had no more than ${OTHERS_CORES_MAX} of a processor where there are any\n`,
  ].join("");
}

function spread({ min, max }: Ratio): string {
  return `${min.toFixed(3)}-${max.toFixed(3)}`;
}

function parse(argv: readonly string[]): Options {
  return new Command("steady")
    .description(
      "fio in a guest: QEMU alone, managed with and without tracking, in a migration's window, with points",
    )
    .option("--turns <n>", "rounds in which the guests take turns", integer({ min: 1, max: 45 }), 40)
    .option("--rounds <n>", "of every way; medians count", integer({ min: 1, max: 100 }), 5)
    .option("--seconds <n>", "of each measurement", integer({ min: 1, max: 120 }), 10)
    .option("--size <size>", "of the disk that fio works on", size, 256 << 20)
    .option("--depth <n>", "requests at once", integer({ min: 1, max: 256 }), 8)
    .option("--every <duration>", "between two points, and between two backups", duration, 60_000)
    .option("--point-rounds <n>", "of the ways with and without these", integer({ min: 1, max: 100 }), 1)
    .option("--only-points", "leave the other ways out")
    .option("--json", "one JSON object")
    .parse(argv, { from: "user" })
    .opts<Options>();
}
