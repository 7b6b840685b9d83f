/**
 * `npm run bench -- migrate`: moves a Linux with its disks there and back, in three ways on one machine: with Sojourn;
 * with QEMU alone (`blockdev-mirror` to NBD and `migrate`, both over TLS); and with rsync, which copies the image but
 * moves no guest. Each way uses the same guest with the same disks, one after the other. QEMU has several settings.
 */

import { execFile } from "node:child_process";
import { randomBytes } from "node:crypto";
import { closeSync, fstatSync, openSync, readFileSync, writeSync } from "node:fs";
import { mkdir, rm } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { Command, Option } from "commander";
import { integer, size } from "../../node/cli/arguments.ts";
import { hostPaths } from "../../node/config/host-paths.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { FileBlockStore } from "../../storage/blocks/file-block-store.ts";
import type { Cluster, ClusterHost } from "../harness/cluster.ts";
import { processesOf, withDescendants } from "../harness/processes.ts";
import { StatusLine } from "../harness/status-line.ts";
import { pause } from "../harness/waiting.ts";
import { BeatListener } from "../hosts/qemu/beat-listener.ts";
import { GuestConsole } from "../hosts/qemu/guest-console.ts";
import { guestConfig } from "../hosts/qemu/guest-journey.ts";
import { migrateWhole } from "../hosts/qemu/mirror-migration.ts";
import {
  DOWNTIME_LIMIT_MS,
  type MemoryMethod,
  PlainGuest,
  type PlainVbd,
} from "../hosts/qemu/plain-guest.ts";
import { guestParts, startQemuCluster } from "../hosts/qemu/qemu-cluster.ts";
import { pauseOf } from "../hosts/qemu/stages.ts";
import { CIPHER, tlsArguments } from "../hosts/qemu/tls-keys.ts";
import { peakBytesOf } from "../labs/cluster/resources.ts";
import { hasFill, makeFilledDisk } from "./filled-disk.ts";
import { type ByHost, mediansOf, type Row, report } from "./migrate-report.ts";
import { ProcessMeter } from "./process-meter.ts";
import { makeContent } from "./wan/contents.ts";
import { FarLink } from "./wan/far-link.ts";

/** `isDirect`: QEMU bypasses the host's page cache. */
type Peer = { title: string; isDirect: boolean; method: MemoryMethod };

const PEERS = {
  qemu: { title: "QEMU", isDirect: false, method: "plain" },
  direct: { title: "QEMU with cache=none", isDirect: true, method: "plain" },
  multifd: { title: "multifd", isDirect: true, method: "multifd" },
  zstd: { title: "multifd with zstd", isDirect: true, method: "zstd" },
} as const satisfies Record<string, Peer>;

const WAYS = ["sojourn", "qemu", "direct", "multifd", "zstd", "rsync"] as const;
type Way = (typeof WAYS)[number];

const QEMU_SETTINGS = `${CIPHER}, no rate limit, downtime limit ${DOWNTIME_LIMIT_MS} ms, one connection for each disk`;
const SETTINGS: Record<Way, string> = {
  sojourn: `its defaults: ${CIPHER}, cache=writeback`,
  qemu: `${QEMU_SETTINGS} and one for the memory, cache=writeback`,
  direct: `${QEMU_SETTINGS} and one for the memory, cache=none`,
  multifd: `${QEMU_SETTINGS} and two channels for the memory, cache=none`,
  zstd: `${QEMU_SETTINGS} and two channels with zstd 1 for the memory, cache=none`,
  rsync: "not encrypted, through pipes, in place; it compares blocks only on the way back",
};

type Options = {
  diskSize: number;
  fill: number;
  memory: number;
  memoryInUse: number;
  memoryAlone?: boolean;
  blocksPerSecond: number;
  way: Way[];
  rounds: number;
  system?: boolean;
  /** With `system`: the image with system files that is the disk's data. */
  content?: string;
  warm?: boolean;
  json?: boolean;
};

type Figures = Omit<Row, "way" | "guestSpeed" | "cpuSeconds">;

type Watched = {
  pids(): readonly number[];
  /** The destination's processes that run already. Processes that start during the migration count as its own too. */
  destination?: readonly number[];
  /** The guest's console, before the migration and after it. */
  before: string;
  after(): string;
};

const LARGE = { diskSize: 10 * 2 ** 30, fill: 8 * 2 ** 30, memoryInUse: 2 * 2 ** 30 };

const MIB = 2 ** 20;
const HOSTS = ["A", "B"] as const;
const SYSTEM_LINK = { bitsPerSecond: 1e9, roundTripMs: 20 };
/** With `--system`, the guest's page cache holds this part of the disk's data. */
const CACHED_SHARE = 0.5;
const SECOND_BYTES = 64 << 20;
const WORK = { pagesPerSecond: 1000, filesPerSecond: 5 };
const MEMORY_IN_USE_BYTES = 24 << 20;
/** The guest needs this much memory besides what its workload uses, and a twentieth of that for its tables. */
const SYSTEM_MEMORY_BYTES = 168 << 20;
const SMALL_DISK_BYTES = 64 << 20;
/** How long the guest's normal speed is measured, before it migrates. */
const WATCH_MS = 4_000;
/**
 * How many blocks to change before rsync copies the disk back. The guest writes about as many between its two
 * migrations with Sojourn.
 */
const CHANGED_BLOCKS = 2_000;

export async function runMigrate(argv: readonly string[]): Promise<boolean> {
  const options = parse(argv);
  const status = new StatusLine(process.stderr);
  const deps = await guestParts((what) => status.update(what));
  const link = options.system ? new FarLink(HOSTS, SYSTEM_LINK) : undefined;
  link?.start();
  const cluster = await startQemuCluster(HOSTS, deps, { acceleration: "tcg", place: link?.place.bind(link) });
  const netPath = join(cluster.folder, "net");
  const beats = await BeatListener.listen(netPath);
  const bench = new Bench({ cluster, options, netPath, status, link });
  try {
    if (options.system) {
      status.update("collecting system files");
      options.content = join(cluster.folder, "system.img");
      await makeContent("image", options.content, options.fill);
    }
    const runs: Row[] = [];
    for (let round = 0; round < options.rounds; round++)
      for (const way of options.way) runs.push(...(await bench.run(way, deps.packages.executable)));
    const rows = mediansOf(runs);
    status.end();
    const settings = Object.fromEntries(options.way.map((way) => [way, SETTINGS[way]]));
    if (options.json)
      process.stdout.write(`${JSON.stringify({ rows, runs, settings, errors: bench.errors })}\n`);
    else process.stdout.write(report(rows, settings, bench.errors));
    return bench.errors.length === 0;
  } finally {
    status.end();
    await bench.end();
    await beats.stop();
    await cluster.stop();
    link?.stop();
  }
}

class Bench {
  readonly errors: string[] = [];
  readonly #cluster: Cluster;
  readonly #options: Options;
  readonly #netPath: string;
  readonly #status: StatusLine;
  readonly #link: FarLink | undefined;
  #guest: PlainGuest | undefined;
  #domains = 0;

  constructor({
    cluster,
    options,
    netPath,
    status,
    link,
  }: {
    cluster: Cluster;
    options: Options;
    netPath: string;
    status: StatusLine;
    link: FarLink | undefined;
  }) {
    this.#link = link;
    this.#cluster = cluster;
    this.#options = options;
    this.#netPath = netPath;
    this.#status = status;
  }

  async run(way: Way, executable: string): Promise<Row[]> {
    if (way === "rsync") return this.#options.memoryAlone || this.#link ? [] : this.#rsync();
    if (way === "sojourn") {
      const rows = await this.#ours("sojourn");
      return this.#options.warm ? [...rows, ...(await this.#ours("sojourn, warm"))] : rows;
    }
    const work = (): Promise<Row[]> => this.#qemusOwn(executable, way);
    return this.#link?.withTunedBuffers(work) ?? work();
  }

  async #makeDisk(path: string): Promise<string> {
    this.#status.update("making the guest's disk");
    await makeFilledDisk(path, this.#options);
    return path;
  }

  async #ours(whose: string): Promise<Row[]> {
    const name = `linux-${++this.#domains}`;
    const path = await this.#makeDisk(join(this.#cluster.folder, `${name}.img`));
    const [a, b] = [this.#cluster.host("A"), this.#cluster.host("B")];
    this.#status.update("the guest boots under our daemons");
    const { domain } = await a.call("create", {
      name,
      hypervisor: "qemu",
      memoryBytes: this.#options.memory,
      vbds: [
        { name: "root", path },
        { name: "second", sizeBytes: SECOND_BYTES },
      ],
      config: JSON.stringify(this.#config()),
    });
    const consoleOf = (host: ClusterHost): string => join(host.runDir, domain, "serial");
    const pids = (): readonly number[] => processesOf(this.#cluster.folder);
    const rows: Row[] = [];
    for (const [from, to, way] of [
      [a, b, `${whose}, first visit`],
      [b, a, `${whose}, back`],
    ] as const) {
      const watched = { pids, destination: to.pids(), before: consoleOf(from), after: () => consoleOf(to) };
      rows.push(
        await this.#measured(way, watched, async () => {
          const report = await from.call("migrate", { domain: name, to: to.name });
          const { pauseMs } = await pauseOf({ source: from, destination: to, domain });
          const { totalMs, diskBytesSent: diskBytes, memoryBytesSent: memoryBytes } = report;
          const lackedBytes = (report.blocksChanged + report.blocksResent) * BLOCK_SIZE_BYTES;
          const daemonBytes = Math.max(dataPeakOf(a), dataPeakOf(b));
          return { totalMs, diskBytes, lackedBytes, memoryBytes, pauseMs, daemonBytes };
        }),
      );
    }
    await this.#verify(whose, consoleOf(a));
    await a.call("destroy", { domain: name });
    for (const copy of [path, hostPaths(b.dataDir).vbdFile(domain, "root")]) await this.#compare(whose, copy);
    // Otherwise the daemons would check these copies while the next way is measured.
    for (const host of [b, a]) await host.call("purge", { domain, onlyCopy: true });
    await rm(path, { force: true });
    return rows;
  }

  async #qemusOwn(executable: string, peer: keyof typeof PEERS): Promise<Row[]> {
    const { title: whose, isDirect, method } = PEERS[peer];
    const folder = join(this.#cluster.folder, peer);
    await mkdir(folder);
    const files = (place: string): PlainVbd[] =>
      ["root", "second"].map((name) => ({ name, path: join(folder, `${name}-${place}.img`), isDirect }));
    const link = this.#link;
    await this.#makeDisk(files("here")[0]!.path);
    await FileBlockStore.create(files("here")[1]!.path, { sizeBytes: SECOND_BYTES }).close();
    this.#status.update("the guest boots on QEMU alone");
    const guest = await PlainGuest.boot({
      folder,
      executable,
      acceleration: "tcg",
      memoryBytes: this.#options.memory,
      kernelFolder: join(this.#cluster.host("A").dataDir, "kernels"),
      config: this.#config(),
      vbds: files("here"),
      places: link && HOSTS.map((name) => link.place(name)),
      arguments: await tlsArguments(join(folder, "keys")),
    });
    this.#guest = guest;
    const rows: Row[] = [];
    for (const [place, way] of [
      ["there", `${whose} over TLS, first visit`],
      ["back", `${whose} over TLS, back`],
    ] as const) {
      const there = files(place);
      await FileBlockStore.create(there[0]!.path, { sizeBytes: this.#options.diskSize }).close();
      await FileBlockStore.create(there[1]!.path, { sizeBytes: SECOND_BYTES }).close();
      const before = guest.current.serialPath;
      const work = async (): Promise<Figures> => {
        if (!this.#options.memoryAlone) return migrateWhole(guest, there, method);
        const { bytes, ...times } = await guest.migrateMemory({
          isEncrypted: true,
          isOverTcp: true,
          method,
        });
        return { ...times, diskBytes: 0, memoryBytes: bytes };
      };
      const pids = (): readonly number[] => processesOf(folder);
      rows.push(await this.#measured(way, { pids, before, after: () => guest.current.serialPath }, work));
    }
    await this.#verify(whose, guest.current.serialPath);
    await guest.end();
    await this.#compare(whose, files("back")[0]!.path);
    await rm(folder, { recursive: true });
    return rows;
  }

  /**
   * Measures how long rsync takes to copy the disk of a stopped guest: first to the other host, then back with
   * changed blocks. Returns no rows if rsync is not installed.
   */
  async #rsync(): Promise<Row[]> {
    const image = await this.#makeDisk(join(this.#cluster.folder, "root.img"));
    const there = join(this.#cluster.folder, "rsync.img");
    const rows: Row[] = [];
    for (const [way, from, to] of [
      ["rsync of the image", image, there],
      ["rsync, back", there, image],
    ] as const) {
      this.#status.update(way);
      const meter = new ProcessMeter(() => processesOf(this.#cluster.folder).filter(isRsync));
      const begunMs = performance.now();
      // Without `--no-whole-file`, rsync would not compare two local files but copy everything. Between hosts it does
      // compare.
      const method = to === there ? ["--whole-file", "--sparse"] : ["--no-whole-file"];
      const args = ["--inplace", ...method, "--ignore-times", "--stats", from, to];
      const stdout = await outputOf("rsync", args);
      const [totalMs, cpuSeconds] = [performance.now() - begunMs, meter.end({ mayBeNone: true })];
      if (stdout === undefined) {
        process.stderr.write("rsync is not installed here (apt-get install rsync): no line of it\n");
        return [];
      }
      const sent = /Total bytes sent: ([\d,]+)/.exec(stdout)?.[1]?.replaceAll(",", "");
      const none = { memoryBytes: undefined, pauseMs: undefined, guestSpeed: undefined };
      rows.push({ way, totalMs, diskBytes: Number(sent), ...none, cpuSeconds });
      changeBlocks(to, CHANGED_BLOCKS);
    }
    return rows;
  }

  async end(): Promise<void> {
    await this.#guest?.end();
  }

  async #measured(
    way: string,
    { pids, destination = [], before, after }: Watched,
    work: () => Promise<Figures>,
  ): Promise<Row> {
    this.#status.update(`${way}: the guest is watched`);
    const usualSpeed = speedOf(...(await workOf(before, WATCH_MS)));
    this.#status.update(way);
    const source = withDescendants(pids()).filter((pid) => !destination.includes(pid));
    const meter = new ProcessMeter(pids);
    const [start] = await workOf(before, 0);
    const begunMs = performance.now();
    const figures = await work();
    const clockMs = performance.now() - begunMs;
    const cpuSeconds = meter.end();
    const again = { clockMs, machineSeconds: meter.machineSeconds() };
    const [end] = await workOf(after(), 0);
    const busiest = (counts: (pid: number, tid: number) => boolean): ByHost => ({
      source: meter.busiestSeconds((pid, tid) => source.includes(pid) && counts(pid, tid)),
      destination: meter.busiestSeconds((pid, tid) => !source.includes(pid) && counts(pid, tid)),
    });
    const threads = { busiestSeconds: busiest(() => true), mainSeconds: busiest((pid, tid) => pid === tid) };
    return {
      way,
      ...figures,
      ...threads,
      ...again,
      guestSpeed: speedOf(start, end) / usualSpeed,
      cpuSeconds,
    };
  }

  async #verify(whose: string, path: string): Promise<void> {
    this.#status.update(`${whose}: the guest verifies its disks and memory`);
    const console = await GuestConsole.open(path);
    try {
      console.say("verify");
      const { errors } = await console.next(({ type }) => type === "verified");
      if (errors !== 0) this.errors.push(`${whose}: the guest found ${errors} errors`);
    } finally {
      console.close();
    }
  }

  /** Compares the data that the disk had from the beginning. The guest verifies only what it has written itself. */
  async #compare(whose: string, path: string): Promise<void> {
    this.#status.update(`${whose}: the copy is compared`);
    if (!(await hasFill(path, this.#options)))
      this.errors.push(`${whose}: ${path} differs from the original`);
  }

  #config(): Record<string, unknown> {
    const { blocksPerSecond, memoryInUse, diskSize, fill } = this.#options;
    const config = guestConfig({ ...WORK, blocksPerSecond, hotMemory: memoryInUse }, this.#netPath);
    const cached = `cached_from_mib=${Math.ceil((diskSize - fill) / MIB)} cached_mib=${cachedBytesOf(this.#options) / MIB}`;
    return this.#options.system ? { ...config, append: `${config.append} ${cached}` } : config;
  }
}

function cachedBytesOf({ system, fill }: Pick<Options, "system" | "fill">): number {
  return system ? Math.floor((fill * CACHED_SHARE) / MIB) * MIB : 0;
}

function dataPeakOf(host: ClusterHost): number {
  const [, dataPid] = host.pids();
  if (dataPid === undefined) throw new Error(`${host.name} has no data process to measure`);
  return peakBytesOf(dataPid);
}

function isRsync(pid: number): boolean {
  try {
    return readFileSync(`/proc/${pid}/comm`, "latin1").trim() === "rsync";
  } catch {
    return false;
  }
}

/** Returns the output of a program; undefined if the program does not exist. */
async function outputOf(command: string, args: readonly string[]): Promise<string | undefined> {
  try {
    return (await promisify(execFile)(command, args)).stdout;
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === "ENOENT") return undefined;
    throw error;
  }
}

/** Overwrites scattered blocks, as a guest would. */
function changeBlocks(path: string, count: number): void {
  const file = openSync(path, "r+");
  try {
    const blocks = Math.floor(fstatSync(file).size / BLOCK_SIZE_BYTES);
    for (let changed = 0; changed < count; changed++) {
      const at = Math.floor((changed * blocks) / count) * BLOCK_SIZE_BYTES;
      writeSync(file, randomBytes(BLOCK_SIZE_BYTES), 0, BLOCK_SIZE_BYTES, at);
    }
  } finally {
    closeSync(file);
  }
}

type Work = { atMs: number; done: number };

/** Returns how much work the guest has done until now, and how much `forMs` later. */
async function workOf(path: string, forMs: number): Promise<[Work, Work]> {
  const console = await GuestConsole.open(path);
  try {
    const now = async (): Promise<Work> => {
      console.say("status");
      const line = await console.next(({ type }) => type === "status");
      const counts = ["blocksWritten", "blocksRead", "filesWritten", "filesRead"].map((name) =>
        Number(line[name]),
      );
      // Take the time from this process's clock, because the guest's own clock stops when the guest is paused.
      return { atMs: performance.now(), done: counts.reduce((sum, count) => sum + count, 0) };
    };
    const first = await now();
    await pause(forMs);
    return [first, await now()];
  } finally {
    console.close();
  }
}

function speedOf(from: Work, to: Work): number {
  return (to.done - from.done) / (to.atMs - from.atMs);
}

function parse(argv: readonly string[]): Options {
  const options = new Command("migrate")
    .description("a guest with its disks, there and back: ours, QEMU's own way, rsync")
    .option("--disk-size <size>", "of the disk with the file system", size, 2 * 2 ** 30)
    .option("--fill <size>", "data that lies on it from the beginning", size, 2 ** 30)
    .option("--memory <size>", "of the guest (default: enough for --memory-in-use)", size)
    .option("--memory-in-use <size>", "that the guest fills, and writes to", size, MEMORY_IN_USE_BYTES)
    .addOption(
      new Option("--large", "8 GiB of data and 2 GiB of memory in use; needs 30 GiB of space").implies(LARGE),
    )
    .option("--system", "the disk and the guest's page cache hold system files; over 1 Gbit/s; needs root")
    .option("--rounds <n>", "the ways take turns, and the table has medians", integer({ min: 1 }), 1)
    .option("--memory-alone", "small disks, which QEMU does not copy")
    .addOption(
      new Option("--way <names...>", "to measure")
        .choices(WAYS)
        .default(["sojourn", "qemu", "direct", "multifd", "rsync"]),
    )
    .option("--warm", "move a second guest with the same daemons")
    .option("--blocks-per-second <n>", "that the guest reads and writes", integer({ min: 1 }), 200)
    .option("--json", "one JSON object")
    .parse(argv, { from: "user" })
    .opts<Omit<Options, "memory"> & { memory?: number }>();
  const usedBytes = options.memoryInUse + cachedBytesOf(options);
  const tablesBytes = Math.ceil((usedBytes - MEMORY_IN_USE_BYTES) / 20 / MIB) * MIB;
  const memory = options.memory ?? SYSTEM_MEMORY_BYTES + usedBytes + tablesBytes;
  return { ...options, memory, ...(options.memoryAlone && { diskSize: SMALL_DISK_BYTES, fill: 0 }) };
}
