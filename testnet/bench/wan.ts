/**
 * `npm run bench -- wan`: measures how long it takes to send disks over links like those between cities, with
 * Sojourn, rsync `-z`, QEMU and a plain TCP connection. Needs root, for network namespaces.
 */

import { createReadStream, mkdtempSync, rmSync } from "node:fs";
import { rm, stat } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Command, InvalidArgumentError } from "commander";
import { integer, size } from "../../node/cli/arguments.ts";
import { formatDuration } from "../../node/cli/format.ts";
import { type Column, formatTable } from "../../node/cli/output.ts";
import { hostPaths } from "../../node/config/host-paths.ts";
import { formatSize } from "../../node/system/sizes.ts";
import { Cluster } from "../harness/cluster.ts";
import { buildPackage } from "../harness/executable.ts";
import { quantile } from "../harness/figures/statistics.ts";
import { killProcessesOf } from "../harness/processes.ts";
import { StatusLine } from "../harness/status-line.ts";
import { pause } from "../harness/waiting.ts";
import { formatSettings, type Settings } from "./settings.ts";
import { CONTENTS, type Content, makeContent } from "./wan/contents.ts";
import { FarLink, type FarLinkOptions, TUNED_BUFFER_BYTES } from "./wan/far-link.ts";
import { plainTcp, qemu, rsync, type Way } from "./wan/other-ways.ts";
import { Questioner, type Questions } from "./wan/questions.ts";

const MBIT = 1_000_000;
/** The links, by their speed in Mbit/s. `sizeBytes` is the size of the disk that is sent over each. */
const LINKS = {
  20: { roundTripMs: 50, sizeBytes: 64 << 20 },
  100: { roundTripMs: 30, sizeBytes: 256 << 20 },
  1000: { roundTripMs: 20, sizeBytes: 1 << 30 },
} as const;
type Rate = keyof typeof LINKS;

const QUICK_SHARE = 4;
const GUEST_MEMORY_BYTES = 4 << 20;
const IDLE = {
  workload: "idle",
  opsPerSecond: 0,
  memoryPagesPerSecond: 0,
  imageOpsPerSecond: 0,
  touchedMemoryBytes: 0,
  fillBytes: 0,
};
/** How long the hosts ask each other questions on the idle link, before each migration. */
const REST_MS = 4_000;

const SETTINGS: Settings = {
  sojourn: "its defaults, encrypted, on hosts with Linux's default TCP buffers",
  "all others": `not encrypted, one connection for the disk, page cache, TCP buffers of up to ${TUNED_BUFFER_BYTES >> 20} MiB`,
};

type Options = {
  link?: Rate;
  content?: Content;
  size?: number;
  quick?: boolean;
  way?: string[];
  roundTrip?: number;
  loss: number;
  queue: number;
  tcp?: string;
  rounds: number;
  json?: boolean;
};

/** `atRest`: the hosts' questions to each other on the idle link. `beside`: those during the migration. */
type OurWay = Way & { atRest?: Questions; beside?: Questions };

type Row = { rate: Rate; roundTripMs: number; content: Content; way: string; sizeBytes: number } & OurWay;

export async function runWan(argv: readonly string[]): Promise<boolean> {
  const options = parse(argv);
  const status = new StatusLine(process.stderr);
  const folder = mkdtempSync(join(tmpdir(), "sojourn-wan-"));
  // Clean up when a signal ends this program. This also ends the other programs, which would otherwise wait for a
  // network that no longer exists.
  const cleanUp = (): void => {
    killProcessesOf(folder);
    rmSync(folder, { recursive: true, force: true });
  };
  process.once("exit", cleanUp);
  const rows: Row[] = [];
  try {
    status.update("building the package");
    await buildPackage();
    const rates = options.link === undefined ? (Object.keys(LINKS).map(Number) as Rate[]) : [options.link];
    for (const rate of rates) {
      const { sizeBytes: whole } = LINKS[rate];
      const roundTripMs = options.roundTrip ?? LINKS[rate].roundTripMs;
      const sizeBytes = options.size ?? (options.quick ? whole / QUICK_SHARE : whole);
      const bench = new Bench(
        {
          bitsPerSecond: rate * MBIT,
          roundTripMs,
          lossShare: options.loss / 100,
          queueMs: options.queue,
          congestionControl: options.tcp,
        },
        { folder, status, options },
      );
      try {
        for (const content of options.content === undefined ? CONTENTS : [options.content]) {
          for (const found of await bench.measure(content, sizeBytes))
            rows.push({ rate, roundTripMs, content, ...found });
        }
      } finally {
        await bench.stop();
      }
    }
  } finally {
    status.end();
    process.off("exit", cleanUp);
    cleanUp();
  }
  if (options.json) process.stdout.write(`${JSON.stringify({ rows, settings: SETTINGS })}\n`);
  else process.stdout.write(formatTable(columnsOf(rows), rows) + formatSettings(SETTINGS));
  return true;
}

class Bench {
  readonly #link: FarLink;
  readonly #folder: string;
  readonly #status: StatusLine;
  readonly #options: Options;
  #cluster: Cluster | undefined;
  #questioner: Questioner | undefined;

  constructor(
    link: FarLinkOptions,
    { folder, status, options }: { folder: string; status: StatusLine; options: Options },
  ) {
    this.#link = new FarLink(["A", "B"], link);
    this.#folder = folder;
    this.#status = status;
    this.#options = options;
    this.#link.start();
  }

  /** Sends the disk in each way, in turns, and returns for each way the round with the median time. */
  async measure(
    content: Content,
    sizeBytes: number,
  ): Promise<({ way: string; sizeBytes: number } & OurWay)[]> {
    const image = join(this.#folder, `${content}.img`);
    this.#status.update(`making a disk with ${content}`);
    await makeContent(content, image, sizeBytes);
    const ends = { source: this.#link.place("A"), destination: this.#link.place("B"), folder: this.#folder };
    const ways = [
      ["plain TCP", () => plainTcp(image, ends)],
      ["sojourn", () => this.#ours(image)],
      ["rsync -z", () => rsync(image, ends)],
      ["QEMU: mirror, memory with zstd", () => qemu(image, ends)],
    ] as const;
    const { rounds, way: chosen } = this.#options;
    const found = new Map<string, OurWay[]>();
    for (let round = 1; round <= rounds; round++) {
      for (const [way, work] of ways) {
        if (chosen?.some((name) => way.includes(name)) === false) continue;
        this.#status.update(`${content}: ${way}, round ${round} of ${rounds}`);
        const result = await (way === "sojourn" ? work() : this.#link.withTunedBuffers(work));
        if (result === undefined) this.#status.update(`${way}: not installed`);
        else found.set(way, [...(found.get(way) ?? []), result]);
      }
    }
    // This machine may have less text than was asked for.
    const { size: madeBytes } = await stat(image);
    await rm(image);
    return [...found].map(([way, results]) => {
      const byTime = results.toSorted((a, b) => a.totalMs - b.totalMs);
      return { way, sizeBytes: madeBytes, ...byTime[(byTime.length - 1) >> 1]! };
    });
  }

  async stop(): Promise<void> {
    await this.#questioner?.stop();
    await this.#cluster?.stop();
    this.#link.stop();
  }

  /**
   * Measures Sojourn: migrates a guest that does nothing, with the disk. Throws if the disk arrives with other
   * contents.
   */
  async #ours(image: string): Promise<OurWay> {
    this.#cluster ??= await this.#startCluster();
    const [a, b] = [this.#cluster.host("A"), this.#cluster.host("B")];
    const { domain } = await a.call("create", {
      name: "far",
      hypervisor: "wasm",
      memoryBytes: GUEST_MEMORY_BYTES,
      vbds: [{ name: "disk", image }],
      config: JSON.stringify({ ...IDLE, imageVbds: ["disk"] }),
    });
    const { questions: atRest } = await this.#questioner!.beside(pause(REST_MS));
    const migration = a.call("migrate", { domain: "far", to: "B" });
    const { result: report, questions: beside } = await this.#questioner!.beside(migration);
    const arrived = hostPaths(b.dataDir).vbdFile(domain, "disk");
    if (!(await areEqual(image, arrived))) throw new Error("the disk arrived with other contents");
    await b.call("destroy", { domain: "far" });
    for (const host of [b, a]) await host.call("purge", { domain, onlyCopy: true });
    const sentBytes = report.diskBytesSent + report.memoryBytesSent;
    return { totalMs: report.totalMs, sentBytes, atRest, beside };
  }

  async #startCluster(): Promise<Cluster> {
    const config = { membership: { timings: "wan" } };
    const place = this.#link.place.bind(this.#link);
    const cluster = await Cluster.start({ names: ["A", "B"], place, config, build: "built" });
    const hosts = [cluster.host("A"), cluster.host("B")] as const;
    const resident = { name: "resident", memoryBytes: GUEST_MEMORY_BYTES, config: JSON.stringify(IDLE) };
    this.#questioner = await Questioner.start(hosts, resident);
    return cluster;
  }
}

/** Compares the copy with the image. The copy may be longer, because a disk consists of whole sectors. */
async function areEqual(image: string, copy: string): Promise<boolean> {
  const pieces = createReadStream(copy, { highWaterMark: 1 << 20 })[Symbol.asyncIterator]();
  let rest: Buffer = Buffer.alloc(0);
  for await (const wanted of createReadStream(image, { highWaterMark: 1 << 20 }) as AsyncIterable<Buffer>) {
    while (rest.length < wanted.length) {
      const next = await pieces.next();
      if (next.done) return false;
      rest = Buffer.concat([rest, next.value as Buffer]);
    }
    if (!rest.subarray(0, wanted.length).equals(wanted)) return false;
    rest = rest.subarray(wanted.length);
  }
  return true;
}

function parse(argv: readonly string[]): Options {
  return new Command("wan")
    .description("disks over far links: ours, plain TCP, rsync -z, QEMU")
    .option("--link <mbit>", `one link only: ${Object.keys(LINKS).join(", ")}`, (text) => {
      if (Object.hasOwn(LINKS, text)) return Number(text) as Rate;
      throw new InvalidArgumentError(`It must be one of ${Object.keys(LINKS).join(", ")}.`);
    })
    .option("--content <kind>", `one kind only: ${CONTENTS.join(", ")}`, (text) => {
      const found = CONTENTS.find((content) => content === text);
      if (found === undefined) throw new InvalidArgumentError(`It must be one of ${CONTENTS.join(", ")}.`);
      return found;
    })
    .option("--size <size>", "of each disk", size)
    .option("--quick", "disks of a quarter of the size")
    .option("--way <name...>", "only ways with these names: TCP, sojourn, rsync, QEMU")
    .option("--round-trip <ms>", "of the links, instead of their own", integer({ min: 0, max: 1000 }))
    .option("--loss <percent>", "of the frames, in each direction", integer({ min: 0, max: 50 }), 0)
    .option("--queue <ms>", "of the router before the link", integer({ min: 10, max: 10_000 }), 100)
    .option("--tcp <name>", "congestion control of the hosts, such as reno for hosts without BBR")
    .option(
      "--rounds <n>",
      "send each disk n times in each way, and print the median",
      integer({ min: 1 }),
      1,
    )
    .option("--json", "one JSON object")
    .parse(argv, { from: "user" })
    .opts<Options>();
}

function columnsOf(rows: readonly Row[]): readonly Column<Row>[] {
  const other = (row: Row, way: string): number | undefined =>
    rows.find((each) => each.way === way && each.rate === row.rate && each.content === row.content)?.totalMs;
  const ratio = (row: Row, way: string): string => {
    const ms = other(row, way);
    return ms === undefined ? "-" : (row.totalMs / ms).toFixed(2);
  };
  return [
    { title: "LINK", align: "right", cell: ({ rate, roundTripMs }) => `${rate} Mbit/s, ${roundTripMs} ms` },
    { title: "DISK", cell: ({ content, sizeBytes }) => `${formatSize(sizeBytes)} ${content}` },
    { title: "WAY", cell: ({ way }) => way },
    { title: "TIME", align: "right", cell: ({ totalMs }) => formatDuration(totalMs) },
    {
      title: "SENT",
      align: "right",
      cell: ({ sentBytes }) => (sentBytes === undefined ? "-" : formatSize(sentBytes)),
    },
    { title: "TIME / TCP", align: "right", cell: (row) => ratio(row, "plain TCP") },
    { title: "TIME / RSYNC", align: "right", cell: (row) => ratio(row, "rsync -z") },
    {
      title: "OF THE LINK",
      align: "right",
      cell: ({ sizeBytes, totalMs, rate }) => ((sizeBytes * 8) / (totalMs / 1000) / (rate * MBIT)).toFixed(2),
    },
    { title: "RPCS AT REST", align: "right", cell: ({ atRest }) => answered(atRest) },
    { title: "RPCS BESIDE IT", align: "right", cell: ({ beside }) => answered(beside) },
  ];
}

/** Within which time half of the questions were answered, within which 99 %, and how often a host was suspected. */
function answered(questions: Questions | undefined): string {
  if (questions === undefined) return "-";
  const [half, most] = [0.5, 0.99].map((part) => Math.round(quantile(questions.answersMs, part)));
  return `${half}, ${most} ms${questions.doubts === 0 ? "" : `, ${questions.doubts} × suspected`}`;
}
