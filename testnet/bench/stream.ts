/**
 * `npm run bench -- stream`: sends a disk with random data from one process to another on this machine, with the product's
 * own parts and in other ways. The ways take turns in every round, and each round begins with another one.
 *
 * Every way writes a new file, into memory that was in use just before: a virtual machine may first have to get free memory
 * back from its host, which costs more than the copying. Every file is compared with the original.
 */

import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, open, rm } from "node:fs/promises";
import { connect } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { Command } from "commander";
import { integer, size } from "../../node/cli/arguments.ts";
import { type Column, formatTable } from "../../node/cli/output.ts";
import { DATA_PROCESS_FLAGS } from "../../node/control/data-process.ts";
import { median, quantile } from "../harness/figures/statistics.ts";
import { freePorts } from "../harness/free-ports.ts";
import { isInstalled } from "../harness/is-installed.ts";
import { StatusLine } from "../harness/status-line.ts";
import { until } from "../harness/waiting.ts";
import {
  CIPHER,
  CLIENT_KEY,
  cipherEnvironment,
  makeCertificates,
  qemuCredentials,
} from "../hosts/qemu/tls-keys.ts";
import { OthersMeter, ProcessMeter } from "./process-meter.ts";
import { formatSettings, settingsOf } from "./settings.ts";
import { End, type StreamFigures } from "./stream/ends.ts";
import { makeContent } from "./wan/contents.ts";
import { FarLink } from "./wan/far-link.ts";
import { rsyncServer } from "./wan/other-ways.ts";

type Options = { rounds: number; size: number; way?: string[]; far?: boolean; json?: boolean };

/** The measurements of one copy of a file. `sourceCpu` and `destinationCpu` are seconds of processor time. */
type Sample = {
  way: string;
  seconds: number;
  sourceCpu: number;
  destinationCpu: number;
  /** How many processors other programs used meanwhile, on average. */
  others: number;
} & StreamFigures;

type Copy = { from: string; to: string; sizeBytes: number; folder: string; link: FarLink | undefined };
type Way = {
  name: string;
  settings: string;
  tools: readonly string[];
  copy(copy: Copy): Promise<Omit<Sample, "way" | "others">>;
};

const CHUNK_BYTES = 1 << 20;
/** The two network namespaces with `--far`, and the link between them. */
const HOSTS = ["A", "B"] as const;
type Host = (typeof HOSTS)[number];
const FAR = { bitsPerSecond: 20e6, roundTripMs: 50 };
const NAIVE = "plain TLS";
const NBDCOPY_OPTIONS = ["--connections=4", "--request-size=262144"];
const QEMU_IMG_OPTIONS = ["-W", "-m", "16", "-t", "unsafe"];
const RSYNC_OPTIONS = ["--whole-file", "--inplace"];
const STREAM = join(import.meta.dirname, "stream");

const WAYS: readonly Way[] = [
  {
    name: "sojourn",
    settings: `${CIPHER}, one connection`,
    tools: [],
    copy: (copy) =>
      between("product-end.ts", copy, { option: String(copy.sizeBytes), nodeFlags: DATA_PROCESS_FLAGS }),
  },
  {
    name: NAIVE,
    settings: `Node, ${CIPHER}, one connection`,
    tools: [],
    copy: (copy) => between("plain-end.ts", copy, { option: "tls" }),
  },
  {
    name: "plain TCP",
    settings: "Node, not encrypted, one connection",
    tools: [],
    copy: (copy) => between("plain-end.ts", copy, { option: "tcp" }),
  },
  {
    name: "nbdcopy, TLS",
    settings: `from nbdkit, ${CIPHER}, ${NBDCOPY_OPTIONS.join(" ")}`,
    tools: ["nbdkit", "nbdcopy"],
    copy: (copy) => fromNbdkit(copy, nbdcopy),
  },
  {
    name: "qemu-img, TLS",
    settings: `from nbdkit, ${CIPHER}, one connection, ${QEMU_IMG_OPTIONS.join(" ")}`,
    tools: ["nbdkit", "qemu-img"],
    copy: (copy) => fromNbdkit(copy, qemuImg),
  },
  {
    name: "rsync",
    settings: `not encrypted, one connection, ${RSYNC_OPTIONS.join(" ")}`,
    tools: ["rsync"],
    copy: rsync,
  },
  {
    name: "cp",
    settings: "no network",
    tools: ["cp"],
    copy: ({ from, to }) => inOneProcess("cp", [from, to]),
  },
];

export async function runStream(argv: readonly string[]): Promise<boolean> {
  const options = new Command("stream")
    .description("a disk from one process to another: ours, plain TLS and TCP, nbdcopy, qemu-img, rsync, cp")
    .option("--rounds <n>", "of every way; medians count", integer({ min: 1, max: 100 }), 5)
    .option("--size <size>", "of the disk", size, 2 * 2 ** 30)
    .option("--way <name...>", "only ways with these names: sojourn, TLS, TCP, nbdcopy, qemu-img, rsync, cp")
    .option("--far", "only Sojourn, over a link of 20 Mbit/s with 50 ms. Needs root")
    .option("--json", "print JSON")
    .parse([...argv], { from: "user" })
    .opts<Options>();
  const chosen = options.far ? ["sojourn"] : options.way;
  const isChosen = ({ name }: Way): boolean => chosen?.some((part) => name.includes(part)) ?? true;
  const ways = WAYS.filter((way) => isChosen(way) && way.tools.every(isInstalled));
  const status = new StatusLine(process.stderr);
  const folder = await mkdtemp(join(tmpdir(), "sojourn-stream-"));
  const samples: Sample[] = [];
  const link = options.far ? new FarLink(HOSTS, FAR) : undefined;
  try {
    link?.start();
    const from = join(folder, "from.img");
    status.update("making a disk with random data");
    await makeContent("random", from, options.size);
    for (let round = 0; round < options.rounds; round++) {
      for (let turn = 0; turn < ways.length; turn++) {
        const way = ways[(round + turn) % ways.length]!;
        status.update(`round ${round + 1} of ${options.rounds}: ${way.name}`);
        samples.push(
          await measure(way, { from, to: join(folder, "to.img"), sizeBytes: options.size, folder, link }),
        );
      }
    }
  } finally {
    link?.stop();
    status.end();
    await rm(folder, { recursive: true, force: true });
  }
  const rows = rowsOf(samples, options.size);
  const settings = { ...settingsOf(ways), all: "write to the page cache" };
  if (options.json) process.stdout.write(`${JSON.stringify({ options, rows, settings, samples })}\n`);
  else process.stdout.write(`${formatTable(COLUMNS, rows)}\n${formatSettings(settings)}`);
  return true;
}

/** Lets one way copy the disk. Throws if the copy is not equal to the original. */
async function measure({ name, copy }: Way, files: Copy): Promise<Sample> {
  await touchMemory(files);
  const others = new OthersMeter([]);
  const sample = await copy(files);
  const cores = others.cores() - (sample.sourceCpu + sample.destinationCpu) / sample.seconds;
  await promisify(execFile)("cmp", [files.from, files.to]).catch(() => {
    throw new Error(`${name}: the copy is not equal to the original`);
  });
  await rm(files.to);
  return { way: name, others: Math.max(0, cores), ...sample };
}

/** Uses as much memory as the new file will need, and frees it again. */
async function touchMemory({ to, sizeBytes }: Copy): Promise<void> {
  const file = await open(to, "wx");
  const chunk = Buffer.alloc(CHUNK_BYTES, 1);
  for (let written = 0; written < sizeBytes; written += CHUNK_BYTES) await file.write(chunk);
  await file.close();
  await rm(to);
}

type Pids = () => readonly number[];

/** Measures the time of `work`, and the CPU time of the processes at both ends. */
async function timed<T>(
  ends: { source: Pids; destination: Pids },
  work: () => Promise<T>,
): Promise<{ result: T; seconds: number; sourceCpu: number; destinationCpu: number }> {
  const meters = [new ProcessMeter(ends.source), new ProcessMeter(ends.destination)] as const;
  const begunMs = performance.now();
  const result = await work();
  const seconds = (performance.now() - begunMs) / 1000;
  // `cp` has only one end, and is done with a small file before the first sample.
  const [sourceCpu = 0, destinationCpu = 0] = meters.map((meter) => meter.end({ mayBeNone: true }));
  return { result, seconds, sourceCpu, destinationCpu };
}

/** Copies with two processes of a program in `testnet/bench/stream`. `nodeFlags`: Node's flags for both. */
async function between(
  program: string,
  { from, to, link }: Copy,
  { option, nodeFlags = [] }: { option: string; nodeFlags?: readonly string[] },
): Promise<Omit<Sample, "way" | "others">> {
  const path = join(STREAM, program);
  const start = (role: string, file: string, host: Host): End => {
    const place = link?.place(host);
    const args = [role, file, option, place?.ip ?? "127.0.0.1"];
    return new End(path, args, { nodeFlags, within: place?.within });
  };
  const [source, destination] = [start("send", from, "A"), start("receive", to, "B")];
  try {
    const [address] = await Promise.all([destination.until("ready"), source.until("ready")]);
    const { result, ...times } = await timed(
      { source: () => [source.pid], destination: () => [destination.pid] },
      () => {
        source.tell("go", address as string);
        return destination.until("stored");
      },
    );
    for (const end of [source, destination]) end.tell("end");
    await Promise.all([source.ended(), destination.ended()]);
    return { ...times, ...(result as StreamFigures) };
  } finally {
    for (const end of [source, destination]) end.kill();
  }
}

const NO_FIGURES: StreamFigures = { pullsMs: [], pingsMs: [] };

type Client = (copy: Copy & { port: number; keys: string }) => { program: string; args: readonly string[] };

/** Copies from an nbdkit that serves the disk over TLS. */
async function fromNbdkit(copy: Copy, client: Client): Promise<Omit<Sample, "way" | "others">> {
  const keys = join(copy.folder, "keys");
  await makeCertificates(keys);
  const env = await cipherEnvironment(keys);
  const [port] = await freePorts(1);
  const options = [
    "-f",
    "-i",
    "127.0.0.1",
    "-p",
    String(port),
    "--tls=require",
    `--tls-certificates=${keys}`,
  ];
  const server = spawn("nbdkit", [...options, "file", copy.from], {
    env,
    stdio: ["ignore", "ignore", "inherit"],
  });
  try {
    await listens(port!);
    const { program, args } = client({ ...copy, port: port!, keys });
    return await besideServer(server, program, args);
  } finally {
    await end(server);
  }
}

const nbdcopy: Client = ({ to, port, keys }) => {
  const uri = `nbds://127.0.0.1:${port}/?tls-certificates=${keys}`;
  return { program: "nbdcopy", args: [...NBDCOPY_OPTIONS, uri, to] };
};

const qemuImg: Client = ({ to, port, keys }) => {
  const credentials = qemuCredentials(keys, "client");
  const source = `driver=nbd,server.type=inet,server.host=127.0.0.1,server.port=${port},tls-creds=${CLIENT_KEY}`;
  return {
    program: "qemu-img",
    args: ["convert", ...QEMU_IMG_OPTIONS, "--object", credentials, "--image-opts", source, "-O", "raw", to],
  };
};

/** Copies with rsync's server as the destination, without encryption. */
async function rsync({ from, to, folder }: Copy): Promise<Omit<Sample, "way" | "others">> {
  const [port] = await freePorts(1);
  const [program = "", ...args] = await rsyncServer({ folder, there: folder, ip: "127.0.0.1", port: port! });
  const server = spawn(program, args, { stdio: ["ignore", "ignore", "inherit"] });
  try {
    await listens(port!);
    const target = `rsync://127.0.0.1:${port}/there/${to.slice(folder.length + 1)}`;
    const { sourceCpu, destinationCpu, ...rest } = await besideServer(server, "rsync", [
      ...RSYNC_OPTIONS,
      from,
      target,
    ]);
    // Here the server is the destination.
    return { ...rest, sourceCpu: destinationCpu, destinationCpu: sourceCpu };
  } finally {
    await end(server);
  }
}

/** Runs a client. The CPU time of the server and its children counts as that of the source. */
async function besideServer(
  server: ChildProcess,
  program: string,
  args: readonly string[],
): Promise<Omit<Sample, "way" | "others">> {
  const client = { pid: undefined as number | undefined };
  const source = (): number[] => [server.pid!];
  const destination = (): number[] => (client.pid === undefined ? [] : [client.pid]);
  const { result: _, ...times } = await timed({ source, destination }, () => run(program, args, client));
  return { ...times, ...NO_FIGURES };
}

async function inOneProcess(
  program: string,
  args: readonly string[],
): Promise<Omit<Sample, "way" | "others">> {
  const client = { pid: undefined as number | undefined };
  const pids = (): number[] => (client.pid === undefined ? [] : [client.pid]);
  const { result: _, ...times } = await timed({ source: pids, destination: () => [] }, () =>
    run(program, args, client),
  );
  return { ...times, ...NO_FIGURES };
}

async function run(
  program: string,
  args: readonly string[],
  client: { pid: number | undefined },
): Promise<void> {
  const child = spawn(program, args, { stdio: ["ignore", "ignore", "inherit"] });
  client.pid = child.pid;
  const [code] = (await once(child, "exit")) as [number | null];
  if (code !== 0) throw new Error(`${program} ended with ${code}`);
}

async function listens(port: number): Promise<void> {
  await until(`port ${port} answers`, async () => {
    const socket = connect(port, "127.0.0.1");
    try {
      await once(socket, "connect");
      return true;
    } catch {
      return undefined;
    } finally {
      socket.destroy();
    }
  });
}

async function end(server: ChildProcess): Promise<void> {
  server.kill();
  if (server.exitCode === null && server.signalCode === null) await once(server, "exit");
}

type Row = {
  way: string;
  megabytesPerSecond: number;
  /** Undefined if the plain way was not measured. */
  ofNaive: number | undefined;
  sourceCpuPerGb: number;
  destinationCpuPerGb: number;
  others: number;
  pullsMs: number[];
  pingsMs: number[];
};

function rowsOf(samples: readonly Sample[], sizeBytes: number): Row[] {
  const gigabytes = sizeBytes / 1e9;
  const names = [...new Set(WAYS.map(({ name }) => name))].filter((name) =>
    samples.some(({ way }) => way === name),
  );
  const of = (name: string): Sample[] => samples.filter(({ way }) => way === name);
  const secondsOf = (name: string): number => median(of(name).map(({ seconds }) => seconds));
  const naive = of(NAIVE).length === 0 ? undefined : secondsOf(NAIVE);
  return names.map((way) => ({
    way,
    megabytesPerSecond: (gigabytes * 1000) / secondsOf(way),
    ofNaive: naive && naive / secondsOf(way),
    sourceCpuPerGb: median(of(way).map(({ sourceCpu }) => sourceCpu / gigabytes)),
    destinationCpuPerGb: median(of(way).map(({ destinationCpu }) => destinationCpu / gigabytes)),
    others: median(of(way).map(({ others }) => others)),
    pullsMs: of(way).flatMap(({ pullsMs }) => pullsMs),
    pingsMs: of(way).flatMap(({ pingsMs }) => pingsMs),
  }));
}

const waits = (values: readonly number[]): string =>
  values.length === 0 ? "-" : `${quantile(values, 0.5).toFixed(1)}, ${quantile(values, 0.99).toFixed(1)} ms`;

const COLUMNS: readonly Column<Row>[] = [
  { title: "WAY", cell: ({ way }) => way },
  { title: "MB/S", align: "right", cell: ({ megabytesPerSecond }) => megabytesPerSecond.toFixed(0) },
  { title: `TO ${NAIVE.toUpperCase()}`, align: "right", cell: ({ ofNaive }) => ofNaive?.toFixed(2) ?? "-" },
  { title: "CPU S/GB: SOURCE", align: "right", cell: ({ sourceCpuPerGb }) => sourceCpuPerGb.toFixed(2) },
  { title: "DESTINATION", align: "right", cell: ({ destinationCpuPerGb }) => destinationCpuPerGb.toFixed(2) },
  { title: "PULL P50, P99", align: "right", cell: ({ pullsMs }) => waits(pullsMs) },
  { title: "PING P50, P99", align: "right", cell: ({ pingsMs }) => waits(pingsMs) },
  { title: "CORES OF OTHERS", align: "right", cell: ({ others }) => others.toFixed(1) },
];
