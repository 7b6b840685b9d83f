/**
 * A cluster whose daemons run in `Sites`. It is formed as people form it: `init` and `join` without addresses, on the
 * default ports.
 */

import { execFile } from "node:child_process";
import { join } from "node:path";
import { Cluster, ClusterHost, makeClusterFolder } from "../../harness/cluster.ts";
import { type Build, commandLine, environmentOf } from "../../harness/executable.ts";
import { editConfig } from "../../harness/forming.ts";
import { removeDeadlines } from "../../labs/failover/fuses.ts";
import { type Layout, Sites } from "./sites.ts";

export type HostOptions = {
  /** Further options of `init` or `join`. */
  args?: readonly string[];
  /** Further settings for the host's configuration. */
  config?: Record<string, unknown>;
  /** Environment variables of the daemon, such as SOJOURN_LOG. */
  env?: Record<string, string>;
  build?: Build;
  /** The words before the daemon's command line, if it needs more than the host's network namespace. */
  within?: readonly string[];
};

export type SiteClusterOptions = Layout & {
  /**
   * The hosts that `start` makes members; all by default, the public ones first. The first one founds the cluster, and
   * invites the others.
   */
  members?: readonly string[];
  /** The options of every host. */
  all?: HostOptions;
  /** The options of single hosts. Each field replaces that of `all`. */
  each?: Readonly<Record<string, HostOptions>>;
};

export type Outcome = { code: number; stdout: string; stderr: string };

const PORTS = { control: 4701, data: 4702 };

export class SiteCluster {
  readonly sites: Sites;
  readonly folder: string;
  readonly #options: SiteClusterOptions;
  readonly #hosts: ClusterHost[] = [];
  readonly #cluster: Cluster;

  private constructor(sites: Sites, options: SiteClusterOptions) {
    this.sites = sites;
    this.#options = options;
    this.folder = makeClusterFolder({ names: sites.hosts });
    this.#cluster = Cluster.of({ folder: this.folder, hosts: this.#hosts, links: [] });
  }

  /**
   * Builds the sites, and resolves when the daemon of every member answers. `formed` waits until they know each other.
   */
  static async start(options: SiteClusterOptions): Promise<SiteCluster> {
    const cluster = new SiteCluster(await Sites.build(options), options);
    try {
      const [founder, ...others] = options.members ?? cluster.sites.hosts;
      if (founder !== undefined) await cluster.found(founder);
      if (others.length > 0) {
        const { token } = await cluster.host(founder!).call("invite", { uses: others.length });
        const joins = await Promise.allSettled(others.map((name) => cluster.join(name, token)));
        for (const each of joins) if (each.status === "rejected") throw each.reason;
      }
      return cluster;
    } catch (error) {
      await cluster.stop();
      throw error;
    }
  }

  get hosts(): readonly ClusterHost[] {
    return this.#hosts;
  }

  host(name: string): ClusterHost {
    return this.#cluster.host(name);
  }

  /** Resolves when every host believes that all others are alive. */
  formed(): Promise<void> {
    return this.#cluster.formed();
  }

  /** Runs `init` on a host, and starts its daemon. */
  found(name: string, options: HostOptions = {}): Promise<ClusterHost> {
    return this.#enter(name, ["init"], options);
  }

  /** Runs `join` on a host, and starts its daemon. */
  join(name: string, token: string, options: HostOptions = {}): Promise<ClusterHost> {
    return this.#enter(name, ["join", token], options);
  }

  /** Runs `sojourn` on a host, as its operator would. Does not reject if the command fails. */
  sojourn(name: string, args: readonly string[], build = this.#optionsOf(name).build): Promise<Outcome> {
    const how = { within: this.sites.within(name), build: build ?? "sources" };
    const [command = "", ...rest] = commandLine(args, how);
    const env = { ...environmentOf(how.build), SOJOURN_DATA: join(this.folder, name) };
    return new Promise((resolve) =>
      execFile(command, rest, { env, maxBuffer: 64 << 20 }, (error, stdout, stderr) =>
        resolve({ code: error === null ? 0 : Number(error.code ?? -1), stdout, stderr }),
      ),
    );
  }

  /** Ends a host's daemon and guests at once. No peer gets a last packet. */
  async cutPower(name: string): Promise<void> {
    const host = this.host(name);
    this.sites.cutPower(name);
    await host.exited();
    removeDeadlines(host.dataDir);
  }

  async powerOn(name: string): Promise<void> {
    this.sites.plugIn(name);
    await this.host(name).start();
  }

  /** Ends all processes, and removes the folder and the namespaces. May be called more than once. */
  async stop(): Promise<void> {
    await this.#cluster.stop();
    this.sites.stop();
  }

  async #enter(name: string, words: readonly string[], options: HostOptions): Promise<ClusterHost> {
    const { args = [], config = {}, env = {}, build = "sources" } = { ...this.#optionsOf(name), ...options };
    const dataDir = join(this.folder, name);
    const line = [...words, "--data-dir", dataDir, "--name", name, ...args, "--json"];
    const { code, stdout, stderr } = await this.sojourn(name, line, build);
    if (code !== 0) throw new Error(`\`${words[0]}\` failed on ${name}: ${stderr}${stdout}`);
    // Earlier versions do not know the setting `http`.
    const http = typeof build === "string" ? { http: { listen: "none" } } : {};
    await editConfig({ dataDir }, { ...http, ...config, faults: true });
    const { host: hostId } = JSON.parse(stdout) as { host: string };
    const within = options.within ?? this.sites.within(name);
    const host = new ClusterHost({ name, hostId, dataDir, ports: PORTS, env, within, build });
    this.#hosts.push(host);
    await host.start();
    return host;
  }

  #optionsOf(name: string): HostOptions {
    return { ...this.#options.all, ...this.#options.each?.[name] };
  }
}
