/** `npm run bench -- any-host`: what forwarding adds to a command, and how soon each host's page shows a change. */

import { join } from "node:path";
import { Command } from "commander";
import { integer } from "../../node/cli/arguments.ts";
import { formatTable } from "../../node/cli/output.ts";
import { LACKING, type Tab, Visitors } from "../harness/browser.ts";
import { Cluster, type ClusterHost } from "../harness/cluster.ts";
import { buildPackage, sojournJson } from "../harness/executable.ts";
import { median } from "../harness/figures/statistics.ts";
import { guestIsFilled } from "../harness/guest.ts";
import { pause, until } from "../harness/waiting.ts";

/** Each figure's times, in ms. */
type Times = Map<string, number[]>;
/** `make` returns the text that the VM's view must show afterwards. */
type Change = { name: string; make(): Promise<string | RegExp> };

const MIB = 1 << 20;
const CALLS_PER_ROUND = 10;
/** An operator's commands are some seconds apart. The daemons limit events that come faster. */
const BETWEEN_CHANGES_MS = 3_000;
const domain = "web";

export async function runAnyHost(args: readonly string[]): Promise<boolean> {
  const { rounds } = new Command("npm run bench -- any-host")
    .option("--rounds <n>", "how often each change is made", integer({ min: 1 }), 3)
    .parse(args, { from: "user" })
    .opts<{ rounds: number }>();
  if (LACKING !== undefined) throw new Error(`this machine lacks ${LACKING}`);
  await buildPackage();
  const cluster = await Cluster.start({ names: ["ams", "ber", "lis"], build: "built", http: "127.0.0.1:0" });
  const times: Times = new Map();
  try {
    const [owner, other] = [cluster.host("ams"), cluster.host("ber")];
    await owner.call("create", {
      name: domain,
      hypervisor: "wasm",
      memoryBytes: 8 * MIB,
      vbds: [{ name: "root", sizeBytes: 32 * MIB }],
      config: JSON.stringify({ workload: "idle", fillBytes: MIB }),
    });
    await guestIsFilled(owner, { domain, onFigures: () => undefined });
    await owner.call("allow", { host: other.name, admin: true });
    await until("the VM is known", async () => (await other.call("list", {})).length > 0);
    await timeCommands([owner, other], { times, rounds });
    await timePages(cluster, { times, rounds });
  } finally {
    await cluster.stop();
  }
  const column = (title: string, of: (ms: number[]) => number) => ({
    title,
    align: "right" as const,
    cell: (name: string) => of(times.get(name)!).toFixed(0),
  });
  const slowest = column("slowest ms", (ms) => Math.max(...ms));
  const columns = [{ title: "", cell: String }, column("median ms", median), slowest];
  process.stdout.write(formatTable(columns, [...times.keys()]));
  return true;
}

async function timed(times: Times, name: string, work: () => Promise<unknown>): Promise<void> {
  const beganMs = performance.now();
  await work();
  times.set(name, [...(times.get(name) ?? []), performance.now() - beganMs]);
}

async function timeCommands(
  hosts: readonly ClusterHost[],
  { times, rounds }: { times: Times; rounds: number },
): Promise<void> {
  for (let call = 0; call < rounds * CALLS_PER_ROUND; call++) {
    for (const [index, host] of hosts.entries()) {
      const name = `label, on ${index === 0 ? "the VM's host" : "another host"}`;
      await timed(times, name, () => host.call("label", { domain, labels: { call: `${call}-${index}` } }));
    }
  }
}

async function timePages(
  cluster: Cluster,
  { times, rounds }: { times: Times; rounds: number },
): Promise<void> {
  const owner = cluster.host("ams");
  const visitors = await Visitors.start();
  try {
    const tabs: Tab[] = [];
    for (const host of cluster.hosts) tabs.push(await visitors.open(host));
    for (const { page } of tabs) await page.evaluate(`location.hash = "#/domains/${domain}"`);
    for (let round = 1; round <= rounds; round++) {
      for (const { name, make } of changesOf(owner, { round, folder: join(cluster.folder, "backup") })) {
        await pause(BETWEEN_CHANGES_MS);
        const text = await make();
        await timed(times, `all three pages show ${name}`, () =>
          Promise.all(tabs.map(({ page }) => page.getByText(text).first().waitFor())),
        );
      }
    }
  } finally {
    await visitors.stop();
  }
}

function changesOf(owner: ClusterHost, { round, folder }: { round: number; folder: string }): Change[] {
  const newPoint = async (): Promise<string> => {
    await until("a point", () => owner.call("send-points", { domain }).catch(() => undefined));
    return `point ${(await owner.call("points", { domain }))[0]!.point!.name},`;
  };
  const schedule = { domain, host: "ber", everyMs: round * 3_600_000 };
  const backUp = ["backup", domain, "--to", folder, "--address", owner.socketPath];
  return [
    { name: "a stop", make: () => owner.call("stop", { domain }).then(() => /^Start$/) },
    { name: "a start", make: () => owner.call("start", { domain }).then(() => /^Shut down$/) },
    { name: "a schedule", make: () => owner.call("protect", schedule).then(() => `every ${round} h`) },
    { name: "a point", make: newPoint },
    { name: "a backup", make: () => sojournJson(backUp, { build: "built" }).then(() => "made on ams") },
    {
      name: "a forgotten backup",
      make: () => owner.call("note-backup", { domain, forget: true }).then(() => /^never$/),
    },
  ];
}
