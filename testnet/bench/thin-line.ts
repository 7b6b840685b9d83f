/**
 * `npm run bench -- thin-line`: points over a link of 20 Mbit/s with 50 ms. A guest that writes 5 Mbit/s must get its points
 * in time, for hardly more bytes than have changed. A guest that writes more than the link takes must keep its speed, and
 * `show` must say that its copy is behind. A QEMU guest that writes half of what the link takes must use its own disk nearly
 * all the time. Needs root, for network namespaces.
 */

import { execFile } from "node:child_process";
import { join } from "node:path";
import { promisify } from "node:util";
import { Command } from "commander";
import { duration, integer } from "../../node/cli/arguments.ts";
import { formatDuration } from "../../node/cli/format.ts";
import { type Column, formatTable } from "../../node/cli/output.ts";
import type { Protection } from "../../node/contract/api.ts";
import { formatSize } from "../../node/system/sizes.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { Cluster, type ClusterHost } from "../harness/cluster.ts";
import { guestFigures, guestIsFilled } from "../harness/guest.ts";
import { StatusLine } from "../harness/status-line.ts";
import { countDiffering, readBlockSums } from "../harness/vbd-blocks.ts";
import { pause, until } from "../harness/waiting.ts";
import { FaultLog } from "../labs/faults/stage.ts";
import { type Check, check } from "../labs/tour/checks.ts";
import { IoGuest, ioQemu } from "./io-guest.ts";
import { FarLink } from "./wan/far-link.ts";

type Options = { every: number; points: number; onlyQemu?: boolean; json?: boolean };
type Written = { bytesWritten: number; uptimeMs: number };
type Stage = { owner: ClusterHost; keeper: ClusterHost; link: FarLink; say(what: string): void };

/** `linkBytes`: all that the owner's network card has sent since the last point, with TCP's headers and the cluster's own talk. */
type Row = {
  name: string;
  afterMs: number;
  tookMs: number;
  changedBytes: number;
  linkBytes: number;
  guestBitsPerSecond: number;
};

const LINK = { bitsPerSecond: 20e6, roundTripMs: 50 };
const BYTES_OF_CHANGED_MAX = 1.05;
const SPEED_MIN = 0.9;
/** A point may begin this much later than it is due. */
const LATE_SHARE_MAX = 1.1;
const HEAVY_EVERY_MS = 10_000;
const WHOLE = "destination-point-whole";
const POINT_MS_MAX = 300_000;
const POLL_MS = 250;

/** These write about 5 and 60 Mbit/s. */
const LIGHT = { workload: "web", opsPerSecond: 75, wholeBlocks: true, fillBytes: 8 << 20 };
const HEAVY = { workload: "diabolical", opsPerSecond: 200, wholeBlocks: true, fillBytes: 48 << 20 };

/** The QEMU guest writes 10 Mbit/s: four fifths all over 512 MiB, and one fifth to the same 4 MiB. */
const QEMU_LOADS = [
  { kind: "x", depth: 4, area: { first: 4096, bits: 17 }, count: 49 },
  { kind: "x", depth: 4, area: { first: 1024, bits: 10 }, count: 12 },
] as const;
const QEMU_LOADS_EVERY_MS = 200;
const QEMU_BYTES_OF_CHANGED_MAX = 1.1;
const DAEMON_SHARE_MAX = 0.05;
const PATH_POLL_MS = 20;

export async function runThinLine(argv: readonly string[]): Promise<boolean> {
  const options = parse(argv);
  const status = new StatusLine(process.stderr);
  const qemu = await ioQemu((what) => status.update(what));
  const link = new FarLink(["A", "B"], LINK);
  link.start();
  status.update("starting two daemons");
  const cluster = await Cluster.start({
    names: ["A", "B"],
    config: { qemu },
    place: (name) => link.place(name),
  });
  try {
    const stage = {
      owner: cluster.host("A"),
      keeper: cluster.host("B"),
      link,
      say: (what: string) => status.update(what),
    };
    const tested = options.onlyQemu ? undefined : await testGuests(stage, options);
    const guest = await IoGuest.boot(qemu, join(cluster.folder, "disk"), {
      dataBytes: 8 << 20,
      sizeBytes: 1 << 30,
    });
    const direct = await qemuGuest(stage, guest, options).finally(() => guest.stop());
    status.end();
    const rows = [...(tested?.rows ?? []), ...direct.rows];
    const checks = [...(tested?.checks ?? []), ...direct.checks];
    const lines = checks.map(({ ok, name, detail }) => `${ok ? "ok" : "FAILED"}: ${name}: ${detail}\n`);
    process.stdout.write(
      options.json
        ? `${JSON.stringify({ rows, heavy: tested?.heavy, checks })}\n`
        : formatTable(COLUMNS, rows) + lines.join(""),
    );
    return checks.every(({ ok }) => ok);
  } finally {
    status.end();
    await cluster.stop();
    link.stop();
  }
}

async function testGuests(
  stage: Stage,
  options: Options,
): Promise<{ rows: Row[]; heavy: object; checks: Check[] }> {
  const rows = await lightGuest(stage, options);
  const heavy = await heavyGuest(stage);
  const ofChanged = ofChangedIn(rows);
  const longestMs = Math.max(...rows.map(({ afterMs }) => afterMs));
  const mbit = (bitsPerSecond: number): string => `${(bitsPerSecond / 1e6).toFixed(1)} Mbit/s`;
  const checks = [
    check(
      "the points hold",
      longestMs <= options.every * LATE_SHARE_MAX,
      `at most ${formatDuration(longestMs)} apart`,
    ),
    check("the bytes", ofChanged <= BYTES_OF_CHANGED_MAX, `${ofChanged.toFixed(3)} × what changed`),
    check(
      "a faster guest keeps its speed",
      heavy.during >= heavy.before * SPEED_MIN,
      `${mbit(heavy.before)} before, ${mbit(heavy.during)} with points`,
    ),
    check(
      "`show` says that its replica is behind",
      heavy.late !== undefined,
      heavy.late ?? "it says nothing",
    ),
  ];
  return { rows, heavy, checks };
}

function ofChangedIn(rows: readonly Row[]): number {
  const sum = (key: "linkBytes" | "changedBytes"): number => rows.reduce((all, row) => all + row[key], 0);
  return sum("linkBytes") / sum("changedBytes");
}

async function qemuGuest(
  stage: Stage,
  guest: IoGuest,
  options: Options,
): Promise<{ rows: Row[]; checks: Check[] }> {
  const domain = "qemu";
  stage.say("the first copy of a QEMU guest that writes 10 Mbit/s");
  await guest.register(stage.owner, domain);
  const now = { bytesWritten: 0, onDaemonMs: 0, uptimeMs: performance.now() };
  const atPoints: (typeof now)[] = [];
  let isOver = false;
  const write = async (): Promise<void> => {
    for (let dueMs = performance.now(); !isOver; dueMs += QEMU_LOADS_EVERY_MS) {
      await pause(Math.max(0, dueMs - performance.now()));
      for (const load of QEMU_LOADS) {
        await guest.run(load);
        now.bytesWritten += load.count * BLOCK_SIZE_BYTES;
      }
    }
  };
  const watch = async (): Promise<void> => {
    while (!isOver) {
      await pause(PATH_POLL_MS);
      if (await guest.isOnDaemon()) now.onDaemonMs += performance.now() - now.uptimeMs;
      now.uptimeMs = performance.now();
    }
  };
  const written = async (): Promise<Written> => {
    atPoints.push({ ...now });
    return atPoints.at(-1)!;
  };
  const measured = measurePoints(stage, { domain, written }, options).finally(() => (isOver = true));
  const [rows] = await Promise.all([measured, write(), watch()]);
  stage.say("a last point of the idle guest");
  const idleAtMs = Date.now();
  await stage.owner.call("protect", { domain, host: stage.keeper.name, everyMs: HEAVY_EVERY_MS });
  await untilShown(
    stage.owner,
    domain,
    ({ point }) => (point && Date.parse(point.at) > idleAtMs) || undefined,
  );
  await endReplication(stage, domain);
  const [first, last] = [atPoints[0]!, atPoints.at(-1)!];
  const share = (last.onDaemonMs - first.onDaemonMs) / (last.uptimeMs - first.uptimeMs);
  const ofChanged = ofChangedIn(rows);
  const checks = [
    check(
      "QEMU's disk goes through the daemon",
      share < DAEMON_SHARE_MAX,
      `${(100 * share).toFixed(1)} % of the time`,
    ),
    check("QEMU's bytes", ofChanged <= QEMU_BYTES_OF_CHANGED_MAX, `${ofChanged.toFixed(3)} × what changed`),
  ];
  return { rows, checks };
}

async function lightGuest(stage: Stage, options: Options): Promise<Row[]> {
  const { owner, say } = stage;
  const domain = "light";
  say("the first copy of a guest that writes 5 Mbit/s");
  await create(owner, domain, LIGHT);
  const rows = await measurePoints(stage, { domain, written: () => guestFigures(owner, domain) }, options);
  await owner.call("stop", { domain });
  await untilShown(owner, domain, ({ isLast }) => isLast);
  await endReplication(stage, domain);
  return rows;
}

/** Throws unless the replica equals the VM's disk. */
async function endReplication({ owner, keeper }: Stage, domain: string): Promise<void> {
  const differing = countDiffering(await sumsOn(owner, domain), await sumsOn(keeper, domain));
  if (differing > 0) throw new Error(`the replica of ${domain} differs in ${differing} blocks`);
  await owner.call("unprotect", { domain });
}

/** Starts the replication, and measures the points after the first. Calls `written` at each, also at the first. */
async function measurePoints(
  { owner, keeper, link, say }: Stage,
  { domain, written }: { domain: string; written(): Promise<Written> },
  { every, points }: Options,
): Promise<Row[]> {
  const hold = async (): Promise<FaultLog> => {
    const log = new FaultLog(keeper);
    await keeper.call("arm-fault", { point: WHOLE, action: "stall:600000" });
    return log;
  };
  let held = await hold();
  await owner.call("protect", { domain, host: keeper.name, everyMs: every });
  // The copy's host waits at each whole point while its file is read, so that no later point changes it.
  const next = async () => {
    await held.fired(WHOLE, every + POINT_MS_MAX);
    const [wholeMs, sentBytes, guest] = [Date.now(), await sentBy(link), await written()];
    const copies = await keeper.call("points", { domain });
    const { name, at } = copies.find(({ host }) => host === keeper.hostId)!.point!;
    const sums = await sumsOn(keeper, domain);
    await keeper.call("arm-fault", { point: WHOLE, action: "release" });
    held = await hold();
    return { name, atMs: Date.parse(at), wholeMs, sentBytes, guest, sums };
  };
  const rows: Row[] = [];
  for (let last = await next(); rows.length < points; ) {
    say(`point ${rows.length + 1} of ${points}`);
    const now = await next();
    rows.push({
      name: `${domain} ${now.name}`,
      afterMs: now.atMs - last.atMs,
      tookMs: now.wholeMs - now.atMs,
      changedBytes: countDiffering(last.sums, now.sums) * BLOCK_SIZE_BYTES,
      linkBytes: now.sentBytes - last.sentBytes,
      guestBitsPerSecond: rateOf(last.guest, now.guest),
    });
    last = now;
  }
  await keeper.call("arm-fault", { point: WHOLE, action: "release" });
  return rows;
}

async function sumsOn(host: ClusterHost, domain: string): ReturnType<typeof readBlockSums> {
  const { vbdFiles = [] } = await host.call("show", { domain });
  return readBlockSums(vbdFiles[0]!.path);
}

/** Returns the guest's rate of writes without points and with them, in bits per second, and what `show` says of the copy. */
async function heavyGuest({
  owner,
  keeper,
  say,
}: Stage): Promise<{ before: number; during: number; late?: string }> {
  const domain = "heavy";
  say("a guest that writes more than the link takes");
  await create(owner, domain, HEAVY);
  // The guest writes in phases, so its operations count here: their rate is constant.
  const first = await guestFigures(owner, domain);
  await pause(HEAVY_EVERY_MS);
  const second = await guestFigures(owner, domain);
  await owner.call("protect", { domain, host: keeper.name, everyMs: HEAVY_EVERY_MS });
  await untilShown(owner, domain, ({ point }) => point);
  await pause(HEAVY_EVERY_MS * LATE_SHARE_MAX);
  const { late } = await untilShown(owner, domain, (copy) => copy);
  const third = await guestFigures(owner, domain);
  await owner.call("unprotect", { domain });
  await owner.call("stop", { domain });
  const bitsPerOperation =
    (8 * (third.bytesWritten - first.bytesWritten)) / (operationsOf(third) - operationsOf(first));
  const rate = (from: typeof first, to: typeof first): number =>
    (bitsPerOperation * 1000 * (operationsOf(to) - operationsOf(from))) / (to.uptimeMs - from.uptimeMs);
  return { before: rate(first, second), during: rate(second, third), ...(late !== undefined && { late }) };
}

function operationsOf({ reads, writes }: { reads: number; writes: number }): number {
  return reads + writes;
}

function rateOf(from: Written, to: Written): number {
  return (8000 * (to.bytesWritten - from.bytesWritten)) / (to.uptimeMs - from.uptimeMs);
}

async function create(host: ClusterHost, name: string, config: object): Promise<void> {
  const vbds = [{ name: "root", sizeBytes: 1 << 30 }];
  await host.call("create", {
    name,
    hypervisor: "wasm",
    memoryBytes: 32 << 20,
    vbds,
    config: JSON.stringify(config),
  });
  await guestIsFilled(host, { domain: name, onFigures: () => undefined });
}

function untilShown<T>(
  host: ClusterHost,
  domain: string,
  look: (copy: Protection) => T | undefined,
): Promise<T> {
  const shown = async (): Promise<T | undefined> => {
    const [copy] = (await host.call("show", { domain })).protection ?? [];
    return (copy && look(copy)) ?? pause(POLL_MS).then(() => undefined);
  };
  return until(`a point of ${domain}`, shown, { timeoutMs: POINT_MS_MAX });
}

async function sentBy(link: FarLink): Promise<number> {
  const [command = "", ...args] = [
    ...link.place("A").within,
    "cat",
    "/sys/class/net/eth0/statistics/tx_bytes",
  ];
  return Number((await promisify(execFile)(command, args)).stdout);
}

const COLUMNS: readonly Column<Row>[] = [
  { title: "POINT", cell: ({ name }) => name },
  { title: "AFTER", align: "right", cell: ({ afterMs }) => formatDuration(afterMs) },
  { title: "TOOK", align: "right", cell: ({ tookMs }) => formatDuration(tookMs) },
  {
    title: "GUEST MBIT/S",
    align: "right",
    cell: ({ guestBitsPerSecond }) => (guestBitsPerSecond / 1e6).toFixed(1),
  },
  { title: "CHANGED", align: "right", cell: ({ changedBytes }) => formatSize(changedBytes) },
  { title: "ON THE LINK", align: "right", cell: ({ linkBytes }) => formatSize(linkBytes) },
  {
    title: "OF CHANGED",
    align: "right",
    cell: ({ linkBytes, changedBytes }) => (linkBytes / changedBytes).toFixed(3),
  },
];

function parse(argv: readonly string[]): Options {
  return new Command("thin-line")
    .description(
      "points over 20 Mbit/s with 50 ms, of guests that write 5 and 10 Mbit/s, and of one that writes more than the link takes",
    )
    .option("--every <duration>", "between two points of a guest", duration, 60_000)
    .option("--points <n>", "how many of them are measured", integer({ min: 1, max: 1000 }), 3)
    .option("--only-qemu", "leave the two test guests out")
    .option("--json", "one JSON object")
    .parse(argv, { from: "user" })
    .opts<Options>();
}
