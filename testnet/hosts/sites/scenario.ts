/** `npm run testnet -- sites`: hosts behind NAT. Prints each figure with its limit, and fails if one is missed. */

import { cpSync, mkdtempSync } from "node:fs";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { parseArgs } from "node:util";
import { messageOf } from "../../../protocol/errors.ts";
import { buildPackage } from "../../harness/executable.ts";
import { FAULT_SITES, faultRun, NO_WAY_SITES, noWayRun } from "./fault-run.ts";
import { type Figure, MIB } from "./moves.ts";
import { NETWORK_SITES } from "./network-lab.ts";
import { type NetworkOptions, networkRun } from "./network-run.ts";
import { leaseRun, RATE_SITES, type RateOptions, rateRun } from "./rate-run.ts";
import { ROUTER_SITES, routerRun } from "./router-run.ts";
import { SiteCluster, type SiteClusterOptions } from "./site-cluster.ts";

type Run = {
  sites: SiteClusterOptions;
  run(cluster: SiteCluster, options: RateOptions & NetworkOptions): Promise<Figure[]>;
};

const RUNS: Readonly<Record<string, Run>> = {
  routers: { sites: ROUTER_SITES, run: routerRun },
  rates: { sites: RATE_SITES, run: rateRun },
  leases: { sites: RATE_SITES, run: leaseRun },
  faults: { sites: FAULT_SITES, run: faultRun },
  "no-way": { sites: NO_WAY_SITES, run: noWayRun },
  networks: { sites: NETWORK_SITES, run: networkRun },
};

const SITES_OPTIONS = `[${Object.keys(RUNS).join("|")} …] [--mbit 400] [--fill-mib 1024] [--rounds 3] [--seed 1] [--only FAULT,…]`;

export const LAB = { options: SITES_OPTIONS, run: runSitesScenario };

async function runSitesScenario(args: readonly string[]): Promise<void> {
  const { values, positionals } = parseArgs({
    args: [...args],
    allowPositionals: true,
    options: {
      mbit: { type: "string", default: "400" },
      "fill-mib": { type: "string", default: "1024" },
      rounds: { type: "string", default: "3" },
      seed: { type: "string", default: "1" },
      only: { type: "string" },
    },
  });
  const options = {
    bitsPerSecond: Number(values.mbit) * 1e6,
    fillBytes: Number(values["fill-mib"]) * MIB,
    rounds: Number(values.rounds),
    seed: Number(values.seed),
  };
  const names = positionals.length > 0 ? positionals : Object.keys(RUNS);
  if (
    !names.every((name) => Object.hasOwn(RUNS, name)) ||
    !Object.values(options).every((each) => each > 0)
  ) {
    process.stderr.write(`usage: npm run testnet -- sites ${SITES_OPTIONS}\n`);
    process.exitCode = 2;
    return;
  }
  const build = process.env.SOJOURN_BUNDLE === undefined ? "built" : "sources";
  if (build === "built") await buildPackage();
  for (const name of names) {
    const { sites, run } = RUNS[name]!;
    const cluster = await SiteCluster.start({ ...sites, all: { build } });
    try {
      const figures = await cluster
        .formed()
        .then(() => run(cluster, { ...options, ...(values.only && { only: values.only.split(",") }) }))
        .catch((error): Figure[] => [
          { what: name, value: messageOf(error), limit: "no error", holds: false },
        ]);
      for (const figure of figures) process.stdout.write(formatFigure(figure));
      if (figures.every(({ holds }) => holds)) continue;
      process.exitCode = 1;
      process.stdout.write(`the logs of ${name} are in ${keepLogs(cluster)}\n`);
    } finally {
      await cluster.stop();
    }
  }
}

function formatFigure({ what, value, limit, holds }: Figure): string {
  return `${holds ? "ok    " : "FAILED"}  ${what.padEnd(52)}  ${value.padEnd(24)}  ${limit}\n`;
}

function keepLogs({ hosts }: SiteCluster): string {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-sites-logs-"));
  for (const { logPath } of hosts) cpSync(logPath, join(folder, basename(logPath)));
  return folder;
}
