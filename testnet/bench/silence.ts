/**
 * `npm run bench -- silence`: what a client in a guest's home LAN sees while the guest moves, beside the downtime that
 * Sojourn reports. The client pings, and keeps a TCP connection busy. Needs root.
 *
 *   alpha beta client ── home ─┬─ gamma, behind a router that can be punched
 *                        hub ──┴─ delta, behind one that cannot: the hub relays
 */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { connect } from "node:net";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { Command } from "commander";
import { integer } from "../../node/cli/arguments.ts";
import { type Column, formatTable } from "../../node/cli/output.ts";
import { median } from "../harness/figures/statistics.ts";
import { ECHO_GUEST, echoGuestConfig, writeEchoGuest } from "../harness/links/echo-guest.ts";
import { inside } from "../harness/links/inside.ts";
import { bridgeToLan } from "../harness/links/link-lab.ts";
import { StatusLine } from "../harness/status-line.ts";
import { until } from "../harness/waiting.ts";
import { guestParts } from "../hosts/qemu/qemu-cluster.ts";
import { SiteCluster } from "../hosts/sites/site-cluster.ts";

type Options = { moves: number; lan?: boolean; json?: boolean };

/** `roundTripMs`: between the client and the guest, at the more distant of its two places. */
type Move = {
  from: string;
  to: string;
  downtimeMs: number;
  roundTripMs: number;
  pingMs: number;
  tcpMs: number;
};

/** When the client has got its answers, in milliseconds since 1970. */
type Answers = { pings: { atMs: number; roundTripMs: number }[]; tcpAtMs: number[]; isBroken: boolean };

const NETWORK = "office";
const DOMAIN = "echo";
const PROBE_EVERY_MS = 10;
/** So many answers must come after each move. Their round trips are those of the guest's new place. */
const CALM_ANSWERS = 40;
const ROUND_TRIPS_MAX = 3;

const HOME = { router: "keep", hosts: ["alpha", "beta", "client"] } as const;
const IN_LAN = {
  layout: { sites: { home: HOME }, roundTripMs: 0 },
  members: ["alpha", "beta"],
  route: ["beta", "alpha"],
};
const BETWEEN_SITES = {
  layout: {
    publicHosts: ["hub"],
    sites: {
      home: HOME,
      near: { router: "keep", hosts: ["gamma"] },
      far: { router: "random", hosts: ["delta"] },
    },
  },
  members: ["hub", "alpha", "gamma", "delta"],
  route: ["gamma", "delta", "alpha"],
} as const;

const ms = (value: number): string => `${Math.round(value)} ms`;
const COLUMNS: readonly Column<Move>[] = [
  { title: "MOVE", cell: ({ from, to }) => `${from} to ${to}` },
  { title: "DOWNTIME", cell: (move) => ms(move.downtimeMs), align: "right" },
  { title: "ROUND TRIP", cell: (move) => ms(move.roundTripMs), align: "right" },
  { title: "ALLOWED", cell: (move) => ms(allowedMs(move)), align: "right" },
  { title: "PINGS SILENT", cell: (move) => ms(move.pingMs), align: "right" },
  { title: "TCP SILENT", cell: (move) => ms(move.tcpMs), align: "right" },
];

export async function runSilence(argv: readonly string[]): Promise<boolean> {
  const options = new Command("npm run bench -- silence")
    .option("--moves <n>", "how often the guest moves", integer({ min: 1 }), 20)
    .option("--lan", "move between two hosts of the home LAN, not between sites")
    .option("--json", "print the result as JSON")
    .parse(argv, { from: "user" })
    .opts<Options>();
  const status = new StatusLine(process.stderr);
  const say = (what: string): void => status.update(what);
  const { layout, members, route } = options.lan ? IN_LAN : BETWEEN_SITES;
  const cluster = await SiteCluster.start({ ...layout, members: [] });
  const moves: Move[] = [];
  try {
    await prepare(cluster, { members, say });
    say("booting the guest");
    const answers = await startClient(cluster);
    for (let from = "alpha"; moves.length < options.moves; from = moves.at(-1)!.to) {
      const to = route[moves.length % route.length]!;
      const last = moves.slice(-1).flatMap((done) => COLUMNS.map(({ cell }) => cell(done)));
      say(
        `move ${moves.length + 1} of ${options.moves}${last.length > 0 ? `, after ${last.join(", ")}` : ""}`,
      );
      moves.push(await move(cluster, answers, { from, to }));
    }
  } finally {
    status.end();
    await cluster.stop();
    process.stdout.write(options.json ? `${JSON.stringify({ moves })}\n` : formatMoves(moves));
  }
  // Within one LAN the round trip is next to nothing, and no link is involved: only report the figures.
  return options.lan === true || moves.every((each) => each.pingMs <= allowedMs(each));
}

function allowedMs({ downtimeMs, roundTripMs }: Move): number {
  return downtimeMs + ROUND_TRIPS_MAX * roundTripMs;
}

function formatMoves(moves: readonly Move[]): string {
  const within = (key: "pingMs" | "tcpMs"): number =>
    moves.filter((each) => each[key] <= allowedMs(each)).length;
  return (
    `${formatTable(COLUMNS, moves)}\nOf ${moves.length} silences, ${within("pingMs")} of the pings and ` +
    `${within("tcpMs")} of TCP were within the downtime plus ${ROUND_TRIPS_MAX} round trips.\n`
  );
}

/** Forms the cluster, and creates the network and the guest. */
async function prepare(
  cluster: SiteCluster,
  { members, say }: { members: readonly string[]; say(what: string): void },
): Promise<void> {
  const { packages, image } = await guestParts(say);
  const kernelFolder = join(cluster.folder, "kernels");
  await writeEchoGuest(kernelFolder, image);
  const config = { qemu: { executable: packages.executable, acceleration: "tcg", kernelFolder } };
  const tied = members.filter((name) => HOME.hosts.some((host) => host === name));
  for (const name of tied) bridgeToLan(cluster.sites, name, "br0");
  say("starting the daemons");
  const [founder, ...others] = members as [string, ...string[]];
  const { token } = await (await cluster.found(founder, { config })).call("invite", { uses: others.length });
  for (const name of others) await cluster.join(name, token, { config });
  await cluster.formed();
  for (const name of tied) {
    const action = name === "alpha" ? "create" : "attach";
    const { code, stderr } = await cluster.sojourn(name, ["network", action, NETWORK, "--lan", "br0"]);
    if (code !== 0) throw new Error(`network ${action} failed on ${name}: ${stderr}`);
  }
  await cluster.host("alpha").call("create", {
    name: DOMAIN,
    hypervisor: "qemu",
    memoryBytes: 128 << 20,
    vbds: [{ name: "root", sizeBytes: 16 << 20 }],
    config: echoGuestConfig(NETWORK),
  });
}

/** Resolves when the guest answers. The client ends with the sites. */
async function startClient({ sites }: SiteCluster): Promise<Answers> {
  const answers: Answers = { pings: [], tcpAtMs: [], isBroken: false };
  const socket = await until("the guest's TCP port", () =>
    inside(sites.namespaceOf("client"), async () => {
      const dialled = connect({ host: ECHO_GUEST.ip, port: ECHO_GUEST.port, noDelay: true });
      return once(dialled, "connect").then(
        () => dialled,
        () => undefined,
      );
    }),
  );
  const timer = setInterval(() => socket.write("x"), PROBE_EVERY_MS).unref();
  socket.on("data", () => answers.tcpAtMs.push(Date.now())).on("error", () => undefined);
  socket.once("close", () => {
    clearInterval(timer);
    answers.isBroken = true;
  });
  const [program, ...words] = [...sites.within("client"), "ping", "-nD", "-i", `${PROBE_EVERY_MS / 1_000}`];
  const ping = spawn(program!, [...words, ECHO_GUEST.ip], { stdio: ["ignore", "pipe", "inherit"] });
  createInterface({ input: ping.stdout }).on("line", (line) => {
    const [, seconds, roundTripMs] = /^\[([\d.]+)\].* time=([\d.]+)/.exec(line) ?? [];
    if (seconds !== undefined)
      answers.pings.push({ atMs: Number(seconds) * 1_000, roundTripMs: Number(roundTripMs) });
  });
  await calm(answers);
  return answers;
}

async function move(
  cluster: SiteCluster,
  answers: Answers,
  { from, to }: Pick<Move, "from" | "to">,
): Promise<Move> {
  const roundTripMs = (): number =>
    median(answers.pings.slice(-CALM_ANSWERS).map((ping) => ping.roundTripMs));
  const before = { roundTripMs: roundTripMs(), pings: answers.pings.length, tcp: answers.tcpAtMs.length };
  const { downtimeMs } = await cluster.host(from).call("migrate", { domain: DOMAIN, to });
  await calm(answers);
  return {
    from,
    to,
    downtimeMs,
    roundTripMs: Math.max(before.roundTripMs, roundTripMs()),
    pingMs: longestGap(answers.pings.slice(before.pings - 1).map(({ atMs }) => atMs)),
    tcpMs: longestGap(answers.tcpAtMs.slice(before.tcp - 1)),
  };
}

/** Waits for further answers of both kinds. Throws if the TCP connection has broken. */
async function calm(answers: Answers): Promise<void> {
  const [pings, tcp] = [answers.pings.length, answers.tcpAtMs.length];
  await until("the guest's answers", () => {
    if (answers.isBroken) throw new Error("the client's TCP connection has broken");
    return (answers.pings.length >= pings + CALM_ANSWERS && answers.tcpAtMs.length >= tcp + 5) || undefined;
  });
}

function longestGap(timesMs: readonly number[]): number {
  return timesMs.reduce((longest, atMs, index) => Math.max(longest, atMs - (timesMs[index - 1] ?? atMs)), 0);
}
