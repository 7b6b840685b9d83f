/**
 * `npm run page:picture`: takes the README's picture of the page, in light and in dark colours. It shows a real cluster of
 * three hosts, on which one domain is on its way to another host.
 */

import { join } from "node:path";
import { formatSize } from "../../../node/system/sizes.ts";
import { LACKING, type Tab, Visitors } from "../../harness/browser.ts";
import { Cluster, type ClusterHost } from "../../harness/cluster.ts";
import { guestIsFilled } from "../../harness/guest.ts";
import { until } from "../../harness/waiting.ts";

const FOLDER = join(import.meta.dirname, "../../../docs");
const MIB = 2 ** 20;
const WIDTH = 1100;
/** How much space the picture has below the last row of the overview. */
const MARGIN = 16;
/** The picture is taken when so much of the disk has been sent, so that the bar of the migration shows something. */
const PERCENT_SHOWN = 20;
/** Limit the bandwidth so much that the migration is still running when the picture is taken. */
const CONFIG = { migration: { bandwidthMaxBytesPerSecond: "2MiB" } };
const DOMAINS = [
  { name: "archive", host: "ber-1", to: "lis-1" },
  { name: "db", host: "lis-1" },
  { name: "mail", host: "lis-1", to: "ams-1" },
  { name: "web", host: "ams-1", to: "ber-1" },
];

async function main(): Promise<void> {
  if (LACKING !== undefined) throw new Error(`the picture needs ${LACKING}`);
  const cluster = await Cluster.start({
    names: ["ams-1", "ber-1", "lis-1"],
    http: "127.0.0.1:0",
    config: CONFIG,
  });
  const visitors = await Visitors.start();
  try {
    for (const { name, host, to } of DOMAINS) {
      await create(cluster.host(host), name);
      if (to !== undefined) await cluster.host(host).call("migrate", { domain: name, to });
    }
    const ber = cluster.host("ber-1");
    const tabs = {
      light: await visitors.open(ber, { colorScheme: "light", width: WIDTH }),
      dark: await visitors.open(ber, { colorScheme: "dark", width: WIDTH }),
    };
    const moved = ber.call("migrate", { domain: "web", to: "lis-1" });
    await Promise.all([take(tabs.light, "light"), take(tabs.dark, "dark")]);
    await moved;
  } finally {
    await visitors.stop();
    await cluster.stop();
  }
}

async function create(host: ClusterHost, name: string): Promise<void> {
  await host.call("create", {
    name,
    hypervisor: "wasm",
    memoryBytes: 8 * MIB,
    vbds: [{ name: "root", sizeBytes: 256 * MIB }],
    config: JSON.stringify({ workload: "web", fillBytes: 24 * MIB, touchedMemoryBytes: MIB }),
  });
  await guestIsFilled(host, { domain: name, onFigures: () => undefined });
}

async function take({ page }: Tab, name: string): Promise<void> {
  await page.locator(".moving").getByText(/ left/).waitFor();
  await until("some of the disk is sent", async () => {
    const percent = Number.parseInt((await page.locator(".moving progress").textContent()) ?? "", 10);
    return percent >= PERCENT_SHOWN || undefined;
  });
  const lastRow = page.getByRole("row", { name: "If it died now" });
  const { y, height } = (await lastRow.boundingBox())!;
  const path = join(FOLDER, `page-${name}.png`);
  const clip = { x: 0, y: 0, width: WIDTH, height: Math.ceil(y + height) + MARGIN };
  const picture = await page.screenshot({ path, clip });
  process.stdout.write(`${path}: ${formatSize(picture.length)}\n`);
}

await main();
