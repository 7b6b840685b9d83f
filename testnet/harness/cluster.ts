/**
 * A cluster on this machine. Each daemon is a child process with its own folder, key and ports. The cluster is formed
 * with `init`, `invite` and `join`, and used as people use it: through the executable and the control socket.
 *
 * Nothing is left behind. `stop` removes the daemons, the guests (which outlive daemons on purpose) and the folders;
 * so does the exit of this process, or a signal that ends it. Only `keep` leaves a cluster running.
 */

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { closeSync, mkdtempSync, openSync, rmSync, statSync, writeFileSync } from "node:fs";
import { readFile, rm } from "node:fs/promises";
import { constants, tmpdir } from "node:os";
import { join, resolve } from "node:path";
import type { Api, ApiMethod, MemberRow } from "../../node/contract/api.ts";
import type { CallOptions } from "../../node/contract/client.ts";
import { removeDeadlines } from "../labs/failover/fuses.ts";
import { CheckedClient } from "./checked-client.ts";
import { daemonStarts } from "./daemon-starts.ts";
import { asUnit } from "./daemon-unit.ts";
import { type Build, commandLine, environmentOf } from "./executable.ts";
import { editConfig, type HostPlan, initHost, invite, joinHost, type Ports } from "./forming.ts";
import { freePorts } from "./free-ports.ts";
import { LinkProxy } from "./link-proxy.ts";
import { childrenOf, isRunning, isSessionLeader, killProcessesOf, killQuietly } from "./processes.ts";

export type ClusterOptions = {
  /** The hosts' names, in the order of their start. */
  names: readonly string[];
  /**
   * The folder in which the cluster's own folder is created. By default this is the system's folder for temporary
   * files.
   */
  within?: string;
  /**
   * Which connections between hosts go through relays that a scenario can cut or slow down: only those for disk and
   * memory data, or all. If absent, the daemons connect directly.
   */
  links?: "data" | "all";
  /** Further settings for the configuration of every host, for example those of `migration`. */
  config?: Record<string, unknown>;
  /** Where the hosts' HTTP interfaces listen; by default they have none. With port 0 each takes a free one. */
  http?: string;
  /** Environment variables of every daemon, such as SOJOURN_LOG. */
  env?: Record<string, string>;
  /** Which version of the program runs the daemons and forms the cluster. */
  build?: Build;
  /**
   * Returns where a host's daemon runs and listens, for example in a network namespace. By default, every daemon runs
   * on loopback.
   */
  place?: (name: string) => Place;
  /** How long a daemon may take to start. Raise this limit if many daemons start at once. */
  startTimeoutMs?: number;
};

/**
 * Where a daemon runs. `ip` is the address on which it listens. `within` is put before its command line, for example
 * to enter a network namespace.
 */
export type Place = { ip: string; within: readonly string[] };

const LOOPBACK: Place = { ip: "127.0.0.1", within: [] };

/**
 * The relays through which all other hosts connect to `host`. That host announces the relays' addresses as its own.
 */
export type Link = { host: string; data: LinkProxy; control: LinkProxy | undefined };

/** A file with this name marks a folder as that of a cluster, so that `removeCluster` may delete it. */
const MARKER = "cluster.json";
/**
 * How long a daemon may take to start. If it dies meanwhile, that is noticed at once, so the limit is only for a
 * daemon that hangs.
 */
const START_TIMEOUT_MS = 120_000;
const STOP_TIMEOUT_MS = 20_000;
const POLL_MS = 20;
const LOG_TAIL_CHARS = 2000;
/** Maximum number of daemons that are started at a time: more of them would only slow each other down. */
const STARTS_AT_ONCE = 4;
const FORMING_POLL_MS = 100;
const FORMING_TIMEOUT_MS = 60_000;

export class Cluster {
  readonly folder: string;
  readonly hosts: readonly ClusterHost[];
  readonly links: readonly Link[];
  #gone = false;

  private constructor(parts: { folder: string; hosts: readonly ClusterHost[]; links: readonly Link[] }) {
    this.folder = parts.folder;
    this.hosts = parts.hosts;
    this.links = parts.links;
  }

  /** Forms the cluster. Resolves when every host believes that all others are alive. */
  static async start(options: ClusterOptions): Promise<Cluster> {
    const cluster = await Cluster.launch(options);
    try {
      await cluster.formed();
      return cluster;
    } catch (error) {
      await cluster.stop();
      throw error;
    }
  }

  /**
   * Like `start`, but does not wait until the hosts know of each other: resolves when every host is a member and its
   * daemon answers.
   */
  static async launch(options: ClusterOptions): Promise<Cluster> {
    const folder = makeClusterFolder(options);
    try {
      return await form(folder, options);
    } catch (error) {
      try {
        removeCluster(folder);
      } catch {
        // The caller may have mounted something there, and needs to know why the cluster did not start.
      }
      throw error;
    }
  }

  /** Makes the object for hosts that run already, in a folder from `makeClusterFolder`. */
  static of(parts: { folder: string; hosts: readonly ClusterHost[]; links: readonly Link[] }): Cluster {
    return new Cluster(parts);
  }

  host(name: string): ClusterHost {
    const host = this.hosts.find((candidate) => candidate.name === name);
    if (host === undefined) throw new Error(`there is no host ${name} in this cluster`);
    return host;
  }

  /** The links between two hosts, in both directions. Throws if there are none, or if a third host uses them, too. */
  linksBetween(one: string, other: string): Link[] {
    const found = this.links.filter(({ host }) => host === one || host === other);
    if (found.length === 0) throw new Error(`no links between ${one} and ${other}: the cluster has none`);
    if (this.links.length > 2) throw new Error(`others dial ${one} and ${other} through the same links`);
    return found;
  }

  /** Cuts, stalls or heals the links between two hosts, in both directions. */
  async breakLink(one: string, other: string, how: "cut" | "stall" | "heal"): Promise<void> {
    const proxies = this.linksBetween(one, other).flatMap(({ data, control }) => [data, control]);
    await Promise.all(proxies.map((proxy) => proxy?.[how]()));
  }

  /** Resolves when every host believes that all others are alive. Also call it after a host was down. */
  async formed(): Promise<void> {
    const names = this.hosts.map(({ name }) => name);
    for (const deadline = performance.now() + FORMING_TIMEOUT_MS; ; await timeout(FORMING_POLL_MS)) {
      const answers = await Promise.all(this.hosts.map((host) => host.call("members", {})));
      const isKnown = (name: string, rows: readonly MemberRow[]): boolean =>
        rows.some(({ hostName, state }) => hostName === name && state === "alive");
      if (answers.every((rows) => names.every((name) => isKnown(name, rows)))) return;
      if (performance.now() > deadline) throw new Error("not all hosts of the cluster find each other");
    }
  }

  /**
   * Leaves the daemons and guests running when this process ends. `removeCluster(folder)` ends them later. Throws for
   * a cluster with relays, because these run in this process.
   */
  keep(): void {
    if (this.links.length > 0) throw new Error("links end with us: a cluster with links cannot be kept");
    doomed.delete(this.folder);
    for (const host of this.hosts) host.release();
  }

  /** Ends the daemons and guests, and removes the folder. May be called more than once. */
  async stop(): Promise<void> {
    if (this.#gone) return;
    this.#gone = true;
    await Promise.all(this.hosts.map((host) => host.kill9()));
    await Promise.all(this.links.flatMap(({ data, control }) => [data.stop(), control?.stop()]));
    killProcessesOf(this.folder);
    for (const { dataDir } of this.hosts) removeDeadlines(dataDir);
    // Do not remove the folder synchronously: that may take a minute, and this process may have relays that other
    // clusters need.
    await rm(this.folder, { recursive: true, force: true, maxRetries: 5 });
    doomed.delete(this.folder);
  }
}

type HostDeps = {
  name: string;
  hostId: string;
  dataDir: string;
  ports: Ports;
  env: Record<string, string>;
  within?: readonly string[];
  build?: Build;
  startTimeoutMs?: number;
};

export class ClusterHost {
  readonly name: string;
  readonly hostId: string;
  #dataDir: string;
  readonly ports: Readonly<Ports>;
  readonly #env: Record<string, string>;
  #how: { within: readonly string[]; build: Build };
  readonly #startTimeoutMs: number;
  #child: ChildProcess | undefined;

  constructor({
    name,
    hostId,
    dataDir,
    ports,
    env,
    within = [],
    build = "sources",
    startTimeoutMs = START_TIMEOUT_MS,
  }: HostDeps) {
    this.name = name;
    this.hostId = hostId;
    this.#dataDir = dataDir;
    this.ports = ports;
    this.#env = env;
    this.#how = { within, build };
    this.#startTimeoutMs = startTimeoutMs;
  }

  get dataDir(): string {
    return this.#dataDir;
  }

  get socketPath(): string {
    return join(this.dataDir, "api.sock");
  }

  /** The folder that contains a folder for each guest. */
  get runDir(): string {
    return join(this.dataDir, "run");
  }

  /** The log file of the daemon's processes, with the lines from all of its starts. */
  get logPath(): string {
    return `${this.dataDir}.log`;
  }

  get isUp(): boolean {
    return this.#child !== undefined && this.#child.exitCode === null && this.#child.signalCode === null;
  }

  /**
   * Returns the ids of the daemon's processes: first the control process, then the data process. Empty while the
   * daemon is down. The switch process is left out, because it outlives the daemon.
   */
  pids(): number[] {
    const pid = this.isUp ? this.#child?.pid : undefined;
    return pid === undefined ? [] : [pid, ...childrenOf(pid).filter((child) => !isSessionLeader(child))];
  }

  /** Opens a connection to the daemon, for several calls or for a long one. The caller has to close it. */
  connect(signal?: AbortSignal): Promise<CheckedClient> {
    return CheckedClient.connect({
      socketPath: this.socketPath,
      ...(signal === undefined ? {} : { signal }),
    });
  }

  /** Makes one call over a new connection, so it also works after a restart. */
  async call<M extends ApiMethod>(
    method: M,
    params: Api[M]["params"],
    options: CallOptions<M> = {},
  ): Promise<Api[M]["result"]> {
    const client = await this.connect(options.signal);
    try {
      return await client.call(method, params, options);
    } finally {
      await client.close();
    }
  }

  /** Resolves when the daemon answers. `env` applies to this start only, for example SOJOURN_FAULT. */
  async start(env: Record<string, string> = {}): Promise<void> {
    if (this.isUp) return;
    daemonStarts.count++;
    const log = openSync(this.logPath, "a", 0o600);
    const logStart = statSync(this.logPath).size;
    try {
      const [command = "", ...args] = asUnit(commandLine(["up", "--data-dir", this.dataDir], this.#how));
      this.#child = spawn(command, args, {
        stdio: ["ignore", log, log],
        // The daemon gets a process group of its own. So Ctrl-C in a terminal reaches only this process, and killing
        // the group ends both of the daemon's processes.
        detached: true,
        env: { ...environmentOf(this.#how.build), ...this.#env, ...env },
      });
    } finally {
      closeSync(log);
    }
    await this.#answers(this.#child, logStart);
  }

  /** Asks the daemon to stop, and waits until it has ended. Guests run on. */
  async stop(): Promise<void> {
    const child = this.#child;
    if (child === undefined || !this.isUp) return;
    const pids = this.pids();
    child.kill("SIGTERM");
    const ended = await Promise.race([once(child, "exit"), timeout(STOP_TIMEOUT_MS)]);
    if (ended === undefined)
      throw new Error(`the daemon of ${this.name} does not stop: ${await this.#tail()}`);
    await allEnded(pids);
  }

  /** Kills both of the daemon's processes at once, like a power cut. Guests run on. */
  async kill9(): Promise<void> {
    const child = this.#child;
    if (child === undefined || !this.isUp) return;
    const pids = this.pids();
    const exited = once(child, "exit");
    killQuietly(pids[0]!);
    await exited;
    await allEnded(pids);
  }

  /** Stops the daemon, if it runs, and starts it again. */
  async restart(env: Record<string, string> = {}): Promise<void> {
    await this.stop();
    await this.start(env);
  }

  /**
   * Changes the path of the host's data folder from the next start on. The new folder must lie in the cluster's
   * folder, and the caller must have moved the data there.
   */
  relocate(dataDir: string): void {
    this.#dataDir = dataDir;
  }

  /** Changes the version of the program from the next start on. */
  install(build: Build): void {
    this.#how = { ...this.#how, build };
  }

  /** Waits until the daemon ends for any reason, and returns its exit code. Returns at once if the daemon is down. */
  async exited(): Promise<number | null | undefined> {
    if (this.#child !== undefined && this.isUp) await once(this.#child, "exit");
    return this.#child?.exitCode;
  }

  /** Allows this process to exit while the daemon still runs. */
  release(): void {
    this.#child?.unref();
  }

  /** Returns the last lines of the log, for an error message. */
  async #tail(from = 0): Promise<string> {
    const text = (await readFile(this.logPath, "latin1")).slice(from);
    return text.slice(-LOG_TAIL_CHARS);
  }

  async #answers(child: ChildProcess, logStart: number): Promise<void> {
    const deadline = performance.now() + this.#startTimeoutMs;
    const died = new Promise<"died">((settle) => {
      child.once("exit", () => settle("died"));
      child.once("error", () => settle("died"));
    });
    while (performance.now() < deadline) {
      const answer = await Promise.race([this.call("info", {}).catch(() => undefined), died]);
      if (answer === "died") {
        throw new Error(`the daemon of ${this.name} ended at its start:\n${await this.#tail(logStart)}`);
      }
      // Check that the answer comes from the new daemon: a killed one may have left its socket, and another process
      // may answer there.
      if (answer?.pid === child.pid) return;
      await Promise.race([timeout(POLL_MS), died]);
    }
    throw new Error(`the daemon of ${this.name} does not answer:\n${await this.#tail(logStart)}`);
  }
}

// The functions from here on form the cluster.

/** Creates the folder of a cluster. The end of this process removes it, with the processes that use it. */
export function makeClusterFolder({ names, within }: Pick<ClusterOptions, "names" | "within">): string {
  const folder = mkdtempSync(join(resolve(within ?? tmpdir()), "sojourn-"));
  writeFileSync(join(folder, MARKER), `${JSON.stringify({ names, pid: process.pid })}\n`);
  doomed.add(folder);
  watchOurEnd();
  return folder;
}

async function form(folder: string, options: ClusterOptions): Promise<Cluster> {
  const { names, links: linked, config = {}, env = {}, build = "sources", startTimeoutMs } = options;
  const ports = await freePorts((linked === undefined ? 2 : 4) * names.length);
  const links: Link[] = [];
  const plans: HostPlan[] = [];
  for (const name of names) {
    const own = { control: ports.pop()!, data: ports.pop()! };
    const link = linked === undefined ? undefined : await startLink(name, { own, linked, ports });
    if (link !== undefined) links.push(link);
    const announced = {
      ...(link === undefined ? {} : { data: link.data.port }),
      ...(link?.control === undefined ? {} : { control: link.control.port }),
    };
    const place = options.place?.(name) ?? LOOPBACK;
    plans.push({ name, dataDir: join(folder, name), ports: own, announced, build, ...place });
  }
  const up = async (plan: HostPlan, hostId: string): Promise<ClusterHost> => {
    // Leave this setting out for earlier versions, which do not know it. By default there is no HTTP interface:
    // hundreds of daemons share this machine, and most tests need no page.
    const http = build === "sources" || build === "built" ? { http: { listen: options.http ?? "none" } } : {};
    await editConfig(plan, { ...http, ...config, faults: true });
    const host = new ClusterHost({ ...plan, hostId, env, ...(startTimeoutMs && { startTimeoutMs }) });
    await host.start();
    return host;
  };
  const [first, ...others] = plans as [HostPlan, ...HostPlan[]];
  const founder = await up(first, await initHost(first));
  if (others.length === 0) return Cluster.of({ folder, hosts: [founder], links });
  const token = await invite(first, { socketPath: founder.socketPath, uses: others.length });
  const hosts = new Map([[first.name, founder]]);
  const queue = [...others];
  const work = async (): Promise<void> => {
    for (let plan = queue.shift(); plan !== undefined; plan = queue.shift()) {
      hosts.set(plan.name, await up(plan, await joinHost(plan, token)));
    }
  };
  await Promise.all(Array.from({ length: STARTS_AT_ONCE }, work));
  return Cluster.of({ folder, hosts: names.map((name) => hosts.get(name)!), links });
}

async function startLink(
  host: string,
  { own, linked, ports }: { own: Ports; linked: "data" | "all"; ports: number[] },
): Promise<Link> {
  const data = new LinkProxy({ port: ports.pop()!, targetPort: own.data });
  const control =
    linked === "all" ? new LinkProxy({ port: ports.pop()!, targetPort: own.control }) : undefined;
  await Promise.all([data.start(), control?.start()]);
  return { host, data, control };
}

// The functions from here on remove clusters.

/** The folders of clusters that have to be removed when this process ends. */
const doomed = new Set<string>();
let isWatching = false;

/** Kills the processes of a cluster's folder, and removes it. Throws if the folder is not a cluster's. */
export function removeCluster(folder: string): void {
  statSync(join(folder, MARKER));
  killProcessesOf(folder);
  rmSync(folder, { recursive: true, force: true, maxRetries: 5 });
  doomed.delete(folder);
}

/** Turns the signals that end this process into an exit, so that handlers of `exit` can clean up. */
export function watchOurEnd(): void {
  if (isWatching) return;
  isWatching = true;
  process.on("exit", () => {
    for (const folder of doomed) removeCluster(folder);
  });
  for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"] as const) {
    process.on(signal, () => process.exit(128 + constants.signals[signal]));
  }
}

async function allEnded(pids: readonly number[]): Promise<void> {
  const deadline = performance.now() + STOP_TIMEOUT_MS;
  while (pids.some(isRunning)) {
    if (performance.now() > deadline) throw new Error(`processes ${pids.join(", ")} do not end`);
    await timeout(POLL_MS);
  }
}

function timeout(ms: number): Promise<undefined> {
  return new Promise((settle) => setTimeout(() => settle(undefined), ms));
}
