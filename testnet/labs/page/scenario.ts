/**
 * `npm run testnet -- page`: measures how much work an open page causes. There are three hosts with one idle domain
 * each, and a browser shows the overview of the first host. The daemons are the built package, as users install it.
 */

import { loadavg } from "node:os";
import { parseArgs } from "node:util";
import { LACKING, Visitors } from "../../harness/browser.ts";
import { Cluster } from "../../harness/cluster.ts";
import { buildPackage } from "../../harness/executable.ts";
import { pause } from "../../harness/waiting.ts";
import { atRest, type Rest } from "../cluster/resources.ts";

const CPU_PERCENT_MAX = 1;
const RSS_MIB_MAX = 150;

export const LAB = { options: "[--settle 60] [--rest 60]", run: runPageScenario };

async function runPageScenario(args: readonly string[]): Promise<void> {
  if (LACKING !== undefined) throw new Error(`this needs ${LACKING}`);
  const options = {
    rest: { type: "string", default: "60" },
    /** How many seconds to wait before measuring, so that the work of the start is over. */
    settle: { type: "string", default: "60" },
  } as const;
  const { values } = parseArgs({ args: [...args], options });
  await buildPackage();
  const cluster = await Cluster.start({
    names: ["alpha", "beta", "gamma"],
    http: "127.0.0.1:0",
    build: "built",
  });
  const visitors = await Visitors.start();
  try {
    for (const host of cluster.hosts) {
      await host.call("create", {
        name: `of-${host.name}`,
        hypervisor: "wasm",
        memoryBytes: 4 << 20,
        vbds: [{ name: "root", sizeBytes: 1 << 20 }],
        config: JSON.stringify({ workload: "idle" }),
      });
    }
    const [watched, other] = cluster.hosts;
    const { page } = await visitors.open(watched!);
    await page.getByRole("row", { name: "If it died now" }).waitFor();
    await pause(Number(values.settle) * 1000);
    const pids = [watched!.pids(), other!.pids()];
    const costs = await atRest(pids.flat(), Number(values.rest));
    const [withPage, without] = [costs.slice(0, pids[0]!.length), costs.slice(pids[0]!.length)].map(sumOf);
    const isOk = withPage!.cpuPercent <= CPU_PERCENT_MAX && withPage!.rssMiB <= RSS_MIB_MAX;
    process.stdout.write(
      `${isOk ? "ok  " : "FAIL"} with a page open: ${textOf(withPage!)}; without: ${textOf(without!)}; ` +
        `limits ${CPU_PERCENT_MAX} % and ${RSS_MIB_MAX} MiB; load ${loadavg()[0]!.toFixed(1)}\n`,
    );
    if (!isOk) process.exitCode = 1;
  } finally {
    await visitors.stop();
    await cluster.stop();
  }
}

type Cost = Pick<Rest, "cpuPercent" | "rssMiB">;

/** Adds the work of a daemon's two processes. */
function sumOf(costs: readonly Cost[]): Cost {
  const sum = (of: keyof Cost): number => costs.reduce((total, each) => total + each[of], 0);
  return { cpuPercent: sum("cpuPercent"), rssMiB: sum("rssMiB") };
}

function textOf({ cpuPercent, rssMiB }: Cost): string {
  return `${cpuPercent.toFixed(2)} % of a core, ${rssMiB.toFixed(1)} MiB`;
}
