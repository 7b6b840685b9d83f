/**
 * `npm run bench -- guest-io`: what a fast guest's disk delivers at rest, during a recovery point and during a migration,
 * and during QEMU's own jobs. One QEMU and one guest serve all rows, which take turns in each round.
 */

import { execFile } from "node:child_process";
import { rm, truncate, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { Command } from "commander";
import { integer } from "../../node/cli/arguments.ts";
import { type Column, formatTable } from "../../node/cli/output.ts";
import type { MigrateOptions } from "../../node/contract/api.ts";
import { nativeOptions } from "../../node/hypervisors/qmp/vbd-nodes.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { dropPageCache } from "../../storage/files/page-cache.ts";
import { Cluster, type ClusterHost } from "../harness/cluster.ts";
import { median } from "../harness/figures/statistics.ts";
import { StatusLine } from "../harness/status-line.ts";
import { until } from "../harness/waiting.ts";
import { type Check, check } from "../labs/tour/checks.ts";
import { IoGuest, ioQemu, type Load } from "./io-guest.ts";

type Options = { rounds: number; short?: boolean; json?: boolean };
type Stage = { guest: IoGuest; cluster: Cluster; owner: ClusterHost };

/** `begin` resolves when the copy runs. It returns a function that ends the copy, and throws if that has ended by itself. */
type Way = { name: string; hasAim?: true; begin(stage: Stage): Promise<() => Promise<void>> };

/** `samples`: the IOPS for each of `LOADS`. */
type Row = { way: Way; samples: number[][]; wasOnDaemon: boolean };

const DOMAIN = "web";
const LINK_BYTES_PER_SECOND = 2 << 20;
const SAMPLE_MS = 400;
const SAMPLES = 3;
const SHORT_ROUNDS = 2;
const SHARE_MIN = 0.9;

/** 1 GiB of data, 32 MiB of data, and 16 GiB of holes. The copies stay within the 128 MiB before these. */
const BIG = { first: 32_768, bits: 18 };
const HOT = { first: 294_912, bits: 13 };
const WIDE = { first: 524_288, bits: 22 };
const SIZES = { dataBytes: 1184 * 2 ** 20, sizeBytes: 18 * 2 ** 30 };

const LOADS: readonly (Load & { title: string })[] = [
  { title: "WRITE 1", kind: "w", depth: 1, area: HOT },
  { title: "WRITE 32", kind: "w", depth: 32, area: HOT },
  { title: "READ 1", kind: "r", depth: 1, area: HOT },
  { title: "READ 32", kind: "r", depth: 32, area: HOT },
  { title: "FLUSHED", kind: "f", depth: 1, area: HOT },
  { title: "COLD READ", kind: "r", depth: 32, area: BIG, count: 16_384 },
  { title: "FIRST WRITE", kind: "w", depth: 32, area: BIG, count: 4096 },
  { title: "SCATTERED", kind: "w", depth: 32, area: WIDE, count: 4096 },
];

const WAYS: readonly Way[] = [
  { name: "at rest", begin: async () => async () => undefined },
  { name: "QEMU's mirror", begin: (stage) => beginJob(stage, "blockdev-mirror") },
  { name: "QEMU's backup", begin: (stage) => beginJob(stage, "blockdev-backup") },
  { name: "a point", hasAim: true, begin: beginPoint },
  { name: "pre-copy", hasAim: true, begin: (stage) => beginMigration(stage, {}) },
  // The first pass never ends here, so the guest is not slowed.
  { name: "through the daemon", begin: (stage) => beginMigration(stage, { writeSlowdownMax: 0.5 }) },
];

const run = promisify(execFile);

export async function runGuestIo(argv: readonly string[]): Promise<boolean> {
  const options = parse(argv);
  const status = new StatusLine(process.stderr);
  const qemu = await ioQemu((what) => status.update(what));
  status.update("starting three daemons and the guest");
  const cluster = await Cluster.start({ names: ["A", "B", "C"], config: { qemu } });
  const rows = WAYS.map((way): Row => ({ way, samples: LOADS.map(() => []), wasOnDaemon: false }));
  let guest: IoGuest | undefined;
  try {
    guest = await IoGuest.boot(qemu, join(cluster.folder, "disk"), SIZES);
    const stage = { guest, cluster, owner: cluster.host("A") };
    await guest.register(stage.owner, DOMAIN);
    for (let round = 1; round <= (options.short ? SHORT_ROUNDS : options.rounds); round++) {
      for (const row of rows) {
        status.update(`round ${round}: ${row.way.name}`);
        await measure(stage, row);
      }
    }
  } finally {
    status.end();
    guest?.stop();
    await cluster.stop();
  }
  const checks = rows.filter(({ way }) => way.hasAim).map((row) => checkOf(row, rows[0]!));
  const lines = checks.map(({ ok, name, detail }) => `${ok ? "ok" : "FAILED"}: ${name}: ${detail}\n`);
  process.stdout.write(
    options.json
      ? `${JSON.stringify({ loads: LOADS, rows, checks })}\n`
      : `thousands of IOPS of 4 KiB\n${formatTable(COLUMNS, rows)}${lines.join("")}`,
  );
  return checks.every(({ ok }) => ok);
}

async function measure(stage: Stage, row: Row): Promise<void> {
  const { guest } = stage;
  const end = await row.way.begin(stage);
  await run("sync", ["--data", guest.disk]);
  await dropPageCache(guest.disk);
  await guest.run({ kind: "w", depth: 32, area: HOT, count: 2 ** HOT.bits });
  for (const [index, load] of LOADS.entries()) {
    if (load.kind === "f") await run("sync", ["--data", guest.disk]);
    for (let sample = 0; sample < SAMPLES; sample++)
      row.samples[index]!.push(await guest.run(load, SAMPLE_MS));
    row.wasOnDaemon ||= await guest.isOnDaemon();
  }
  await end();
  await guest.untilDirect();
  // Each row begins with the same holes. No copy is kept, so the daemon need not hear of this.
  const [offset, length] = [WIDE.first, 2 ** WIDE.bits].map((blocks) => blocks * BLOCK_SIZE_BYTES);
  await run("fallocate", ["--punch-hole", `--offset=${offset}`, `--length=${length}`, guest.disk]);
}

async function beginJob(
  { guest }: Stage,
  command: "blockdev-mirror" | "blockdev-backup",
): ReturnType<Way["begin"]> {
  const { qmp } = guest;
  const path = `${guest.disk}.target`;
  await writeFile(path, "");
  await truncate(path, SIZES.sizeBytes);
  await qmp.execute("blockdev-add", nativeOptions("target", { path, isDevice: false, keepsSpace: false }));
  const job = {
    "job-id": "job",
    device: "vbd0",
    target: "target",
    sync: "full",
    speed: LINK_BYTES_PER_SECOND,
  } as const;
  await qmp.execute(command, job);
  return async () => {
    await qmp.execute("job-cancel", { id: "job" });
    await until("QEMU's job ends", async () => (await qmp.execute("query-jobs")).length === 0 || undefined);
    await qmp.execute("blockdev-del", { "node-name": "target" });
    await rm(path);
  };
}

async function beginPoint(stage: Stage): ReturnType<Way["begin"]> {
  const { owner } = stage;
  const bandwidth = [{ bytesPerSecond: LINK_BYTES_PER_SECOND }];
  const isSending = async (): Promise<boolean> => {
    const [replica] = (await owner.call("show", { domain: DOMAIN })).protection ?? [];
    return replica?.leftBytes !== undefined;
  };
  await owner.call("protect", { domain: DOMAIN, host: "B", everyMs: 3_600_000, bandwidth });
  await until("the point is being sent", async () => (await isSending()) || undefined);
  return async () => {
    if (!(await isSending())) throw new Error("the point has ended too early");
    await owner.call("unprotect", { domain: DOMAIN });
    await purgeCopy(stage);
  };
}

async function beginMigration(stage: Stage, more: MigrateOptions): ReturnType<Way["begin"]> {
  const { owner } = stage;
  const copying = Promise.withResolvers<void>();
  const options = { ...more, bandwidthMaxBytesPerSecond: LINK_BYTES_PER_SECOND };
  const migration = owner.call(
    "migrate",
    { domain: DOMAIN, to: "C", options },
    {
      onEvent: ({ phase, sentBytes }) =>
        void (phase === "pre-copy" && sentBytes > 1 << 20 && copying.resolve()),
    },
  );
  await Promise.race([copying.promise, migration]);
  return async () => {
    await owner.call("cancel", { domain: DOMAIN });
    const outcome = await migration.catch(({ code }: { code?: string }) => code);
    if (outcome !== "MIGRATION_CANCELLED") throw new Error("the migration has ended too early");
  };
}

/** Makes the next copy a first one too. The other host refuses until it has closed the last one. */
async function purgeCopy({ cluster }: Stage): Promise<void> {
  const purge = (): Promise<unknown> => cluster.host("B").call("purge", { domain: DOMAIN });
  await until("the copy is deleted", () => purge().catch(() => undefined));
}

function checkOf({ way, samples }: Row, rest: Row): Check {
  const shares = samples.map((each, index) => median(each) / median(rest.samples[index]!));
  const detail = `${shares.map((share) => share.toFixed(2)).join(" ")} of the IOPS at rest`;
  return check(way.name, Math.min(...shares) >= SHARE_MIN, detail);
}

const COLUMNS: readonly Column<Row>[] = [
  { title: "DURING", cell: ({ way }) => way.name },
  { title: "PATH", cell: ({ wasOnDaemon }) => (wasOnDaemon ? "daemon" : "direct") },
  ...LOADS.map(({ title }, index): Column<Row> => {
    return { title, align: "right", cell: ({ samples }) => (median(samples[index]!) / 1000).toFixed(1) };
  }),
];

function parse(argv: readonly string[]): Options {
  return new Command("guest-io")
    .description("a fast guest's IOPS at rest, during a point and a migration, and during QEMU's own jobs")
    .option("--rounds <n>", "how often each row is measured", integer({ min: 1, max: 100 }), 5)
    .option("--short", `${SHORT_ROUNDS} rounds`)
    .option("--json", "one JSON object, with every sample")
    .parse(argv, { from: "user" })
    .opts<Options>();
}
