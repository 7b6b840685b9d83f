/**
 * `npm run bench -- backups`: what a night's backup costs if 1 % of the data changes in scattered blocks, beside restic.
 * Each backup and restore is a command of the built package. Run it with a TMPDIR on a real disk.
 */

import { existsSync, readdirSync } from "node:fs";
import { rm } from "node:fs/promises";
import { join } from "node:path";
import { Command } from "commander";
import { integer, size } from "../../node/cli/arguments.ts";
import { formatTable } from "../../node/cli/output.ts";
import type { FolderBackup } from "../../node/contract/api.ts";
import { formatSize } from "../../node/system/sizes.ts";
import { DAY_MS } from "../../protocol/backup-schedule.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { occupiedBytes } from "../../storage/files/path-size.ts";
import { Cluster } from "../harness/cluster.ts";
import { buildPackage } from "../harness/executable.ts";
import { median } from "../harness/figures/statistics.ts";
import { ChangingVm, imageOf, PIECE_BYTES } from "./backups/changing-vm.ts";
import { type Cost, sojourn, timed, uncache } from "./backups/commands.ts";
import { formatSettings } from "./settings.ts";

type Options = { size: number; nights: number; rounds: number };
type Night = Cost & FolderBackup & { addedBytes: number };
type State = { point: string; isIn(path: string): Promise<boolean> };
/** `measured` may be at most `aim` × `base`. */
type Row = { name: string; measured: number; base: number; text(value: number): string; aim: number };

/** The nights after the first one in which restic runs too, and those in which the smaller VM is backed up too. */
const NIGHTS = { restic: 2, smaller: 3 };
/** The first night, and those after `start` and after the move, come on top. */
const NIGHTS_MIN = NIGHTS.restic + NIGHTS.smaller + 3;
const CHANGED_SHARE = 0.01;
const SMALLER = 10;
/** Random data does not compress. From 0.16.4 on, restic also reads back what it stores, unless it is told not to. */
const RESTIC_TUNING = ["--compression=off", "--pack-size=64", "--no-extra-verify"];

export async function runBackups(args: readonly string[]): Promise<boolean> {
  const options = new Command("npm run bench -- backups")
    .option("--size <size>", "the VM's data", size, 8 * 2 ** 30)
    .option("--nights <n>", "the folder gets a state in each", integer({ min: NIGHTS_MIN, max: 100 }), 30)
    .option("--rounds <n>", "the time of a restore is the median of so many", integer({ min: 1 }), 1)
    .parse(args, { from: "user" })
    .opts<Options>();
  const restic = (await timed(["restic", "version"])).stdout.trim();
  const { stdout: help } = await timed(["restic", "backup", "--help"]);
  const tuning = RESTIC_TUNING.filter((option) => help.includes(option.split("=")[0]!));
  await buildPackage();
  const cluster = await Cluster.start({ names: ["alpha", "beta"], build: "built" });
  const rows = await new Nights(cluster, options).measure(tuning).finally(() => cluster.stop());
  const figures = Object.entries<(row: Row) => string>({
    MEASURED: ({ measured, text }) => text(measured),
    "DIVIDED BY": ({ base, text }) => text(base),
    RATIO: ({ measured, base }) => (measured / base).toFixed(3),
    AIM: ({ aim }) => `${aim}`,
    MET: (row) => (isMet(row) ? "yes" : "NO"),
  }).map(([title, cell]) => ({ title, cell, align: "right" as const }));
  process.stdout.write(formatTable([{ title: "", cell: ({ name }: Row) => name }, ...figures], rows));
  process.stdout.write("Each restored disk had every byte that the VM had in its night.\n");
  process.stdout.write(
    formatSettings({
      sojourn: `backup --to --keep ${options.nights}; beside restic, it also checks a day's slice of its folder`,
      restic: `backup of the VM's image, with ${tuning.join(" ")}; ${restic}`,
      both: `${formatSize(options.size)} of random data; times are whole commands, with no image in the page cache`,
    }),
  );
  return rows.every(isMet);
}

class Nights {
  readonly #cluster: Cluster;
  readonly #options: Options;
  readonly #changedBlocks: number;
  /** The nights of the larger VM so far. */
  readonly #nights: Night[] = [];
  #aheadMs = 0;

  constructor(cluster: Cluster, options: Options) {
    this.#cluster = cluster;
    this.#options = options;
    this.#changedBlocks = Math.ceil((CHANGED_SHARE * options.size) / BLOCK_SIZE_BYTES);
  }

  async measure(resticOptions: readonly string[]): Promise<Row[]> {
    const [alpha, beta] = [this.#cluster.host("alpha"), this.#cluster.host("beta")];
    const vm = await ChangingVm.create(alpha, "web", inPieces(this.#options.size));
    const oldest = { point: (await this.#pass(vm)).point, isIn: vm.remember() };
    const time = await this.#besideRestic(vm, resticOptions);
    const growth = await this.#besideSmaller(vm);
    while (this.#nights.length < this.#options.nights - 2) await this.#pass(vm);
    const mostBytes = Math.max(...this.#nights.slice(1).map(({ readBytes }) => readBytes));
    // The changes come first, so that their record has to survive the event.
    const restarted = await this.#pass(vm, async () => {
      await alpha.call("stop", { domain: vm.name });
      await alpha.call("start", { domain: vm.name });
    });
    const moved = await this.#pass(vm, async () => {
      await alpha.call("migrate", { domain: vm.name, to: beta.name });
      vm.host = beta;
    });
    const added = this.#nights.slice(1).map(({ addedBytes }) => addedBytes);
    const changes = { base: this.#changedBlocks * BLOCK_SIZE_BYTES, text: formatSize, aim: 1.1 };
    return [
      time,
      { name: "most bytes read ÷ the changes", measured: mostBytes, ...changes },
      { name: "… after stop and start", measured: restarted.readBytes, ...changes },
      { name: "… after a move", measured: moved.readBytes, ...changes },
      { name: "mean space for a night ÷ the changes", measured: sum(added) / added.length, ...changes },
      await this.#restores(vm, [oldest, { point: moved.point, isIn: vm.remember() }]),
      ...growth,
    ];
  }

  async #besideRestic(vm: ChangingVm, options: readonly string[]): Promise<Row> {
    const [folder, image] = [join(this.#cluster.folder, "restic"), await imageOf(vm.host, vm.name)];
    const env = {
      RESTIC_REPOSITORY: join(folder, "repository"),
      RESTIC_CACHE_DIR: join(folder, "cache"),
      RESTIC_PASSWORD: "benchmark",
    };
    const backUp = async (): Promise<number> => {
      await uncache([image]);
      const { seconds, stdout } = await timed(
        ["restic", "backup", "--json", "--quiet", ...options, image],
        env,
      );
      if (!stdout.includes('"files_unmodified":0'))
        throw new Error(`restic has skipped the image: ${stdout}`);
      process.stderr.write(`restic: ${inSeconds(seconds)}\n`);
      return seconds;
    };
    await timed(["restic", "init"], env);
    await backUp();
    const [ours, restics]: [number[], number[]] = [[], []];
    for (let left = NIGHTS.restic; left > 0; left--) {
      this.#aheadMs += DAY_MS;
      ours.push((await this.#pass(vm, () => this.#uncache(vm))).seconds);
      restics.push(await backUp());
    }
    await rm(folder, { recursive: true });
    const name = "time of a night ÷ restic's";
    return { name, measured: median(ours), base: median(restics), text: inSeconds, aim: 0.1 };
  }

  /** No day passes between these nights, so both VMs check the smallest slice. Each has a daemon of its own. */
  async #besideSmaller(vm: ChangingVm): Promise<Row[]> {
    const sizeBytes = inPieces(this.#options.size / SMALLER);
    const small = await ChangingVm.create(this.#cluster.host("beta"), "small", sizeBytes);
    await this.#night(small, 0);
    const [larger, smaller]: [Night[], Night[]] = [[], []];
    for (let night = 1; night <= NIGHTS.smaller; night++) {
      larger.push(await this.#pass(vm, () => this.#uncache(vm)));
      smaller.push(await this.#night(small, night, () => this.#uncache(small)));
    }
    const ratioOf = (key: keyof Cost) => {
      const [measured = 0, base = 0] = [larger, smaller].map((all) => median(all.map((night) => night[key])));
      return { measured, base, aim: 2 };
    };
    return [
      { name: "time ÷ that with a tenth of the disk", ...ratioOf("seconds"), text: inSeconds },
      { name: "… memory of the command and the daemon", ...ratioOf("peakBytes"), text: formatSize },
    ];
  }

  /** Throws if a restored disk differs from its state. */
  async #restores(vm: ChangingVm, states: readonly [oldest: State, newest: State]): Promise<Row> {
    // The VM's new host checks the copy that has arrived, which would slow a restore there.
    const host = this.#cluster.host("alpha");
    await vm.host.stop();
    const times: [number[], number[]] = [[], []];
    for (let round = 0; round < this.#options.rounds; round++) {
      for (const [index, { point, isIn }] of states.entries()) {
        const domain = `restored-${round}-${index}`;
        await uncache(this.#filesOf(vm));
        const from = ["--from", this.#folderOf(vm), "--point", point];
        const { seconds } = await sojourn<object>(host, [
          "restore",
          vm.name,
          ...from,
          "--as",
          domain,
          "--yes",
        ]);
        process.stderr.write(`restore of ${point}: ${inSeconds(seconds)}\n`);
        times[index]!.push(seconds);
        const image = await imageOf(host, domain);
        if (!(await isIn(image)))
          throw new Error(`the restored point ${point} differs from the VM of its night`);
        await rm(image);
      }
    }
    const name = `restoring the oldest of ${this.#nights.at(-1)!.olderStates!.length + 1} states ÷ the newest`;
    return { name, measured: median(times[0]), base: median(times[1]), text: inSeconds, aim: 1.5 };
  }

  async #pass(vm: ChangingVm, beforeBackup?: () => Promise<void>): Promise<Night> {
    this.#nights.push(await this.#night(vm, this.#nights.length, beforeBackup));
    return this.#nights.at(-1)!;
  }

  /** Nothing changes before night 0. */
  async #night(vm: ChangingVm, number: number, beforeBackup?: () => Promise<void>): Promise<Night> {
    if (number > 0) await vm.change(number, this.#changedBlocks);
    await beforeBackup?.();
    const space = (): number => sum(this.#filesOf(vm).map(occupiedBytes));
    const before = space();
    const words = ["backup", vm.name, "--to", this.#folderOf(vm), "--keep", `${this.#options.nights}`];
    const made = await sojourn<FolderBackup>(vm.host, words, this.#aheadMs);
    const addedBytes = space() - before;
    const [read, checked, added] = [made.readBytes, made.checkedBytes, addedBytes].map(formatSize);
    process.stderr.write(
      `${vm.name}, night ${number + 1}: ${inSeconds(made.seconds)}; read ${read}, checked ${checked}, added ${added}\n`,
    );
    return { ...made, addedBytes };
  }

  async #uncache(vm: ChangingVm): Promise<void> {
    await uncache([await imageOf(vm.host, vm.name), ...this.#filesOf(vm)]);
  }

  #folderOf({ name }: ChangingVm): string {
    return join(this.#cluster.folder, `backup-of-${name}`);
  }

  #filesOf(vm: ChangingVm): string[] {
    const folder = this.#folderOf(vm);
    return existsSync(folder) ? readdirSync(folder).map((file) => join(folder, file)) : [];
  }
}

function isMet({ measured, base, aim }: Row): boolean {
  return measured <= aim * base;
}

function inPieces(bytes: number): number {
  return Math.ceil(bytes / PIECE_BYTES) * PIECE_BYTES;
}

function inSeconds(seconds: number): string {
  return `${seconds.toFixed(2)} s`;
}

function sum(values: readonly number[]): number {
  return values.reduce((total, value) => total + value, 0);
}
