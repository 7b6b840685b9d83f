/**
 * Freezes the data that a release writes: `unshare --net npx node test/released/make-data.ts VERSION COMMIT`, as
 * root. The archive has the data folders of alpha and beta, backup folders and exports. gamma is lost, and not in it.
 */

import { execFileSync } from "node:child_process";
import { mkdirSync, writeFileSync } from "node:fs";
import { networkInterfaces } from "node:os";
import { join } from "node:path";
import { WasmHypervisor } from "../../node/test-guest/wasm-hypervisor.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { commandLine, sojournJson } from "../../testnet/harness/executable.ts";
import { guestIsFilled } from "../../testnet/harness/guest.ts";
import { killProcessesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { removeDeadlines } from "../../testnet/labs/failover/fuses.ts";
import { sha256, vbdPath } from "../e2e/hosts.ts";
import { qemuImg } from "../e2e/qcow2-images.ts";
import { releasedProgram } from "../e2e/released-program.ts";
import { storeCluster } from "../e2e/stored-cluster.ts";
import { bootSector, QEMU_EXECUTABLE } from "../node/hypervisors/qemu/sector-guest.ts";
import { archiveOf, FACTS_FILE, type Facts, featuresOf, guestSha256, PASSPHRASE } from "./frozen-data.ts";

const DISK_BYTES = 4 << 20;

const [version, commit] = process.argv.slice(2);
if (version === undefined || commit === undefined) throw new Error("name the version and its commit");
if (Object.keys(networkInterfaces()).length > 0)
  throw new Error("run this under `unshare --net`: it makes a bridge");
execFileSync("ip", ["link", "set", "lo", "up"]);

const has = featuresOf(version);
const build = await releasedProgram(commit);
const cluster = await Cluster.start({
  names: ["alpha", "beta", "gamma"],
  build,
  config: { http: { listen: "none" }, qemu: { executable: QEMU_EXECUTABLE, acceleration: "tcg" } },
});
const [alpha, beta, gamma] = cluster.hosts as [ClusterHost, ClusterHost, ClusterHost];
const saved = (name: string): string => join(cluster.folder, "saved", name);

try {
  mkdirSync(saved(""));
  const facts: Facts = { token: await makeBasics() };
  if (has.points) {
    facts.db = await makePoints();
    facts.image = await makeImage();
    await makeFailover();
  }
  if (has.networks) await makeNetwork();
  if (has.labels) await makeLabels();
  if (has.fileNotes) await makeOwnDisk();
  writeFileSync(saved(FACTS_FILE), JSON.stringify(facts));
  // Some files are written only when a daemon stops in order, and others are left only by a power failure.
  await Promise.all([alpha.kill9(), gamma.kill9(), beta.stop()]);
  killProcessesOf(cluster.folder);
  for (const { dataDir } of cluster.hosts) removeDeadlines(dataDir);
  storeCluster({ folder: cluster.folder, hosts: [alpha, beta] }, archiveOf(version), ["saved"]);
} finally {
  await cluster.stop();
}

function type(host: ClusterHost, line: string): Promise<Record<string, unknown>> {
  return sojournJson([...line.split(" "), "--address", host.socketPath], { build });
}

/** Random data cannot be compressed, so the guests write little. */
async function createVm(host: ClusterHost, name: string, path?: string): Promise<string> {
  const { domain } = await host.call("create", {
    name,
    hypervisor: "wasm",
    memoryBytes: 8 << 20,
    vbds: [path === undefined ? { name: "root", sizeBytes: DISK_BYTES } : { name: "root", path }],
    config: JSON.stringify({ workload: "idle", opsPerSecond: name === "db" ? 4 : 0, fillBytes: 16 << 10 }),
  });
  await guestIsFilled(host, { domain: name, onFigures: () => {} });
  return domain;
}

/** Waits for a point that is taken after this call, and returns its name. */
function nextPoint(owner: ClusterHost, domain: string): Promise<string> {
  const nowMs = Date.now();
  return until(`a point of ${domain}`, async () => {
    const [{ point, isLast } = {}] = await owner.call("points", { domain });
    return point !== undefined && (isLast || Date.parse(point.at) > nowMs) ? point.name : undefined;
  });
}

/** Returns a token of alpha's HTTP interface. */
async function makeBasics(): Promise<string> {
  await createVm(alpha, "visitor");
  await alpha.call("migrate", { domain: "visitor", to: "beta" });
  await createVm(alpha, "home");
  await type(alpha, "stop home");
  await type(alpha, "allow beta --only start");
  await type(alpha, "invite --expires 1h");
  return (await type(alpha, "token create script --role view")).token as string;
}

async function makePoints(): Promise<NonNullable<Facts["db"]>> {
  const guests = new WasmHypervisor({ runDir: alpha.runDir });
  const id = await createVm(alpha, "db");
  const disk = await vbdPath(alpha, "db");
  await guests.suspend(id);
  await type(alpha, "protect db --on beta --every 10s --keep 1000");
  const takePoint = async (): Promise<{ name: string; sha256: string }> => {
    const before = sha256(disk);
    await guests.resume(id);
    await until("the guest writes", () => sha256(disk) !== before || undefined);
    await guests.suspend(id);
    return { name: await nextPoint(alpha, "db"), sha256: sha256(disk) };
  };
  const older = await takePoint();
  await type(beta, `backup db --to ${saved("db")}`);
  const newer = await takePoint();
  await type(alpha, `export home ${saved("home.sojourn")}`);
  return { older, newer };
}

/** Makes a QEMU VM with a qcow2 image, on a base image if the release can. Returns the hash of what its guest sees. */
async function makeImage(): Promise<string> {
  const [base, path] = [join(cluster.folder, "base.raw"), join(cluster.folder, "image.qcow2")];
  const sectors = Buffer.alloc(DISK_BYTES);
  (await bootSector()).copy(sectors);
  writeFileSync(base, sectors.fill("base", DISK_BYTES - 4096));
  if (has.layers) await qemuImg("create", "-f", "qcow2", "-b", base, "-F", "raw", path);
  else await qemuImg("convert", "-O", "qcow2", base, path);
  const vbds = [{ name: "root", path }];
  await gamma.call("create", {
    name: "image",
    hypervisor: "qemu",
    memoryBytes: 32 << 20,
    config: "{}",
    vbds,
  });
  await type(gamma, "destroy image");
  await type(gamma, "migrate image alpha");
  await type(alpha, `backup image --to ${saved("image")}`);
  const words = ["export", "image", saved("image.sojourn"), "--encrypt", "--address", alpha.socketPath];
  const [node = "", ...args] = commandLine(words, { build });
  execFileSync(node, args, { input: `${PASSPHRASE}\n` });
  return guestSha256(path);
}

/** Between them, alpha and beta have every role: the VM's host, a replica's host and a witness. */
async function makeFailover(): Promise<void> {
  for (const [owner, domain, witness] of [
    [alpha, "web", "gamma"],
    [gamma, "mail", "alpha"],
  ] as const) {
    await createVm(owner, domain);
    await owner.call("protect", { domain, host: "beta", everyMs: 10_000 });
    await owner.call("guard", { domain, witnesses: [witness] });
    await until(`${domain} has failover`, async () => {
      const { restart } = await owner.call("show", { domain });
      return (restart?.state === "ready" && restart.voters.every(({ answers }) => answers)) || undefined;
    });
  }
}

/** Only gamma takes part. So the others store its records, and make no bridge on the machine that tests them. */
async function makeNetwork(): Promise<void> {
  await type(gamma, "network create lab --subnet 10.77.0.0/24 --hosts gamma");
  if (has.fixedAddresses) {
    await type(gamma, "create router --hypervisor qemu --memory 32MiB --disk root=4MiB");
    await type(gamma, "destroy router");
    await type(gamma, "set router --nic lab");
    await type(gamma, "network reserve lab --vm router --ip 10.77.0.5");
    await type(gamma, "network forward lab --vm router --port 8080:80");
  }
  for (const host of [alpha, beta])
    await until(`${host.name} knows the network`, async () => {
      const text = JSON.stringify(await host.call("networks", {}));
      return text.includes(has.fixedAddresses ? "8080" : "10.77.0.0") || undefined;
    });
}

async function makeLabels(): Promise<void> {
  for (const host of [alpha, beta]) await host.call("label-host", { labels: { site: "a", rack: host.name } });
  await type(alpha, "label home tier=front --require site=a --group shop");
}

/** alpha keeps an old copy in a file of the operator's. */
async function makeOwnDisk(): Promise<void> {
  writeFileSync(saved("own.raw"), Buffer.alloc(DISK_BYTES));
  await createVm(alpha, "own", saved("own.raw"));
  await type(alpha, "stop own");
  await type(alpha, "migrate own beta");
}
