/**
 * `npm run testnet -- downtime`: measures how much the disk adds to a domain's downtime. The same guest with the same memory
 * migrates without disk I/O, and with small and large disks that have few and many dirty blocks when the guest is
 * frozen. While the guest is frozen, only the bitmap of the missing blocks should be sent, so the downtime should be
 * the same in all cases.
 *
 * There are two results: how much longer the downtime is with a large disk than with a small one that has as many
 * dirty blocks, and how much longer it is with many dirty blocks than with few on the same disk. The cases take
 * turns, and each migration is compared with the ones just before and after it, because other work on the machine
 * changes downtimes by more than these results.
 *
 * The guest always writes at the same rate, because its I/O also dirties memory pages. To have few dirty blocks, it
 * overwrites one MiB again and again; to have many, it overwrites everything that it has filled.
 */

import { Command } from "commander";
import { integer, size } from "../../node/cli/arguments.ts";
import { formatDuration } from "../../node/cli/format.ts";
import { type Column, formatTable } from "../../node/cli/output.ts";
import type { HopReport } from "../../node/contract/api.ts";
import { formatSize } from "../../node/system/sizes.ts";
import { messageOf } from "../../protocol/errors.ts";
import { Cluster, type ClusterHost } from "../harness/cluster.ts";
import { type Interval, median, medianInterval } from "../harness/figures/statistics.ts";
import { guestFigures, guestIsFilled } from "../harness/guest.ts";
import { StatusLine } from "../harness/status-line.ts";

type DowntimeOptions = {
  runs: number;
  small: number;
  large: number;
  fill: number;
  memory: number;
  seed: number;
  tolerance: number;
  json?: boolean;
};

/**
 * One case of the measurement. `writtenBytes` is how much of the disk the guest fills and then overwrites. These
 * blocks are spread over the whole disk.
 */
type Case = { name: string; diskSizeBytes: number; dirty: "none" | "few" | "many"; writtenBytes: number };

type CaseResult = {
  name: string;
  diskSizeBytes: number;
  dirty: Case["dirty"];
  migrations: number;
  /** The number of dirty blocks when the guest was frozen, as the median of all runs. */
  dirtyBlocksAtFreeze: number;
  downtimeMs: number;
  downtimeMsMin: number;
  downtimeMsMax: number;
  memoryBytesSent: number;
};

/**
 * How much longer the downtime of one case is than that of another. `ms` is the median; with 95 % certainty the true
 * one lies in `interval`.
 */
type Growth = { by: string; ms: number; interval: Interval; ok: boolean };

/** How many writes of 64 KiB the guest makes in a second. */
const OPS_PER_SECOND = 800;
const FEW_BYTES = 1 << 20;
/**
 * How many requests the guest has in flight. Each uses 64 KiB of its memory, so with two of them, almost no memory
 * pages become dirty.
 */
const DEPTH = 2;
/**
 * How many memory pages the guest changes per second. There are few, so that the time to send the last pages does not
 * hide what the disk adds.
 */
const MEMORY_PAGES_PER_SECOND = 100;
/** Size of the disk in the case without a disk. A domain needs one, but this guest never writes to it. */
const NO_DISK_BYTES = 1 << 20;

async function main(): Promise<boolean> {
  const options = parseOptions(process.argv.slice(2));
  const isSilent = options.json === true && !process.stderr.isTTY;
  const status = new StatusLine(isSilent ? { write: () => true } : process.stderr);
  status.update("starting 2 daemons");
  const cluster = await Cluster.start({ names: ["A", "B"] });
  try {
    const benches = casesOf(options).map((one) => new Bench(cluster, one, { options, status }));
    for (const bench of benches) await bench.create();
    // Alternate the cases: if the machine becomes slower, that affects all of them.
    for (let run = 1; run <= options.runs; run++) {
      for (const bench of benches) await bench.run(run);
    }
    status.end();
    const results = benches.map(summarise);
    const growth = growthOf(benches, options);
    const isOk = growth.every(({ ok }) => ok);
    if (options.json) process.stdout.write(`${JSON.stringify({ results, growth, ok: isOk })}\n`);
    else process.stdout.write(`${formatTable(COLUMNS, results)}\n${verdict(growth, options)}\n`);
    return isOk;
  } finally {
    status.end();
    await cluster.stop();
  }
}

function parseOptions(argv: readonly string[]): DowntimeOptions {
  return new Command("downtime")
    .description("what the disk adds to a VM's downtime, by its size and by its dirty blocks")
    .option(
      "--runs <n>",
      "times there and back per case; the medians count",
      integer({ min: 1, max: 1000 }),
      8,
    )
    .option("--small <size>", "size of the small sparse disk", size, 2 ** 30)
    .option("--large <size>", "size of the large sparse disk", size, 64 * 2 ** 30)
    .option(
      "--fill <size>",
      "how much of either is overwritten where many blocks shall be dirty",
      size,
      64 * 2 ** 20,
    )
    .option("--memory <size>", "of the guest", size, 64 * 2 ** 20)
    .option("--seed <n>", "of the guest's choices", integer({ min: 1, max: 2 ** 31 }), 1)
    .option(
      "--tolerance <ms>",
      "how much the medians may grow with size or with dirty blocks",
      integer({ min: 0 }),
      10,
    )
    .option("--json", "print JSON")
    .parse([...argv], { from: "user" })
    .opts<DowntimeOptions>();
}

function casesOf({ small, large, fill }: DowntimeOptions): Case[] {
  const disks = [small, large].flatMap((diskSizeBytes): Case[] => [
    { name: formatSize(diskSizeBytes), diskSizeBytes, dirty: "few", writtenBytes: FEW_BYTES },
    { name: formatSize(diskSizeBytes), diskSizeBytes, dirty: "many", writtenBytes: fill },
  ]);
  return [{ name: "memory alone", diskSizeBytes: NO_DISK_BYTES, dirty: "none", writtenBytes: 0 }, ...disks];
}

type Surroundings = { options: DowntimeOptions; status: StatusLine };

/**
 * Measures one case. The domain of the case runs only during its own measurements, so that domains do not disturb
 * each other.
 */
class Bench {
  readonly of: Case;
  readonly reports: HopReport[] = [];
  readonly #hosts: readonly [ClusterHost, ClusterHost];
  readonly #domain: string;
  readonly #options: DowntimeOptions;
  readonly #status: StatusLine;

  constructor(cluster: Cluster, of: Case, { options, status }: Surroundings) {
    this.of = of;
    this.#hosts = [cluster.hosts[0]!, cluster.hosts[1]!];
    this.#domain = `disk-${of.diskSizeBytes}-${of.dirty}`;
    this.#options = options;
    this.#status = status;
  }

  get #title(): string {
    return this.of.dirty === "none" ? this.of.name : `${this.of.name}, ${this.of.dirty} dirty blocks`;
  }

  /**
   * Creates the domain and lets it migrate once. This first migration is not measured. The later ones are, because
   * they return to a host that has a copy already.
   */
  async create(): Promise<void> {
    const { dirty, diskSizeBytes, writtenBytes } = this.of;
    const { memory, seed } = this.#options;
    this.#status.update(`${this.#title}: first visit`);
    await this.#hosts[0].call("create", {
      name: this.#domain,
      hypervisor: "wasm",
      memoryBytes: memory,
      vbds: [{ name: "root", sizeBytes: diskSizeBytes }],
      config: JSON.stringify({
        workload: "diabolical",
        seed,
        opsPerSecond: dirty === "none" ? 0 : OPS_PER_SECOND,
        depth: DEPTH,
        memoryPagesPerSecond: MEMORY_PAGES_PER_SECOND,
        fillBytes: writtenBytes,
        workingSetBytes: writtenBytes,
      }),
    });
    await this.#thereAndBack();
  }

  /** Boots the domain again, and measures a migration to the other host and one back. */
  async run(run: number): Promise<void> {
    this.#status.update(`${this.#title}: run ${run} of ${this.#options.runs}`);
    await this.#hosts[0].call("start", { domain: this.#domain });
    this.reports.push(...(await this.#thereAndBack()));
  }

  async #thereAndBack(): Promise<HopReport[]> {
    const domain = this.#domain;
    const [here, there] = this.#hosts;
    await guestIsFilled(here, { domain, onFigures: () => undefined });
    const reports: HopReport[] = [];
    // Send the disk only once before the guest is frozen. A second time would send the blocks that have to be dirty
    // at the freeze in this case.
    for (const [from, to] of [
      [here, there],
      [there, here],
    ] as const) {
      reports.push(await from.call("migrate", { domain, to: to.name, options: { iterationsMax: 1 } }));
    }
    const { ok } = await here.call("verify", { domain });
    const { firstErrors } = await guestFigures(here, domain);
    if (!ok) throw new Error(`${this.#title}: the guest's verification failed: ${firstErrors.join("; ")}`);
    await here.call("destroy", { domain });
    return reports;
  }
}

function summarise({ of, reports }: Bench): CaseResult {
  const downtimes = reports.map(({ downtimeMs }) => downtimeMs);
  return {
    name: of.name,
    diskSizeBytes: of.diskSizeBytes,
    dirty: of.dirty,
    migrations: reports.length,
    dirtyBlocksAtFreeze: median(reports.map(({ blocksLeft }) => blocksLeft)),
    downtimeMs: median(downtimes),
    downtimeMsMin: Math.min(...downtimes),
    downtimeMsMax: Math.max(...downtimes),
    memoryBytesSent: median(reports.map(({ memoryBytesSent }) => memoryBytesSent)),
  };
}

function growthOf(benches: readonly Bench[], { small, large, tolerance }: DowntimeOptions): Growth[] {
  const [, smallFew, smallMany, largeFew, largeMany] = benches.map(({ reports }) => reports);
  const growth = (by: string, pairs: readonly (readonly [HopReport[], HopReport[]])[]): Growth => {
    const differences = pairs.flatMap(([less, more]) =>
      more.map(({ downtimeMs }, run) => downtimeMs - less[run]!.downtimeMs),
    );
    const ms = median(differences);
    const interval = medianInterval(differences);
    // If the interval includes zero, the downtime has not grown.
    return { by, ms, interval, ok: interval.low <= 0 || ms <= tolerance };
  };
  return [
    growth(`${formatSize(large)} instead of ${formatSize(small)}`, [
      [smallFew!, largeFew!],
      [smallMany!, largeMany!],
    ]),
    growth("many dirty blocks instead of few", [
      [smallFew!, smallMany!],
      [largeFew!, largeMany!],
    ]),
  ];
}

const COLUMNS: readonly Column<CaseResult>[] = [
  { title: "DISK", cell: ({ name }) => name },
  { title: "DIRTY", cell: ({ dirty }) => dirty },
  {
    title: "BLOCKS LEFT AT FREEZE",
    align: "right",
    cell: ({ dirtyBlocksAtFreeze }) => `${dirtyBlocksAtFreeze}`,
  },
  {
    title: "THAT IS",
    align: "right",
    cell: ({ dirtyBlocksAtFreeze }) => formatSize(dirtyBlocksAtFreeze * 4096),
  },
  {
    title: "MEMORY SENT",
    align: "right",
    cell: ({ memoryBytesSent }) => formatSize(memoryBytesSent),
  },
  { title: "DOWNTIME", align: "right", cell: ({ downtimeMs }) => formatDuration(downtimeMs) },
  {
    title: "MIN..MAX",
    align: "right",
    cell: ({ downtimeMsMin, downtimeMsMax }) =>
      `${formatDuration(downtimeMsMin)} .. ${formatDuration(downtimeMsMax)}`,
  },
];

function verdict(growth: readonly Growth[], { runs, tolerance, seed }: DowntimeOptions): string {
  const lines = growth.map(({ by, ms, interval: { low, high }, ok }) => {
    const judged =
      low <= 0
        ? "no different from nothing"
        : `${ok ? "no more than" : "MORE than"} the tolerance of ${tolerance} ms`;
    return `${by}: ${ms.toFixed(1)} ms longer (${low.toFixed(1)} .. ${high.toFixed(1)}), ${judged}`;
  });
  return [
    `Medians of ${2 * runs} migrations each, seed ${seed}. In brackets: where the median lies with 95 % certainty.`,
    ...lines,
  ].join("\n");
}

try {
  process.exitCode = (await main()) ? 0 : 1;
} catch (error) {
  process.stderr.write(`downtime: ${messageOf(error)}\n`);
  process.exitCode = 1;
}
