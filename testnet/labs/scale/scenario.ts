/**
 * `npm run testnet -- domains`: measures a real daemon, alpha, in a large cluster. A second real daemon, beta, takes
 * the VMs that move. All other hosts are simulated.
 */

import { execFile } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { loadavg } from "node:os";
import { join } from "node:path";
import { parseArgs, promisify } from "node:util";
import { KEPT_MS_PER_HOST } from "../../../node/api/health/cluster-health.ts";
import { LACKING, Visitors } from "../../harness/browser.ts";
import { Cluster, type ClusterHost } from "../../harness/cluster.ts";
import { buildPackage, commandLine, environmentOf } from "../../harness/executable.ts";
import { pause, until, within } from "../../harness/waiting.ts";
import { atRest } from "../cluster/resources.ts";
import { Crowd } from "./crowd.ts";
import { type Cost, measure, say, saySame, sayTime } from "./figures.ts";
import { createFirst, growOwn, ownName } from "./own-domains.ts";

const SCALE_OPTIONS =
  "[--hosts 200] [--domains 10000] [--own 500] [--settle 60] [--rest 60] [--no-changes] [--no-build] [--pictures FOLDER] [--profile FOLDER]";

const OPTIONS = {
  hosts: { type: "string", default: "200" },
  domains: { type: "string", default: "10000" },
  own: { type: "string", default: "500" },
  settle: { type: "string", default: "60" },
  rest: { type: "string", default: "60" },
  changes: { type: "boolean", default: true },
  build: { type: "boolean", default: true },
  pictures: { type: "string" },
  profile: { type: "string" },
} as const;

/** The number of all VMs, and of those that begin on alpha. */
type Size = { domains: number; own: number };
type Stage = { alpha: ClusterHost; beta: ClusterHost; crowd: Crowd };
type Changes = Record<"news" | "rename" | "move", Cost>;

const FEW: Size = { domains: 100, own: 20 };
const RUNS = 5;
const CHANGES = { news: 200, rename: 20, move: 6 };

export const LAB = { options: SCALE_OPTIONS, run: runScaleScenario };

async function runScaleScenario(args: readonly string[]): Promise<void> {
  const { values } = parseArgs({ args: [...args], options: OPTIONS, allowNegative: true });
  const many: Size = { domains: Number(values.domains), own: Number(values.own) };
  if (values.build) await buildPackage();
  const cluster = await Cluster.start({ names: ["alpha", "beta"], http: "127.0.0.1:0", build: "built" });
  const [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  await createFirst(alpha);
  await Promise.all([alpha.stop(), beta.stop()]);
  const crowd = await Crowd.join(cluster.hosts, Number(values.hosts) - cluster.hosts.length);
  const stage = { alpha, beta, crowd };
  try {
    say(`${many.domains} VMs on ${values.hosts} hosts, ${many.own} of them here`, {
      figure: "FIGURE",
      cpu: "CPU",
      aim: "AIM",
    });
    const few = values.changes ? await grow(stage, FEW).then(() => changeCosts(stage, 1)) : undefined;
    await grow(stage, many);
    await alpha.stop();
    const env = values.profile ? { NODE_OPTIONS: `--cpu-prof --cpu-prof-dir=${values.profile}` } : {};
    sayTime("the daemon starts", await measure(alpha, () => alpha.start(env)), 3);
    sayTime("… and has heard every host", await measure(alpha, () => heardAll(alpha, many)));
    const expiresAtMs = performance.now() + KEPT_MS_PER_HOST * Number(values.hosts);
    sayTime("`list`, when it has to ask all hosts", await typed(alpha, "list"), 0.3);
    sayTime("`list`, with their cached answers", await typed(alpha, "list", RUNS), 0.3);
    sayTime("`status`, with their cached answers", await typed(alpha, "status", RUNS), 0.3);
    sayTime("a drain's plan for all its VMs", await typed(alpha, "drain --nearest --all --dry-run"), 5);
    await pause(Number(values.settle) * 1000);
    await sayRest(alpha, Number(values.rest));
    if (performance.now() > expiresAtMs)
      sayTime("`status`, when it has to ask all hosts", await typed(alpha, "status"), 0.3);
    if (few !== undefined) {
      const now = await changeCosts(stage, 1 + CHANGES.move);
      saySame(`news of another host's VM, against ${FEW.domains} VMs`, few.news, now.news);
      saySame("a VM is renamed", few.rename, now.rename);
      saySame("a VM of 1 MiB that is off moves away", few.move, now.move);
    }
    if (LACKING === undefined) await sayPage(alpha, values.pictures);
    say("the machine's load", { figure: loadavg()[0]!.toFixed(1) });
  } finally {
    // Only an orderly stop writes the profile.
    await alpha.stop();
    await crowd.stop();
    await cluster.stop();
  }
}

/** Adds VMs, and waits until alpha knows them. */
async function grow({ alpha, beta, crowd }: Stage, size: Size): Promise<void> {
  await Promise.all([alpha.stop(), beta.stop()]);
  await growOwn(alpha, size.own);
  crowd.grow(size.domains - size.own);
  const hear = (): Promise<void> => alpha.start().then(() => listsAll(alpha));
  const [cost] = await Promise.all([measure(alpha, hear), beta.start()]);
  sayTime(`it starts, and first hears of ${size.domains} VMs`, cost);
}

async function listsAll(host: ClusterHost): Promise<void> {
  await until(`${host.name} hears of all VMs`, async () => {
    await pause(500);
    const members = await host.call("members", {});
    return members.every(({ state, unlisted }) => state === "alive" && unlisted === undefined) || undefined;
  });
}

/** Waits until `status` counts all VMs, and lacks no host's report. The daemon is connected to every host then. */
async function heardAll(host: ClusterHost, { domains }: Size): Promise<void> {
  await until(`${host.name} hears every host`, async () => {
    const { counts, wants } = await host.call("status", {});
    const isWhole = counts.domains === domains && counts.hostsAlive === counts.hosts;
    return (
      (isWhole && wants.every(({ code }) => code !== "HEALTH_UNKNOWN")) || pause(500).then(() => undefined)
    );
  });
}

/** Measures a command from the shell. */
function typed(host: ClusterHost, line: string, runs = 1): Promise<Cost> {
  const [command = "", ...args] = commandLine([...line.split(" "), "--address", host.socketPath], {
    build: "built",
  });
  const options = { env: environmentOf("built"), maxBuffer: 64 << 20 };
  return measure(host, () => promisify(execFile)(command, args, options), runs);
}

async function sayRest(host: ClusterHost, seconds: number): Promise<void> {
  const costs = await atRest(host.pids(), seconds);
  const percent = costs.reduce((sum, { cpuPercent }) => sum + cpuPercent, 0);
  const cpu = `${((percent * seconds) / 100).toFixed(2)} s in ${seconds} s`;
  say("the daemon at rest", { figure: `${percent.toFixed(2)} %`, cpu, aim: "1 %", isMet: percent <= 1 });
  say("… its memory", { figure: `${costs.reduce((sum, { rssMiB }) => sum + rssMiB, 0).toFixed(0)} MiB` });
}

/** `firstMoved`: the number of the first of alpha's VMs that moves to beta. */
async function changeCosts({ alpha, crowd }: Stage, firstMoved: number): Promise<Changes> {
  // A change is sent to every connected host, so connect to all. A simulated host refuses this request.
  for (const { id: host } of crowd.hosts) await alpha.call("taken-commands", { host }).catch(() => undefined);
  const client = await alpha.connect();
  const heard = new EventEmitter();
  // The call ends with an error when the client is closed.
  client
    .call("watch", {}, { onEvent: (event) => event.kind === "domain" && heard.emit(event.domain) })
    .catch(() => undefined);
  try {
    const { id } = await client.call("show", { domain: ownName(0) });
    const renameOne = (run: number): Promise<unknown> =>
      client.call("set", { domain: id, name: run % 2 === 0 ? "renamed" : ownName(0) });
    const moveOne = (run: number): Promise<unknown> =>
      client.call("migrate", { domain: ownName(firstMoved + run), to: "beta" });
    const tellers = crowd.hosts.slice(0, 20);
    const tellOne = (run: number): Promise<unknown> => {
      const host = tellers[run % tellers.length]!;
      const vm = host.domains[0]!;
      host.publish([{ ...vm, state: vm.state === "running" ? "stopped" : "running" }]);
      return within("alpha hears the news", once(heard, vm.domain), 10_000);
    };
    const rename = await measure(alpha, renameOne, CHANGES.rename);
    const news = await measure(alpha, tellOne, CHANGES.news);
    return { rename, news, move: await measure(alpha, moveOne, CHANGES.move) };
  } finally {
    await client.close();
  }
}

async function sayPage(host: ClusterHost, pictures: string | undefined): Promise<void> {
  const visitors = await Visitors.start();
  try {
    const { page } = await visitors.open(host);
    const drawn = (): Promise<void> => page.locator("table a", { hasText: ownName(0) }).waitFor();
    await drawn();
    sayTime("the web page is drawn", await measure(host, () => page.reload().then(drawn), 3), 1.5);
    if (pictures === undefined) return;
    await page.screenshot({ path: join(pictures, "overview.png") });
    await page.getByRole("link", { name: "Hosts", exact: true }).click();
    await page.getByText("hear all others").waitFor();
    await page.screenshot({ path: join(pictures, "hosts.png") });
  } finally {
    await visitors.stop();
  }
}
