/**
 * Measures how long other programs need to send a disk over the link of `bench -- wan`: a plain TCP connection, rsync
 * and QEMU.
 */

import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { copyFile, mkdir, rm, stat, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { QmpClient } from "../../../node/hypervisors/qmp/qmp-client.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import type { Place } from "../../harness/cluster.ts";
import { until } from "../../harness/waiting.ts";

export type Way = { totalMs: number; sentBytes?: number };

type Ends = { source: Place; destination: Place; folder: string };

const TCP_PORT = 7001;
const RSYNC_PORT = 7002;
const NBD_PORT = 7003;
const MIGRATE_PORT = 7004;
const QEMU = "qemu-system-x86_64";
/** Starts a machine without a guest, whose memory contains only zeroes. */
const QEMU_ARGUMENTS = ["-M", "q35", "-accel", "tcg", "-m", "16", "-nodefaults", "-display", "none", "-S"];

/** Sends the file over one TCP connection without any change. This shows how fast the link is. */
export async function plainTcp(image: string, { source, destination }: Ends): Promise<Way> {
  const program = join(import.meta.dirname, "plain-tcp.ts");
  const receiver = start(destination, [process.execPath, program, "receive", destination.ip, `${TCP_PORT}`]);
  try {
    await once(receiver.stdout!, "data");
    const begunMs = performance.now();
    await run(source, [process.execPath, program, "send", destination.ip, `${TCP_PORT}`, image]);
    return { totalMs: performance.now() - begunMs };
  } finally {
    receiver.kill("SIGKILL");
  }
}

/**
 * Sends the disk with `rsync -z` to an rsync server, without encryption. Returns undefined if rsync is not installed.
 */
export async function rsync(image: string, { source, destination, folder }: Ends): Promise<Way | undefined> {
  if (!(await exists("rsync"))) return undefined;
  const there = join(folder, "rsync");
  // Remove the disk of an earlier round: rsync would send nothing if it were there.
  await rm(there, { recursive: true, force: true });
  await mkdir(there, { recursive: true });
  const command = await rsyncServer({ folder, there, ip: destination.ip, port: RSYNC_PORT });
  const server = start(destination, command);
  try {
    const target = `rsync://${destination.ip}:${RSYNC_PORT}/there/`;
    await until("rsync's server answers", () =>
      run(source, ["rsync", target]).then(
        () => true,
        () => undefined,
      ),
    );
    const begunMs = performance.now();
    const { stdout } = await run(source, ["rsync", "-z", "--stats", image, target]);
    const sent = /Total bytes sent: ([\d,]+)/.exec(stdout)?.[1]?.replaceAll(",", "");
    return { totalMs: performance.now() - begunMs, sentBytes: Number(sent) };
  } finally {
    server.kill("SIGTERM");
  }
}

/** Returns the command that serves the folder `there` as the module `there`, for clients without a password. */
export async function rsyncServer(options: {
  folder: string;
  there: string;
  ip: string;
  port: number;
}): Promise<string[]> {
  const { folder, there, ip, port } = options;
  const config = join(folder, "rsyncd.conf");
  const module = `[there]\npath = ${there}\nread only = no\nuse chroot = no\nuid = 0\ngid = 0\n`;
  await writeFile(config, module);
  return ["rsync", "--daemon", "--no-detach", `--address=${ip}`, `--port=${port}`, `--config=${config}`];
}

/**
 * Migrates a machine with this disk as QEMU itself does it: `blockdev-mirror` to an NBD server, then `migrate` with
 * zstd. Both are without encryption, and only the memory is compressed. Returns undefined if QEMU is not installed.
 */
export async function qemu(image: string, { source, destination, folder }: Ends): Promise<Way | undefined> {
  if (!(await exists(QEMU))) return undefined;
  const [here, there] = [join(folder, "qemu-here.img"), join(folder, "qemu-there.img")];
  await copyFile(image, here);
  await FileBlockStore.create(there, { sizeBytes: (await stat(image)).size }).close();
  const from = await machine(source, here);
  const to = await machine(destination, there, ["-incoming", "defer"]);
  try {
    const begunMs = performance.now();
    for (const { client } of [from, to]) await useZstd(client);
    const addr = { type: "inet", data: { host: destination.ip, port: `${NBD_PORT}` } } as const;
    await to.client.execute("nbd-server-start", { addr });
    const exported = { type: "nbd", id: "disk", "node-name": "disk", name: "disk", writable: true } as const;
    await to.client.execute("block-export-add", exported);
    await to.client.execute("migrate-incoming", { uri: `tcp:${destination.ip}:${MIGRATE_PORT}` });
    const server = { type: "inet", ...addr.data };
    await from.client.execute("blockdev-add", {
      driver: "nbd",
      "node-name": "there",
      server,
      export: "disk",
    });
    const ready = from.client.nextEvent("JOB_STATUS_CHANGE", { matches: ({ status }) => status === "ready" });
    await from.client.execute("blockdev-mirror", {
      "job-id": "mirror",
      device: "disk",
      target: "there",
      sync: "full",
    });
    await ready;
    const over = from.client.nextEvent("JOB_STATUS_CHANGE", { matches: ({ status }) => status === "null" });
    await from.client.execute("block-job-cancel", { device: "mirror" });
    await over;
    const moved = from.client.nextEvent("MIGRATION", { matches: ({ status }) => status === "completed" });
    await from.client.execute("migrate", { uri: `tcp:${destination.ip}:${MIGRATE_PORT}` });
    await moved;
    return { totalMs: performance.now() - begunMs };
  } finally {
    for (const { client, child } of [from, to]) {
      client.close();
      child.kill("SIGKILL");
    }
  }
}

async function useZstd(client: QmpClient): Promise<void> {
  const capabilities = ["events", "multifd"].map((capability) => ({ capability, state: true }));
  await client.execute("migrate-set-capabilities", { capabilities });
  await client.execute("migrate-set-parameters", { "multifd-compression": "zstd", "max-bandwidth": 0 });
}

async function machine(
  place: Place,
  disk: string,
  further: readonly string[] = [],
): Promise<{ client: QmpClient; child: ChildProcess }> {
  const socket = `${disk}.qmp`;
  const blockdev = { driver: "raw", "node-name": "disk", file: { driver: "file", filename: disk } };
  const qmp = ["-blockdev", JSON.stringify(blockdev), "-qmp", `unix:${socket},server=on,wait=off`];
  const child = start(place, [QEMU, ...QEMU_ARGUMENTS, ...qmp, ...further]);
  const client = await until("QEMU answers", () => QmpClient.connect(socket).catch(() => undefined));
  return { client, child };
}

function start({ within }: Place, command: readonly string[]): ChildProcess {
  const [program = "", ...args] = [...within, ...command];
  return spawn(program, args, { stdio: ["ignore", "pipe", "inherit"] });
}

function run({ within }: Place, command: readonly string[]): Promise<{ stdout: string }> {
  const [program = "", ...args] = [...within, ...command];
  return promisify(execFile)(program, args);
}

async function exists(program: string): Promise<boolean> {
  return promisify(execFile)(program, ["--version"]).then(
    () => true,
    () => false,
  );
}
