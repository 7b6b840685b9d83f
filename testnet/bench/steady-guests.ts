/**
 * The two guests of `npm run bench -- steady`: one on QEMU alone, one under Sojourn's daemons, with the same machine
 * and disks. While one is measured the other is paused. While the plain one is measured, the daemons are paused, too.
 */

import { copyFile, mkdir } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { QmpClient } from "../../node/hypervisors/qmp/qmp-client.ts";
import { FileBlockStore } from "../../storage/blocks/file-block-store.ts";
import type { Cluster, ClusterHost } from "../harness/cluster.ts";
import { processesOf } from "../harness/processes.ts";
import { until } from "../harness/waiting.ts";
import { GuestConsole } from "../hosts/qemu/guest-console.ts";
import { makeFileSystem } from "../hosts/qemu/guest-disk.ts";
import { FIO_MEMORY_BYTES, type FioFigures, runFio } from "../hosts/qemu/guest-fio.ts";
import { guestConfig } from "../hosts/qemu/guest-journey.ts";
import { PlainGuest } from "../hosts/qemu/plain-guest.ts";
import { OthersMeter, ProcessMeter } from "./process-meter.ts";
import { backupMaker, type Copier, type CopySample, type CopyWay, pointTaker } from "./steady-points.ts";

/** Which guest is measured in a turn, and whether its dirty bitmaps are on. */
export type Turn = "plain" | "on" | "off";

/**
 * The ways in which the guest runs while it is measured. `plain`: on QEMU alone. The others are under Sojourn: `on`:
 * as a domain normally runs. `off`: with its dirty bitmaps disabled. `window`: in a migration that never ends.
 */
export type Way = "plain" | "on" | "off" | "window";

/**
 * `cpuSeconds`: CPU time of QEMU and the daemons, with fio's start but without the threads that run the guest's code.
 * `othersCores`: how many processors the rest of the machine used meanwhile.
 */
export type Figures = FioFigures & { cpuSeconds: number; othersCores: number };

export type GuestsOptions = { seconds: number; size: number; depth: number };

type Bitmap = { node: string; name: string };
type Deps = { cluster: Cluster; executable: string; options: GuestsOptions };

const DOMAIN = "linux";
const ROOT_BYTES = 64 << 20;
const DEVICE = "/dev/vdb";
const RAMP_SECONDS = 2;
/** How much longer than the measurement fio may take, to load and to end. */
const MARGIN_SECONDS = 15;
const ORDER = ["plain", "on", "off", "off", "on", "plain"] as const;
const TURN_MS = 500;
/**
 * The first part of each turn is not measured, because the guest has just been resumed. This is its fraction of the
 * turn.
 */
const SETTLING = 0.2;
/**
 * How often a measurement is repeated if the daemon has replaced the bitmaps during it. It does that rarely, so at
 * most one of two measurements in a row is disturbed.
 */
const TRIES = 3;

export class SteadyGuests {
  readonly #cluster: Cluster;
  readonly #options: GuestsOptions;
  readonly #executable: string;
  #plain: { guest: PlainGuest; console: GuestConsole; qmp: QmpClient } | undefined;
  #managed: { id: string; console: GuestConsole; qmp: QmpClient } | undefined;

  constructor({ cluster, executable, options }: Deps) {
    this.#cluster = cluster;
    this.#executable = executable;
    this.#options = options;
  }

  /** Boots both guests, one after the other, and fills their second vbds, so that later writes allocate no blocks. */
  async boot(say: (what: string) => void): Promise<void> {
    say("making the guests' file system");
    const image = join(this.#cluster.folder, "root.img");
    await makeFileSystem(image, ROOT_BYTES);
    say("the guest boots on QEMU alone");
    this.#plain = await this.#bootPlain(image);
    say("fio fills its disk");
    await this.#alone("plain", () => this.#fill(this.#plain!.console));
    say("the guest boots under our daemons");
    await this.#alone("on", async () => {
      this.#managed = await this.#bootManaged(image);
      say("fio fills its disk, too");
      await this.#fill(this.#managed.console);
    });
  }

  measure(way: Way): Promise<Figures> {
    return this.#alone(way, () => {
      switch (way) {
        case "plain":
          return this.#measure(this.#plain!.console);
        case "on":
          return this.#tracked(() => this.#measure(this.#managed!.console));
        case "off":
          return this.#untracked(() => this.#measure(this.#managed!.console));
        case "window":
          return this.#migrating(() => this.#measure(this.#managed!.console));
      }
    });
  }

  /**
   * fio runs in both guests all the time, and the guests take turns: `plain, on, off, off, on, plain`. Returns the
   * requests per second of each turn. Leaves out rounds in which the daemon has replaced the dirty bitmaps.
   */
  async turns(count: number, say: (what: string) => void): Promise<Record<Turn, number>[]> {
    await this.#isNative();
    const everybody = [...this.#plainPids(), ...this.#managedPids()];
    this.#wake(everybody);
    const seconds = (count * ORDER.length * TURN_MS) / 1000 + MARGIN_SECONDS;
    const job = [...this.#job(), `--runtime=${Math.ceil(seconds)}`];
    const running = Promise.all([this.#plain!, this.#managed!].map(({ console }) => runFio(console, job)));
    // Do not report a failure of fio here. If fio fails before it has begun, the error below describes the real
    // cause.
    running.catch(() => undefined);
    for (const guest of [this.#plain!, this.#managed!]) await until("fio works", () => isBusy(guest.qmp));
    const rounds: Record<Turn, number>[] = [];
    for (let round = 1; round <= count; round++) {
      say(`turns, round ${round} of ${count}`);
      const sums = { plain: 0, on: 0, off: 0 };
      let isTrackedAnew = false;
      for (const way of ORDER) {
        if (way !== "off") {
          sums[way] += await this.#turn(way);
          continue;
        }
        // Read the list of bitmaps anew for each turn, because the daemon may have replaced them.
        const bitmaps = await this.#recording();
        await this.#switch("disable", bitmaps);
        sums[way] += await this.#turn(way);
        if ((await this.#recording()).length > 0) isTrackedAnew = true;
        else await this.#switch("enable", bitmaps);
      }
      if (!isTrackedAnew) rounds.push(sums);
    }
    this.#wake(everybody);
    await running;
    return rounds;
  }

  /** Makes the first, full copy of both guests. Call it after the other ways: the host B has a copy from then on. */
  async copiers(): Promise<Record<"points" | "backup", Copier>> {
    const points = pointTaker(this.#host, { domain: DOMAIN, to: "B" });
    await this.#alone("on", points);
    const target = { path: join(this.#plainFolder, "backup.img"), sizeBytes: this.#options.size };
    return { points, backup: await this.#alone("plain", () => backupMaker(this.#plain!.qmp, target)) };
  }

  /** Runs fio for one interval. `copy` begins when the measurement does. */
  interval(
    way: CopyWay,
    { everyMs, copy }: { everyMs: number; copy: Copier | undefined },
  ): Promise<CopySample> {
    const isPlain = way === "plain" || way === "backup";
    const { console, qmp } = isPlain ? this.#plain! : this.#managed!;
    const copying = async (): Promise<{ copyMs?: number }> => {
      const { requests } = await requestsOf(qmp);
      const hasBegun = async (): Promise<true | undefined> =>
        (await requestsOf(qmp)).requests > requests + 100 ? true : undefined;
      await until("fio works", hasBegun);
      await pause(RAMP_SECONDS * 1000);
      const begunMs = performance.now();
      await copy?.();
      return copy === undefined ? {} : { copyMs: performance.now() - begunMs };
    };
    return this.#alone(isPlain ? "plain" : "on", async () => {
      if (!isPlain) await this.#isNative();
      const job = [...this.#job(), `--ramp_time=${RAMP_SECONDS}`, `--runtime=${Math.ceil(everyMs / 1000)}`];
      const [figures, copied] = await Promise.all([runFio(console, job), copying()]);
      return { way, ...figures, ...copied };
    });
  }

  async #turn(way: Turn): Promise<number> {
    const { qmp } = way === "plain" ? this.#plain! : this.#managed!;
    return this.#alone(way, async () => {
      await pause(TURN_MS * SETTLING);
      const from = await requestsOf(qmp);
      await pause(TURN_MS * (1 - SETTLING));
      const to = await requestsOf(qmp);
      return (to.requests - from.requests) / ((to.ms - from.ms) / 1000);
    });
  }

  async end(): Promise<void> {
    this.#wake([...this.#plainPids(), ...this.#managedPids()]);
    this.#plain?.console.close();
    this.#plain?.qmp.close();
    this.#managed?.console.close();
    this.#managed?.qmp.close();
    await this.#plain?.guest.end();
  }

  // The methods and values from here on start the two guests.

  get #plainFolder(): string {
    return join(this.#cluster.folder, "plain");
  }

  async #bootPlain(image: string): Promise<{ guest: PlainGuest; console: GuestConsole; qmp: QmpClient }> {
    await mkdir(this.#plainFolder);
    const monitor = join(this.#plainFolder, "monitor");
    const vbds = ["root", "second"].map((name) => ({ name, path: join(this.#plainFolder, `${name}.img`) }));
    await copyFile(image, vbds[0]!.path);
    await FileBlockStore.create(vbds[1]!.path, { sizeBytes: this.#options.size }).close();
    const guest = await PlainGuest.boot({
      folder: this.#plainFolder,
      executable: this.#executable,
      acceleration: "tcg",
      vbds,
      kernelFolder: join(this.#host.dataDir, "kernels"),
      memoryBytes: FIO_MEMORY_BYTES,
      config: configOf(),
      arguments: monitorArguments(monitor),
    });
    const console = await GuestConsole.open(guest.current.serialPath);
    return { guest, console, qmp: await QmpClient.connect(monitor) };
  }

  async #bootManaged(image: string): Promise<{ id: string; console: GuestConsole; qmp: QmpClient }> {
    // The daemon uses the machine's own QMP socket.
    const monitor = join(this.#cluster.folder, "monitor");
    const { domain: id } = await this.#host.call("create", {
      name: DOMAIN,
      hypervisor: "qemu",
      memoryBytes: FIO_MEMORY_BYTES,
      vbds: [
        { name: "root", image },
        { name: "second", sizeBytes: this.#options.size },
      ],
      config: JSON.stringify({ ...configOf(), arguments: monitorArguments(monitor) }),
    });
    const console = await GuestConsole.open(join(this.#host.runDir, id, "serial"));
    await console.next(({ type }) => type === "status");
    return { id, console, qmp: await QmpClient.connect(monitor) };
  }

  get #host(): ClusterHost {
    return this.#cluster.host("A");
  }

  // The methods from here on give the whole machine to one guest, while the other one is paused.

  async #alone<T>(way: Way, work: () => Promise<T>): Promise<T> {
    this.#rest(way === "plain" ? this.#managedPids() : this.#plainPids());
    this.#wake(way === "plain" ? this.#plainPids() : this.#managedPids());
    return work();
  }

  #plainPids(): number[] {
    return processesOf(this.#plainFolder);
  }

  /** Returns the ids of the processes of the guest under Sojourn, and of the daemons. */
  #managedPids(): number[] {
    const plain = new Set(this.#plainPids());
    const daemons = this.#cluster.hosts.flatMap((host) => host.pids());
    const all = new Set([...daemons, ...processesOf(this.#cluster.folder)]);
    return [...all].filter((pid) => !plain.has(pid));
  }

  #rest(pids: readonly number[]): void {
    for (const pid of pids) process.kill(pid, "SIGSTOP");
  }

  #wake(pids: readonly number[]): void {
    for (const pid of pids) process.kill(pid, "SIGCONT");
  }

  // The methods from here on run fio in a guest.

  async #fill(console: GuestConsole): Promise<void> {
    await runFio(console, [`--filename=${DEVICE}`, "--rw=write", "--bs=1M", "--iodepth=4"]);
  }

  #job(): string[] {
    const { depth } = this.#options;
    const blocks = ["--rw=randrw", "--bs=4k", `--iodepth=${depth}`, "--norandommap"];
    return [`--filename=${DEVICE}`, ...blocks, "--time_based"];
  }

  async #measure(console: GuestConsole): Promise<Figures> {
    const { seconds } = this.#options;
    const pids = console === this.#plain?.console ? this.#plainPids() : this.#managedPids();
    const [meter, others] = [new ProcessMeter(() => pids), new OthersMeter(pids)];
    try {
      const figures = await runFio(console, [
        ...[...this.#job(), `--ramp_time=${RAMP_SECONDS}`, `--runtime=${seconds}`],
      ]);
      return { ...figures, cpuSeconds: meter.end(), othersCores: others.cores() };
    } finally {
      meter.end();
    }
  }

  // The methods from here on prepare the guest under Sojourn for each way of measuring.

  async #tracked<T>(work: () => Promise<T>): Promise<T> {
    await this.#isNative();
    const nodes = new Set((await this.#recording()).map(({ node }) => node));
    if (nodes.size !== 2) throw new Error(`QEMU tracks ${[...nodes].join(", ") || "nothing"}`);
    return work();
  }

  async #untracked<T>(work: () => Promise<T>): Promise<T> {
    for (let tries = TRIES; tries > 0; tries--) {
      await this.#isNative();
      const disabled = await this.#recording();
      await this.#switch("disable", disabled);
      const result = await work();
      // From time to time the daemon reads the bitmaps and starts new ones. If that has happened during the
      // measurement, repeat it.
      if ((await this.#recording()).length > 0) continue;
      await this.#switch("enable", disabled);
      return result;
    }
    throw new Error(`the daemon tracked again in ${TRIES} measurements`);
  }

  /**
   * Disables or enables the dirty bitmaps. While they are disabled, the guest's writes are not recorded, and a
   * migration would leave these writes out. So this domain must never complete a migration.
   */
  async #switch(way: "enable" | "disable", bitmaps: readonly Bitmap[]): Promise<void> {
    const actions = bitmaps.map((data) => ({ type: `block-dirty-bitmap-${way}` as const, data }));
    await this.#managed!.qmp.execute("transaction", { actions });
  }

  async #migrating<T>(work: () => Promise<T>): Promise<T> {
    await this.#isNative();
    const { seconds, size } = this.#options;
    // The first pass over the disk must last longer than the measurement. So limit the bandwidth until this pass
    // takes twice as long.
    const bandwidthMaxBytesPerSecond = Math.ceil(size / (2 * (RAMP_SECONDS + seconds + MARGIN_SECONDS)));
    // With a deadline, the migration does not begin with a point, so the disks go through the daemon at once.
    const options = { bandwidthMaxBytesPerSecond, withinSeconds: 3600 };
    let phase = "";
    const copying = Promise.withResolvers<void>();
    const migration = this.#host.call(
      "migrate",
      { domain: DOMAIN, to: "B", options },
      {
        onEvent: (progress) => {
          phase = progress.phase;
          if (phase === "pre-copy") copying.resolve();
        },
      },
    );
    const ended = migration.then(
      () => new Error("the migration ended while fio ran"),
      (error: unknown) => error,
    );
    await Promise.race([copying.promise, ended.then((error) => Promise.reject(error))]);
    const result = await work();
    const ways = await this.#ways();
    if (phase !== "pre-copy" || !ways.every((way) => way.includes("window"))) {
      throw new Error(`the migration was in ${phase}, the disks ${ways.join(" and ")}, when fio ended`);
    }
    await this.#host.call("cancel", { domain: DOMAIN });
    await ended;
    await this.#isNative();
    return result;
  }

  async #isNative(): Promise<void> {
    await until("the disks are native", async () => {
      const ways = await this.#ways();
      return ways.every((way) => way.includes("native")) ? true : undefined;
    });
  }

  async #ways(): Promise<string[]> {
    const { vbdFiles = [] } = await this.#host.call("show", { domain: DOMAIN });
    return vbdFiles.map(({ attachment }) => attachment);
  }

  async #recording(): Promise<Bitmap[]> {
    const nodes = await this.#managed!.qmp.execute("query-named-block-nodes", { flat: true });
    return nodes.flatMap(({ "node-name": node = "", "dirty-bitmaps": bitmaps = [] }) =>
      bitmaps.flatMap(({ name, recording }) => (recording && name !== undefined ? [{ node, name }] : [])),
    );
  }
}

/** Returns how many reads and writes the guest's disks have completed, and how long these took. */
async function requestsOf(qmp: QmpClient): Promise<{ requests: number; ms: number }> {
  const text = await qmp.execute("human-monitor-command", { "command-line": "info blockstats" });
  const counts = [...text.matchAll(/(?:rd|wr)_operations=(\d+)/g)].map(([, count]) => Number(count));
  return { requests: counts.reduce((sum, count) => sum + count, 0), ms: performance.now() };
}

async function isBusy(qmp: QmpClient): Promise<true | undefined> {
  const { requests } = await requestsOf(qmp);
  await pause(TURN_MS);
  return (await requestsOf(qmp)).requests > requests + 100 ? true : undefined;
}

/** Returns the settings of a guest whose only work is fio. */
function configOf(): Record<string, unknown> {
  const idle = { hotMemory: 1 << 20, pagesPerSecond: 0, blocksPerSecond: 0, filesPerSecond: 0 };
  const { append, ...config } = guestConfig(idle, "");
  return { ...config, nics: [], append: `${append} work.beat_ms=0` };
}

function monitorArguments(path: string): string[] {
  return ["-qmp", `unix:${path},server=on,wait=off`];
}
