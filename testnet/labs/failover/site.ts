/**
 * Three hosts with a domain that restarts by itself. Each host has a network namespace and a file system in memory. They run a copy
 * of the built package. Needs root.
 */

import { execFileSync, spawnSync } from "node:child_process";
import { cpSync, mkdirSync, mkdtempSync, readdirSync, rmSync, statfsSync, symlinkSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fencingFolder } from "../../../node/data/leases/fencing-launch.ts";
import { Cluster, type ClusterHost, type ClusterOptions, type Place } from "../../harness/cluster.ts";
import { guestIsFilled } from "../../harness/guest.ts";
import { killQuietly, processesOf } from "../../harness/processes.ts";
import { until } from "../../harness/waiting.ts";
import type { Cut } from "../cluster/namespaces.ts";
import { Namespaces } from "../cluster/namespaces.ts";
import { fusesOf, removeDeadlines, removeFuse } from "./fuses.ts";
import { Sightings } from "./sightings.ts";

const ROOT = join(import.meta.dirname, "..", "..", "..");
const NAMES = ["alpha", "beta", "gamma"];
const DISK_SIZE = "size=8g";
const READY_WITHIN_MS = 180_000;
export const DOMAIN = "web";

export type SiteOptions = { patience: number; say(text: string): void };
export type Part = "control" | "data" | "fuse" | "guest";

let sites = 0;

export class Site {
  readonly sightings = new Sightings();
  readonly namespaces = new Namespaces(NAMES, `sj${process.pid}-${sites++}`);
  readonly options: SiteOptions;
  readonly #folder = mkdtempSync(join(tmpdir(), "sj-"));
  readonly #mounts: string[] = [];
  readonly #onExit = (): void => this.#unmount();
  readonly #remove = (): void => rmSync(this.#folder, { recursive: true, force: true });
  #cluster: Cluster | undefined;
  id = "";

  constructor(options: SiteOptions) {
    this.options = options;
  }

  get hosts(): readonly ClusterHost[] {
    return this.#cluster?.hosts ?? [];
  }

  host(name: string): ClusterHost {
    return this.#cluster!.host(name);
  }

  /** The host on which the guest was heard last. */
  get owner(): ClusterHost {
    return this.host(this.sightings.last!.host);
  }

  /** The package must have been built. */
  async start(config: ClusterOptions["config"] = {}): Promise<void> {
    process.prependOnceListener("exit", this.#onExit);
    this.namespaces.start();
    const place = (name: string): Place => {
      const [cluster] = readdirSync(this.#folder).filter((entry) => entry.startsWith("sojourn-"));
      const dataDir = join(this.#folder, cluster!, name);
      mkdirSync(dataDir);
      execFileSync("mount", ["-t", "tmpfs", "-o", `${DISK_SIZE},mode=700`, "tmpfs", dataDir]);
      this.#mounts.push(dataDir);
      return this.namespaces.place(name);
    };
    this.#cluster = await Cluster.start({
      names: NAMES,
      within: this.#folder,
      place,
      build: { executable: this.install() },
      config: { ...config, restart: { afterBootMs: 0 } },
      env: { SOJOURN_LOG: process.env.SOJOURN_LOG ?? "info" },
    });
    // After the cluster's own handler, which needs its folder.
    process.once("exit", this.#remove);
  }

  /** Replaces all files of the program, as an update of the package does. Returns its executable. */
  install(): string {
    const folder = join(this.#folder, "program");
    rmSync(folder, { recursive: true, force: true });
    for (const name of ["dist", "package.json"])
      cpSync(join(ROOT, name), join(folder, name), { recursive: true });
    symlinkSync(join(ROOT, "node_modules"), join(folder, "node_modules"));
    return join(folder, "dist", "node", "bin.js");
  }

  /** Starts the embedded guest on alpha, and protects it. */
  async runEmbeddedGuest(): Promise<void> {
    const alpha = this.host("alpha");
    const config = JSON.stringify({ fillBytes: 2 << 20, touchedMemoryBytes: 1 << 20, opsPerSecond: 40 });
    const vbds = [{ name: "root", sizeBytes: 8 << 20 }];
    const created = await alpha.call("create", {
      name: DOMAIN,
      hypervisor: "wasm",
      memoryBytes: 8 << 20,
      vbds,
      config,
    });
    this.id = created.domain;
    await guestIsFilled(alpha, { domain: DOMAIN, onFigures: () => undefined });
    for (const host of this.hosts) void this.sightings.listenTo(host, this.id);
    await this.protect();
  }

  /** beta gets a point every 10 s, and gamma is the witness. */
  async protect(): Promise<void> {
    const alpha = this.host("alpha");
    await alpha.call("protect", { domain: DOMAIN, host: "beta", everyMs: 10_000 });
    await alpha.call("guard", { domain: DOMAIN, witnesses: ["gamma"], patience: this.options.patience });
    await this.ready();
  }

  /** Waits until all daemons and the guest work, all voters answer, and another host would take over. */
  async ready(): Promise<void> {
    for (const host of this.hosts) {
      const answers = (): Promise<unknown> =>
        host.call("arm-fault", { point: "restoring", action: "release" });
      await until(`the data process of ${host.name}`, () => answers().catch(() => undefined));
    }
    const timeoutMs = READY_WITHIN_MS * this.options.patience;
    await this.sightings.next("the guest works", timeoutMs);
    let says = "";
    const isReady = async (): Promise<true | undefined> => {
      await this.sightings.next("the guest works", timeoutMs);
      const shown = await this.owner.call("show", { domain: DOMAIN }).catch(() => undefined);
      const { restart, state, hostName, migration } = shown ?? {};
      says = `${this.owner.name} says: ${state} on ${hostName}, ${restart?.says}`;
      const isWhole = restart?.state === "ready" && restart.voters.every(({ answers }) => answers);
      return (
        (isWhole && migration === undefined && state === "running" && hostName === this.owner.name) ||
        undefined
      );
    };
    await until("the domain is protected", isReady, { timeoutMs }).catch((error: Error) => {
      throw new Error(`${error.message}; ${says}`);
    });
  }

  /** Empty if the host has no such process now. */
  pidsOf(host: ClusterHost, part: Part): number[] {
    if (part === "fuse") return fusesOf(fencingFolder(host.dataDir));
    if (part === "guest") return processesOf(host.runDir);
    return part === "control" ? host.pids().slice(0, 1) : host.pids().slice(1);
  }

  /** Ends all processes of the host. No other host gets an answer from it, not even that its connections are closed. */
  async cutPower(host: ClusterHost): Promise<void> {
    this.namespaces.cut(this.cutsAround(host));
    const guests = this.pidsOf(host, "guest");
    for (const pid of guests) killQuietly(pid);
    await host.kill9();
    await removeFuse(fencingFolder(host.dataDir));
    for (const pid of this.pidsOf(host, "guest")) killQuietly(pid);
  }

  async powerOn(host: ClusterHost): Promise<void> {
    this.namespaces.heal(this.cutsAround(host));
    await host.start();
  }

  cutsAround({ name }: ClusterHost): Cut[] {
    const others = NAMES.filter((other) => other !== name);
    return [...others.map((to) => ({ from: name, to })), ...others.map((from) => ({ from, to: name }))];
  }

  /** Leaves the host's file system no space. Returns a function that gives it back. */
  fillDisk({ dataDir }: ClusterHost): () => void {
    const { blocks, bfree, bsize } = statfsSync(dataDir);
    const ballast = join(dataDir, "ballast");
    execFileSync("mount", ["-o", `remount,size=${(blocks - bfree) * bsize + (16 << 20)}`, dataDir]);
    spawnSync("dd", ["if=/dev/zero", `of=${ballast}`, "bs=4k"]);
    return () => {
      rmSync(ballast);
      execFileSync("mount", ["-o", `remount,${DISK_SIZE}`, dataDir]);
    };
  }

  /** Copies the daemons' logs to a new folder, and returns its path. */
  keepLogs(): string {
    const folder = mkdtempSync(join(tmpdir(), "sojourn-restart-logs-"));
    for (const { name, logPath } of this.hosts) cpSync(logPath, join(folder, `${name}.log`));
    return folder;
  }

  async stop(): Promise<void> {
    this.sightings.stop();
    await Promise.all(this.hosts.map((host) => host.kill9()));
    process.off("exit", this.#onExit);
    this.#unmount();
    await this.#cluster?.stop();
    this.namespaces.stop();
    process.off("exit", this.#remove);
    this.#remove();
  }

  #unmount(): void {
    for (const dataDir of this.#mounts.splice(0)) {
      removeDeadlines(dataDir);
      spawnSync("umount", ["--lazy", dataDir]);
    }
  }
}
