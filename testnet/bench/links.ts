/**
 * `npm run bench -- links`: what a link of a network gives a guest, beside the kernel's VXLAN without encryption. The
 * guests are network namespaces on two hosts, and send with CUBIC. Needs root, `iperf3` and `ping`.
 */

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { promisify } from "node:util";
import { Command } from "commander";
import { integer } from "../../node/cli/arguments.ts";
import { type Column, formatTable } from "../../node/cli/output.ts";
import { median, quantile } from "../harness/figures/statistics.ts";
import { isInstalled } from "../harness/is-installed.ts";
import { BRIDGE, type LabGuest, LinkLab } from "../harness/links/link-lab.ts";
import { StatusLine } from "../harness/status-line.ts";
import { ProcessMeter } from "./process-meter.ts";

type Options = { seconds: number; rounds: number; json?: boolean };
type Path = "VXLAN" | "link";
type Line = { name: string; roundTripMs: number; bitsPerSecond?: number };

/** `cpuSecondsPerGB`: of both guests' iperf3 and both switch processes, including the kernel's work for them. */
type Row = {
  line: string;
  path: Path;
  bitsPerSecond: number;
  cpuSecondsPerGB: number;
  restingMs: number;
  loadedMs: number;
  loadedWorstMs: number;
};

const FAR: Line = { name: "50 Mbit/s, 40 ms", roundTripMs: 40, bitsPerSecond: 50e6 };
const NEAR: Line = { name: "no limit", roundTripMs: 0 };
const HOSTS = ["gamma", "delta"] as const;
const RATE_SHARE_MIN = 0.9;
const ADDED_MS_MAX = 0.5;
const NEAR_SECONDS = 2;
/** The first pings are not counted: V8 optimises the code of a new switch process meanwhile. */
const WARM_UP_PINGS = "-w 2 -i 0.001";
const RESTING_PINGS = "-c 300 -i 0.003";

const COLUMNS: readonly Column<Row>[] = [
  { title: "LINE", cell: (row) => row.line },
  { title: "PATH", cell: (row) => row.path },
  { title: "MBIT/S", cell: (row) => (row.bitsPerSecond / 1e6).toFixed(1), align: "right" },
  { title: "CPU S/GB", cell: (row) => row.cpuSecondsPerGB.toFixed(1), align: "right" },
  { title: "PING AT REST", cell: (row) => `${row.restingMs.toFixed(2)} ms`, align: "right" },
  { title: "UNDER LOAD", cell: (row) => `${row.loadedMs.toFixed(1)} ms`, align: "right" },
  { title: "99TH PERCENTILE", cell: (row) => `${row.loadedWorstMs.toFixed(1)} ms`, align: "right" },
];

export async function runLinks(argv: readonly string[]): Promise<boolean> {
  const options = new Command("npm run bench -- links")
    .option("--seconds <n>", "the length of each transfer on the slow line", integer({ min: 1 }), 15)
    .option(
      "--rounds <n>",
      "how often each path is measured; the table has the medians",
      integer({ min: 1 }),
      3,
    )
    .option("--json", "print the result as JSON")
    .parse(argv, { from: "user" })
    .opts<Options>();
  if (!isInstalled("iperf3")) {
    process.stderr.write("This benchmark needs iperf3: apt-get install iperf3\n");
    return false;
  }
  const status = new StatusLine(process.stderr);
  const [farVxlan, farLink] = await compare(FAR, options, status);
  const [nearVxlan, nearLink] = await compare(NEAR, { ...options, seconds: NEAR_SECONDS }, status);
  status.end();
  const rows = [farVxlan, farLink, nearVxlan, nearLink];
  const rateShare = farLink.bitsPerSecond / farVxlan.bitsPerSecond;
  const addedMs = nearLink.restingMs - nearVxlan.restingMs;
  const summary = [
    `At ${FAR.name}, a link gives ${rateShare.toFixed(2)} of VXLAN's rate (at least ${RATE_SHARE_MIN}).`,
    `At rest it adds ${addedMs.toFixed(2)} ms to a round trip (at most ${ADDED_MS_MAX}).`,
    "VXLAN runs in the kernel, and is not encrypted. A link is one TLS connection with AES-128-GCM.",
  ];
  const text = [formatTable(COLUMNS, rows).trimEnd(), "", ...summary].join("\n");
  process.stdout.write(`${options.json ? JSON.stringify({ rows, rateShare, addedMs }) : text}\n`);
  return rateShare >= RATE_SHARE_MIN && addedMs <= ADDED_MS_MAX;
}

/** Measures both paths in turn, so that other work on this machine disturbs both alike. */
async function compare(line: Line, { seconds, rounds }: Options, status: StatusLine): Promise<[Row, Row]> {
  const lab = await LinkLab.start(line);
  try {
    if (line.bitsPerSecond !== undefined) {
      await lab.sites.shape("gamma", { bitsPerSecond: line.bitsPerSecond });
      // Send each packet by itself, so that both paths pay for the headers of every one.
      for (const host of HOSTS) lab.sites.ip(host, ["link set eth0 gso_max_segs 1"]);
    }
    await lab.link(...HOSTS);
    const guests = {
      VXLAN: vxlanGuests(lab),
      link: [lab.addGuest(HOSTS[0], 103), lab.addGuest(HOSTS[1], 104)],
    } as const;
    const all: Row[] = [];
    for (let round = 1; round <= rounds; round++) {
      for (const path of ["VXLAN", "link"] as const) {
        status.update(`${line.name}: ${path}, round ${round} of ${rounds}`);
        const switches = path === "link" ? HOSTS.map((host) => lab.switchPid(host)) : [];
        all.push({ line: line.name, path, ...(await measure(guests[path], { seconds, switches })) });
      }
    }
    return [medianRow(all, "VXLAN"), medianRow(all, "link")];
  } finally {
    await lab.stop();
  }
}

/** Returns two guests on bridges of their own, which VXLAN joins. */
function vxlanGuests(lab: LinkLab): readonly [LabGuest, LabGuest] {
  const addGuest = (host: string, other: string, number: number): LabGuest => {
    const guest = lab.addGuest(host, number);
    const bridge = `${BRIDGE}-vxlan`;
    lab.sites.ip(host, [
      `link add ${bridge} up type bridge`,
      `link add vxlan up master ${bridge} type vxlan id 1 dstport 4789 remote ${lab.sites.place(other).ip}`,
      `link set ${guest.card} master ${bridge}`,
    ]);
    // VXLAN's headers take 50 bytes of each packet.
    lab.ip(guest, ["link set eth0 mtu 1450"]);
    return guest;
  };
  return [addGuest(HOSTS[0], HOSTS[1], 101), addGuest(HOSTS[1], HOSTS[0], 102)];
}

async function measure(
  [from, to]: readonly [LabGuest, LabGuest],
  { seconds, switches }: { seconds: number; switches: readonly number[] },
): Promise<Omit<Row, "line" | "path">> {
  await run(from, `ping -c 1 -w 30 ${to.ip}`);
  await run(from, `ping -q ${WARM_UP_PINGS} ${to.ip}`);
  const resting = await pings(from, `${RESTING_PINGS} ${to.ip}`);
  const server = spawn("ip", [
    "netns",
    "exec",
    to.namespace,
    "iperf3",
    "--server",
    "--one-off",
    "--forceflush",
  ]);
  try {
    await once(server.stdout, "data");
    server.stdout.resume();
    const meter = new ProcessMeter(() => switches);
    const [report, loaded] = await Promise.all([
      run(from, `iperf3 --client ${to.ip} --time ${seconds} --congestion cubic --json`),
      pings(from, `-w ${seconds} -i 0.05 ${to.ip}`),
    ]);
    const { sum_received: received, cpu_utilization_percent: cpu } = (JSON.parse(report) as IperfReport).end;
    // VXLAN has no switch process.
    const switchSeconds = meter.end({ mayBeNone: switches.length === 0 });
    const cpuSeconds = switchSeconds + ((cpu.host_total + cpu.remote_total) / 100) * received.seconds;
    return {
      bitsPerSecond: received.bits_per_second,
      cpuSecondsPerGB: cpuSeconds / (received.bytes / 1e9),
      restingMs: median(resting),
      loadedMs: median(loaded),
      loadedWorstMs: quantile(loaded, 0.99),
    };
  } finally {
    server.kill();
  }
}

type IperfReport = {
  end: {
    sum_received: { bytes: number; seconds: number; bits_per_second: number };
    cpu_utilization_percent: { host_total: number; remote_total: number };
  };
};

function medianRow(all: readonly Row[], path: Path): Row {
  const rows = all.filter((row) => row.path === path);
  const of = (key: Exclude<keyof Row, "line" | "path">): number => median(rows.map((row) => row[key]));
  return {
    ...rows[0]!,
    bitsPerSecond: of("bitsPerSecond"),
    cpuSecondsPerGB: of("cpuSecondsPerGB"),
    restingMs: of("restingMs"),
    loadedMs: of("loadedMs"),
    loadedWorstMs: of("loadedWorstMs"),
  };
}

/** Returns the round trips in milliseconds. */
async function pings(from: LabGuest, args: string): Promise<number[]> {
  return [...(await run(from, `ping ${args}`)).matchAll(/time=([\d.]+)/g)].map(([, ms]) => Number(ms));
}

async function run({ namespace }: LabGuest, line: string): Promise<string> {
  const words = ["netns", "exec", namespace, ...line.split(" ")];
  return (await promisify(execFile)("ip", words, { maxBuffer: 16 << 20 })).stdout;
}
