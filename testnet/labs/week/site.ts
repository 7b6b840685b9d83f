/**
 * The machines of a week: three hosts, and a backup disk that all of them can write to. One site serves many weeks,
 * because starting daemons costs more than a week's commands. With root, each disk is a small tmpfs that can be filled.
 */

import { execFileSync, spawnSync } from "node:child_process";
import {
  closeSync,
  cpSync,
  existsSync,
  lstatSync,
  mkdirSync,
  mkdtempSync,
  openSync,
  readdirSync,
  rmSync,
  statfsSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { Api, ApiEvent, ApiMethod } from "../../../node/contract/api.ts";
import { ControlClient } from "../../../node/contract/client.ts";
import { fencingFolder } from "../../../node/data/leases/fencing-launch.ts";
import { Cluster, type ClusterHost, type Place } from "../../harness/cluster.ts";
import { environmentOf } from "../../harness/executable.ts";
import { editConfig, type HostPlan, initHost, joinHost } from "../../harness/forming.ts";
import { argumentsOf, isRunning, killQuietly, processesOf } from "../../harness/processes.ts";
import { type Output, Terminal } from "../../harness/terminal.ts";
import { until } from "../../harness/waiting.ts";
import { removeDeadlines, removeFuse } from "../failover/fuses.ts";
import { newBootId, withBootId } from "./boot-ids.ts";
import { COMMAND_LIMIT } from "./fault.ts";
import { HOSTS } from "./model.ts";
import { ReadLog } from "./read-log.ts";

export const BACKUP_DISK = "usb";
/** The folder of the schedule of backups. No other backup goes there. */
export const SCHEDULED: string = `${BACKUP_DISK}/scheduled`;
/** The folder of a host's own disk in which the operator has forgotten to mount the backup disk. */
export const UNMOUNTED = "unmounted";
/** The folder of a host's disk with the operator's own images. */
export const IMAGES = "images";

const DISK_SIZE = "40m";
const READ_LOG = "reads";
const BALLAST = "ballast";
const CALL_TIMEOUT_MS = 30_000;
const LOOPBACK: Place = { ip: "127.0.0.1", within: [] };
const CONFIG = {
  http: { listen: "127.0.0.1:0" },
  restart: { afterBootMs: 0 },
  membership: { placementExchangeMs: 2000 },
  faults: true,
};
/** The shortest interval that a host accepts. */
export const CHECK_EVERY_MS = 10_000;

/** `executable` is the `bin.js` of a bundle. With `qemu`, the path of a QEMU, each week has a VM on layers. */
export type Programs = { executable: string; qemu?: string };

export class Site {
  /** Paths in commands are relative to this folder. It has a folder for each host, and one for the backup disk. */
  folder = "";
  hasLayers = false;
  hasBootIds = false;
  readonly #within = mkdtempSync(join(existsSync("/dev/shm") ? "/dev/shm" : tmpdir(), "w"));
  readonly reads: ReadLog = new ReadLog(join(this.#within, READ_LOG));
  readonly #mounts: string[] = [];
  readonly #devices: number[] = [];
  readonly #ids = new Map<string, string>();
  readonly #tokens = new Map<string, string>();
  readonly #clients = new Map<string, Promise<ControlClient>>();
  readonly #pages = new Map<string, string>();
  readonly #unmountAtExit = (): void => this.#unmount();
  readonly #removeAtExit = (): void => rmSync(this.#within, { recursive: true, force: true });
  #cluster: Cluster | undefined;
  #terminal: Terminal | undefined;
  #executable = "";
  #config: Record<string, unknown> = {};

  async start({ executable, qemu }: Programs): Promise<void> {
    this.hasLayers = qemu !== undefined;
    this.#executable = executable;
    this.#config = {
      ...CONFIG,
      ...(qemu !== undefined && { qemu: { executable: qemu, acceleration: "tcg" } }),
    };
    process.prependOnceListener("exit", this.#unmountAtExit);
    const place = (name: string): Place => {
      this.folder = join(this.#within, readdirSync(this.#within).find((entry) => entry !== READ_LOG)!);
      // A daemon sees only the disks that were mounted before its start.
      if (name === HOSTS[0]) this.#makeDisk(BACKUP_DISK);
      this.#makeDisk(name);
      const within = withBootId(this.path(`${name}.boot`));
      this.hasBootIds = within.length > 0;
      return { ...LOOPBACK, within };
    };
    const env = environmentOf("sources");
    const starting = Cluster.start({
      names: HOSTS,
      within: this.#within,
      build: { executable },
      config: this.#config,
      env: { ...env, ...this.reads.env },
      place,
    });
    // This handler has to come after the cluster's own one, which needs the folder.
    process.once("exit", this.#removeAtExit);
    this.#cluster = await starting;
    this.#terminal = new Terminal({ executable, cwd: this.folder, env, limit: COMMAND_LIMIT });
    for (const { name, hostId } of this.#cluster.hosts) await this.#register(name, hostId);
  }

  idOf(host: string): string {
    return this.#ids.get(host)!;
  }

  get canFill(): boolean {
    return this.#mounts.length > 0;
  }

  path(...parts: string[]): string {
    return join(this.folder, ...parts);
  }

  type(host: string, args: readonly string[], env?: Record<string, string>): Promise<Output> {
    return this.#terminal!.type({ args, address: this.#cluster!.host(host).socketPath }, env);
  }

  host(name: string): ClusterHost {
    return this.#cluster!.host(name);
  }

  /** Returns what the command of this name prints with `--json`. The answer of an older version may lack new fields. */
  async call<M extends ApiMethod>(
    host: string,
    method: M,
    params: Api[M]["params"],
    onEvent: (event: ApiEvent<M>) => void = () => {},
  ): Promise<Api[M]["result"]> {
    const { socketPath } = this.#cluster!.host(host);
    if (!this.#clients.has(host)) this.#clients.set(host, ControlClient.connect({ socketPath }));
    return (await this.#clients.get(host)!).call(method, params, {
      onEvent,
      signal: AbortSignal.timeout(CALL_TIMEOUT_MS),
    });
  }

  /** Returns what the host's page fetches from this route. */
  async page<T>(host: string, route: string): Promise<T> {
    if (!this.#pages.has(host)) this.#pages.set(host, (await this.call(host, "page-link", {})).url);
    const answer = await fetch(new URL(`/api/v1${route}`, this.#pages.get(host)), {
      headers: { authorization: `Bearer ${this.#tokens.get(host)}` },
      signal: AbortSignal.timeout(CALL_TIMEOUT_MS),
    });
    if (!answer.ok) throw new Error(`${host} answers ${route} with ${answer.status}: ${await answer.text()}`);
    return (await answer.json()) as T;
  }

  /** Returns the hosts on which a guest process runs. It asks the kernel, not the daemons. */
  hostsWithGuest(): string[] {
    const lines = processesOf(this.folder).map((pid) => argumentsOf(pid).join(" "));
    return HOSTS.filter((host) => lines.some((line) => line.includes(this.path(host, "run/"))));
  }

  async killGuest(host: string): Promise<void> {
    const guests = processesOf(this.host(host).runDir);
    for (const pid of guests) killQuietly(pid);
    await until("the end of the guests", () => (guests.some(isRunning) ? undefined : true));
  }

  async restartDaemon(host: string): Promise<void> {
    await this.host(host).stop();
    await this.powerOn(host);
  }

  async cutPower(name: string): Promise<void> {
    const host = this.#cluster!.host(name);
    await host.kill9();
    await Promise.all([this.killGuest(name), removeFuse(fencingFolder(host.dataDir))]);
    newBootId(this.path(`${name}.boot`));
  }

  /** Ends the daemon in order, then all other processes of the host. */
  async powerOff(host: string): Promise<void> {
    await this.#cluster!.host(host).stop();
    await this.cutPower(host);
  }

  async powerOn(host: string): Promise<void> {
    await this.#cluster!.host(host).start();
    this.#pages.delete(host);
    this.#clients.delete(host);
  }

  /** Makes each host check its copies every few seconds, also one that is installed later. Guests run on. */
  async scheduleChecks(): Promise<void> {
    this.#config = { ...this.#config, check: { everyMs: CHECK_EVERY_MS } };
    await Promise.all(
      this.#cluster!.hosts.map(async (host) => {
        await host.stop();
        await editConfig(host, this.#config);
        await this.powerOn(host.name);
      }),
    );
  }

  /** Cuts the host's power, and deletes all that is on its disk. */
  async erase(host: string): Promise<void> {
    await this.cutPower(host);
    removeDeadlines(this.path(host));
    for (const entry of readdirSync(this.path(host))) rmSync(this.path(host, entry), { recursive: true });
  }

  /** Sets an erased host up with a new key. It joins the cluster of `inviter`, or else makes a new one. */
  async install(name: string, { inviter }: { inviter?: string }): Promise<void> {
    const { dataDir, ports } = this.#cluster!.host(name);
    const build = { executable: this.#executable };
    const plan: HostPlan = { name, dataDir, ports, announced: {}, build, ...LOOPBACK };
    const invitation = inviter === undefined ? undefined : await this.call(inviter, "invite", {});
    const id = await (invitation === undefined ? initHost(plan) : joinHost(plan, invitation.token));
    await editConfig(plan, this.#config);
    await this.powerOn(name);
    await this.#register(name, id);
  }

  /** Copies the data folder while the daemon stands still, as a backup from a snapshot of the file system does. */
  saveFolder(host: string): void {
    const pids = this.#cluster!.host(host).pids();
    for (const pid of pids) process.kill(pid, "SIGSTOP");
    try {
      rmSync(this.path(`${host}.saved`), { recursive: true, force: true });
      copyFolder(this.path(host), this.path(`${host}.saved`));
    } finally {
      for (const pid of pids) process.kill(pid, "SIGCONT");
    }
  }

  /** The host must be off. */
  restoreFolder(host: string): void {
    for (const entry of readdirSync(this.path(host)))
      if (isOfDaemon(entry)) rmSync(this.path(host, entry), { recursive: true });
    copyFolder(this.path(`${host}.saved`), this.path(host));
  }

  freeBytes(disk: string): number {
    const { bavail, bsize } = statfsSync(this.path(disk));
    return bavail * bsize;
  }

  fill(disk: string, leftBytes: number): void {
    const bytes = this.freeBytes(disk) - leftBytes;
    if (bytes > 0) execFileSync("fallocate", ["-l", String(bytes), this.path(disk, BALLAST)]);
  }

  makeRoom(disk: string): void {
    rmSync(this.path(disk, BALLAST), { force: true });
  }

  /** Removes what a week has left beside the VM. */
  clear(): void {
    for (const entry of readdirSync(this.path(BACKUP_DISK)))
      rmSync(this.path(BACKUP_DISK, entry), { recursive: true });
    for (const host of HOSTS) {
      this.makeRoom(host);
      for (const path of [this.path(host, UNMOUNTED), this.path(`${host}.saved`)])
        rmSync(path, { recursive: true, force: true });
    }
  }

  /** Removes the disks that stay after the end of a VM on layers: the operator's own, and released ones. */
  removeImages(): void {
    for (const host of HOSTS)
      for (const path of [this.path(host, IMAGES), this.path(host, "vbds", "released")])
        rmSync(path, { recursive: true, force: true });
  }

  /** Copies the daemons' logs and the transcript to a new folder, and returns its path. */
  keepLogs(transcript: string): string {
    const folder = mkdtempSync(join(tmpdir(), "sojourn-week-"));
    for (const { name, logPath } of this.#cluster?.hosts ?? []) cpSync(logPath, join(folder, `${name}.log`));
    writeFileSync(join(folder, "transcript.txt"), transcript);
    return folder;
  }

  /** Returns a loop device for the file. The kernel removes the device when the site or this process has ended. */
  attachDevice(file: string): string {
    const device = execFileSync("losetup", ["--find", "--show", file], { encoding: "utf8" }).trim();
    this.#devices.push(openSync(device, "r"));
    execFileSync("losetup", ["--detach", device]);
    return device;
  }

  async stop(): Promise<void> {
    this.#terminal?.close();
    if (this.#cluster !== undefined) for (const host of HOSTS) await this.cutPower(host);
    process.off("exit", this.#unmountAtExit).off("exit", this.#removeAtExit);
    for (const fd of this.#devices.splice(0)) closeSync(fd);
    this.#unmount();
    await this.#cluster?.stop();
    this.#removeAtExit();
  }

  async #register(host: string, id: string): Promise<void> {
    this.#ids.set(host, id);
    this.#tokens.set(host, (await this.call(host, "token-create", { name: "week", role: "view" })).token);
  }

  #makeDisk(name: string): void {
    const path = this.path(name);
    mkdirSync(path, { mode: 0o700 });
    const { status } = spawnSync("mount", ["-t", "tmpfs", "-o", `size=${DISK_SIZE},mode=700`, "tmpfs", path]);
    if (status === 0) this.#mounts.push(path);
  }

  #unmount(): void {
    for (const path of this.#mounts.splice(0)) {
      removeDeadlines(path);
      spawnSync("umount", ["--lazy", path]);
    }
  }
}

function isOfDaemon(entry: string): boolean {
  return entry !== BALLAST && entry !== UNMOUNTED;
}

function copyFolder(from: string, to: string): void {
  mkdirSync(to, { recursive: true, mode: 0o700 });
  const entries = readdirSync(from).filter(
    (entry) => isOfDaemon(entry) && !lstatSync(join(from, entry)).isSocket(),
  );
  execFileSync("cp", ["-a", "--sparse=always", ...entries, to], { cwd: from });
}
