/**
 * `npm run testnet -- domains`: measures what many domains cost. One host gets them all, half of them move to a second one,
 * and a third host only hears of them. The domains are off: a thousand guests would measure the machine instead.
 */

import { randomUUID } from "node:crypto";
import { copyFileSync } from "node:fs";
import { loadavg } from "node:os";
import { parseArgs } from "node:util";
import { hostPaths, makeDomainFolder } from "../node/config/host-paths.ts";
import { LevelMetadata } from "../storage/metadata/metadata.ts";
import { LACKING, Visitors } from "./browser.ts";
import { atRest } from "./cluster/resources.ts";
import { Cluster, type ClusterHost } from "./cluster.ts";
import { buildPackage, sojournJson } from "./executable.ts";
import { median } from "./statistics.ts";
import { pause, until } from "./waiting.ts";

const RUNS = 5;
const MOVES_AT_ONCE = 4;

export async function runDomainsScenario(args: readonly string[]): Promise<void> {
  const options = {
    domains: { type: "string", default: "1000" },
    settle: { type: "string", default: "60" },
    rest: { type: "string", default: "60" },
  } as const;
  const { values } = parseArgs({ args: [...args], options });
  const count = Number(values.domains);
  await buildPackage();
  const cluster = await Cluster.start({
    names: ["alpha", "beta", "gamma"],
    http: "127.0.0.1:0",
    build: "built",
  });
  try {
    const alpha = cluster.host("alpha");
    const names = await addDomains(alpha, count);
    await cluster.formed();
    const leaving = names.slice(0, count / 2);
    const move = async (): Promise<void> => {
      while (leaving.length > 0) await alpha.call("migrate", { domain: leaving.pop()!, to: "beta" });
    };
    await Promise.all(Array.from({ length: MOVES_AT_ONCE }, move));
    const third = cluster.host("gamma");
    await until("gamma knows all VMs", async () => (await third.call("list", {})).length === count);
    await alpha.stop();
    say("the host with all their records starts", seconds(await timed(() => alpha.start())));
    await pause(Number(values.settle) * 1000);
    const costs = await atRest(alpha.pids(), Number(values.rest));
    const percent = costs.reduce((sum, { cpuPercent }) => sum + cpuPercent, 0);
    say("its daemon at rest", `${percent.toFixed(2)} % of a core`);
    for (const command of [["list"], ["status"], ["plan", names.at(-1)!]]) {
      const words = [...command, "--address", alpha.socketPath];
      // `status` exits with 1 if something needs attention, which is no matter here.
      const run = (): Promise<unknown> =>
        sojournJson(words, { build: "built" }).catch(unlessStatus(command[0]!));
      say(`\`sojourn ${command[0]}\` from the shell`, seconds(await medianOf(run)));
    }
    if (LACKING === undefined) say("the page is drawn", seconds(await pageMs(alpha)));
    say("VMs; the machine's load", `${count}; ${loadavg()[0]!.toFixed(1)}`);
  } finally {
    await cluster.stop();
  }
}

/** Creates one domain, and writes copies of its records and its disk into the host's data folder. Returns all names. */
async function addDomains(host: ClusterHost, count: number): Promise<string[]> {
  const names = Array.from({ length: count }, (_, number) => `domain-${number}`);
  const { domain: first } = await host.call("create", {
    name: names[0]!,
    hypervisor: "wasm",
    memoryBytes: 4 << 20,
    vbds: [{ name: "root", sizeBytes: 1 << 20 }],
    config: JSON.stringify({ workload: "idle" }),
  });
  await host.call("stop", { domain: first });
  await host.stop();
  const paths = hostPaths(host.dataDir);
  const metadata = await LevelMetadata.open({ folder: paths.metadata });
  const record = (await metadata.domains.get(first))!;
  const { identity: _, ...vbd } = (await metadata.vbds.list())[0]!;
  for (const name of names.slice(1)) {
    const id = randomUUID();
    const path = paths.vbdFile(id, vbd.name);
    makeDomainFolder(paths, id);
    copyFileSync(vbd.path, path);
    copyFileSync(paths.dirtyLog(first, vbd.name), paths.dirtyLog(id, vbd.name));
    await metadata.journal.commit({
      domain: { ...record, id, name },
      vbds: [{ ...vbd, domain: id, path, exportToken: id }],
    });
  }
  await metadata.close();
  await host.start();
  return names;
}

async function pageMs(host: ClusterHost): Promise<number> {
  const visitors = await Visitors.start();
  try {
    const { page } = await visitors.open(host);
    return await medianOf(async () => {
      await page.reload();
      await page
        .locator("a", { hasText: /^domain-0$/ })
        .last()
        .waitFor();
    });
  } finally {
    await visitors.stop();
  }
}

function unlessStatus(command: string): (error: { code?: unknown }) => void {
  return (error) => {
    if (command !== "status" || error.code !== 1) throw error;
  };
}

async function medianOf(work: () => Promise<unknown>): Promise<number> {
  const times: number[] = [];
  for (let run = 0; run < RUNS; run++) times.push(await timed(work));
  return median(times);
}

async function timed(work: () => Promise<unknown>): Promise<number> {
  const startMs = performance.now();
  await work();
  return performance.now() - startMs;
}

function seconds(ms: number): string {
  return `${(ms / 1000).toFixed(2)} s`;
}

function say(what: string, figure: string): void {
  process.stdout.write(`${what.padEnd(42)}${figure}\n`);
}
