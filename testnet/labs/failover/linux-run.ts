/** A Linux on QEMU writes files while its host loses power. Afterwards it must have all that the last point had. */

import { execFileSync } from "node:child_process";
import { mkdtempSync, readdirSync, readFileSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { listening } from "../../../node/system/listening.ts";
import type { ClusterHost } from "../../harness/cluster.ts";
import { until } from "../../harness/waiting.ts";
import { GuestConsole, type GuestLine } from "../../hosts/qemu/guest-console.ts";
import { checkFileSystem, makeFileSystem } from "../../hosts/qemu/guest-disk.ts";
import { guestConfig } from "../../hosts/qemu/guest-journey.ts";
import { guestParts, linkKernel } from "../../hosts/qemu/qemu-cluster.ts";
import { DOMAIN, type Site } from "./site.ts";

const WORK = { hotMemory: 4 << 20, pagesPerSecond: 100, blocksPerSecond: 50, filesPerSecond: 10 };
const BOOT_WITHIN_MS = 300_000;

export async function linuxRun(site: Site): Promise<void> {
  const { say } = site.options;
  const { packages, image } = await guestParts(say);
  await site.start({
    qemu: { executable: packages.executable, acceleration: "tcg" },
    migration: { networksAllowed: ["stream:*"] },
  });
  for (const { dataDir } of site.hosts) await linkKernel(join(dataDir, "kernels"), image);
  const [alpha, beta] = [site.host("alpha"), site.host("beta")];
  const [root, network] = ["root.img", "network"].map((name) => join(alpha.dataDir, "..", name)) as [
    string,
    string,
  ];
  await Promise.all([makeFileSystem(root, 64 << 20), listenToFrames(site, network)]);
  const { domain } = await alpha.call("create", {
    name: DOMAIN,
    hypervisor: "qemu",
    memoryBytes: 192 << 20,
    config: JSON.stringify(guestConfig(WORK, network)),
    vbds: [
      { name: "root", image: root },
      { name: "second", sizeBytes: 8 << 20 },
    ],
  });
  site.id = domain;
  await site.sightings.next("the guest boots", BOOT_WITHIN_MS);
  await site.protect();

  const written = Number((await ask(site, alpha, "status", "status")).filesWritten);
  const sinceMs = Date.now();
  await until("a later point", async () => {
    await site.sightings.next("the guest works", BOOT_WITHIN_MS);
    const points = await alpha.call("points", { domain });
    return points.find(({ point }) => point !== undefined && new Date(point.at).getTime() > sinceMs);
  });
  const cutAtMs = performance.now();
  await site.cutPower(alpha);
  const { atMs } = await site.sightings.next(
    "the guest boots on beta",
    BOOT_WITHIN_MS,
    ({ host }) => host === "beta",
  );
  say(
    `the guest answers on beta ${((atMs - cutAtMs) / 1000).toFixed(1)} s after the power cut, with its boot`,
  );

  const { errors } = await ask(site, beta, "verify", "verified");
  // The guest writes no more after it has summed up its files.
  await ask(site, beta, "sums", "sums");
  const writtenSince = Number((await ask(site, beta, "status", "status")).filesWritten);
  await ask(site, beta, "halt", "unmounted");
  const { vbdFiles = [] } = await beta.call("show", { domain });
  const { path } = vbdFiles.find(({ name }) => name === "root")!;
  const { clean, output } = await checkFileSystem(path);
  const found = versionsIn(path) - writtenSince;
  say(
    `it had written ${written} files before the last point, and found ${found}; e2fsck: ${clean ? "clean" : output}`,
  );
  // The guest syncs a file's new name only with the next file.
  if (errors !== 0 || !clean || written === 0 || found < written - 1)
    throw new Error(`the guest has lost data, or found errors (${errors})`);
}

/** Each QEMU sends its guest's frames on a connection of its own. The first one is alpha's. */
async function listenToFrames({ sightings }: Site, path: string): Promise<void> {
  let first: object | undefined;
  const server = createServer((socket) => {
    socket.unref().on("error", () => undefined);
    socket.on("data", () => {
      first ??= socket;
      const host = first === socket ? "alpha" : "beta";
      sightings.note({ atMs: performance.now(), host, guest: host, counter: 0 });
    });
  });
  await listening(server.unref(), { path });
}

async function ask(
  { id }: Site,
  { runDir }: ClusterHost,
  command: Parameters<GuestConsole["say"]>[0],
  answer: string,
): Promise<GuestLine> {
  const guest = await GuestConsole.open(join(runDir, id, "serial"));
  guest.say(command);
  return guest.next(({ type }) => type === answer).finally(() => guest.close());
}

/** Returns how often the guest's files have been written, all together. Each has its version in its head. */
function versionsIn(image: string): number {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-files-"));
  try {
    execFileSync("debugfs", ["-R", `rdump / ${folder}`, image], { stdio: "ignore" });
    const files = readdirSync(folder).filter((name) => /^f\d+$/.test(name));
    return files.reduce((sum, name) => sum + readFileSync(join(folder, name)).readUInt32LE(8), 0);
  } finally {
    rmSync(folder, { recursive: true, force: true });
  }
}
