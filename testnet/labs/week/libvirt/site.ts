/** The machines of a week with libvirt: three libvirt hosts with a daemon each, and a folder that all of them can use. */

import { execFile } from "node:child_process";
import {
  chmodSync,
  cpSync,
  existsSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { Api, ApiMethod } from "../../../../node/contract/api.ts";
import { ControlClient } from "../../../../node/contract/client.ts";
import { Libvirt } from "../../../../node/hypervisors/libvirt/libvirt.ts";
import { Cluster, type ClusterHost } from "../../../harness/cluster.ts";
import { environmentOf } from "../../../harness/executable.ts";
import { isRunning, killQuietly, mountNamespaceOf } from "../../../harness/processes.ts";
import { type Output, Terminal } from "../../../harness/terminal.ts";
import { until } from "../../../harness/waiting.ts";
import type { Releases } from "../../../hosts/libvirt/host-root.ts";
import { IMAGES } from "../../../hosts/libvirt/install.ts";
import { LibvirtHosts } from "../../../hosts/libvirt/libvirt-hosts.ts";
import { COMMAND_LIMIT, Fault } from "../fault.ts";
import { HOSTS } from "../model.ts";
import { NAME } from "./model.ts";

/** QEMU's own output. */
export const GUEST_LOG = `/var/log/libvirt/qemu/${NAME}.log`;

const TIMEOUT_MS = 60_000;
const CONFIG = { http: { listen: "none" }, membership: { placementExchangeMs: 2000 } };
const ENV = { ...environmentOf("sources"), PATH: "/usr/sbin:/usr/bin", LC_ALL: "C.UTF-8", HOME: "/root" };
const FLUSH_PROBE = {
  NODE_OPTIONS: `--import=${new URL("flush-probe.ts", import.meta.url)}`,
  WEEK_GUEST_PID_FILE: `/run/libvirt/qemu/${NAME}.pid`,
};
/** Every host sees this machine's /dev. */
const MEMORY = "/dev/shm";

/** On a tmpfs, `cache='none'` would bypass no cache. */
const IMAGES_ON_EXT4 =
  'mkfs.ext4 -q -b 4096 -m 0 "$0/disk" 500M; mount -o loop,discard "$0/disk" "$0"; rmdir "$0/lost+found"; chmod 711 "$0"';

/** `executable` is the `bin.js` of a bundle within this checkout. */
export type Programs = { executable: string; releases: Releases };

export class Site {
  /** Paths in commands are relative to this folder. */
  readonly folder: string = mkdtempSync(join(MEMORY, "week-"));
  readonly hosts: LibvirtHosts;
  readonly cluster: Cluster;
  readonly #clients = new Map<string, { terminal: Terminal; libvirt: Libvirt }>();
  readonly #remove = (): void => rmSync(this.folder, { recursive: true, force: true });

  private constructor(hosts: LibvirtHosts, cluster: Cluster, executable: string) {
    this.hosts = hosts;
    this.cluster = cluster;
    chmodSync(this.folder, 0o755);
    process.once("exit", this.#remove);
    for (const host of HOSTS)
      this.#clients.set(host, {
        terminal: new Terminal({
          executable,
          cwd: this.folder,
          env: ENV,
          within: this.#within(host),
          limit: COMMAND_LIMIT,
        }),
        libvirt: new Libvirt(hosts.socketFolder(host)),
      });
  }

  static async start({ executable, releases }: Programs): Promise<Site> {
    const hosts = await LibvirtHosts.start(HOSTS, releases);
    const cluster = await Cluster.start({
      names: HOSTS,
      within: MEMORY,
      build: { executable },
      config: CONFIG,
      env: { ...ENV, ...FLUSH_PROBE, SOJOURN_LOG: process.env.SOJOURN_LOG ?? "info" },
      place: (name) => hosts.place(name),
    });
    const site = new Site(hosts, cluster, executable);
    await Promise.all(cluster.hosts.map((host) => site.#setUp(host)));
    return site;
  }

  path(...parts: string[]): string {
    return join(this.folder, ...parts);
  }

  host(name: string): ClusterHost {
    return this.cluster.host(name);
  }

  /** The checks use this client, because starting `virsh` for each question would take most of a week's time. */
  libvirt(host: string): Libvirt {
    return this.#clients.get(host)!.libvirt;
  }

  /** Runs `sojourn` or another program on the host. Throws if it does not end. */
  type(host: string, words: readonly string[]): Promise<Output> {
    const address = this.cluster.host(host).socketPath;
    if (words[0] === "sojourn")
      return this.#clients.get(host)!.terminal.type({ args: words.slice(1), address });
    const [program = "", ...args] = [...this.#within(host), ...words];
    return new Promise((resolve, reject) => {
      execFile(program, args, { env: ENV, timeout: TIMEOUT_MS }, (error, stdout, stderr) => {
        const text = stdout + stderr;
        if (error?.killed) reject(new Fault("hangs", `${words.join(" ")} does not end: ${text}`));
        else resolve({ code: error === null ? 0 : Number(error.code ?? -1), stdout, stderr, text });
      });
    });
  }

  /** Returns what the command of this name prints with `--json`. */
  async call<M extends ApiMethod>(
    host: string,
    method: M,
    params: Api[M]["params"],
  ): Promise<Api[M]["result"]> {
    const client = await ControlClient.connect({ socketPath: this.cluster.host(host).socketPath });
    return client
      .call(method, params, { signal: AbortSignal.timeout(TIMEOUT_MS) })
      .finally(() => client.close());
  }

  /** Returns the hosts on which the VM has a QEMU. It asks the kernel, not the daemons. */
  hostsWithGuest(): string[] {
    return HOSTS.filter((host) => this.#guestOn(host) !== undefined);
  }

  async killGuest(host: string): Promise<void> {
    const guest = this.#guestOn(host);
    if (guest === undefined) return;
    killQuietly(guest);
    await until("the end of the guest", () => (isRunning(guest) ? undefined : true));
  }

  restartDaemon(host: string): Promise<void> {
    return this.host(host).restart();
  }

  async cutPower(host: string): Promise<void> {
    await Promise.all([this.cluster.host(host).kill9(), this.hosts.killLibvirt(host)]);
    await this.killGuest(host);
    // libvirt's record of a running guest is in memory.
    for (const ending of ["pid", "xml"]) rmSync(this.#stateFile(host, ending), { force: true });
  }

  async powerOn(host: string): Promise<void> {
    await Promise.all([this.hosts.startLibvirt(host), this.cluster.host(host).start()]);
  }

  /** Removes the images, backups and logs of a week. */
  removeFiles(): void {
    for (const folder of [this.folder, ...HOSTS.map((host) => this.hosts.path(host, IMAGES))])
      for (const entry of readdirSync(folder)) rmSync(join(folder, entry), { recursive: true });
    for (const { name, logPath } of this.cluster.hosts) {
      rmSync(this.hosts.path(name, GUEST_LOG), { force: true });
      writeFileSync(logPath, "");
    }
  }

  /** Copies the transcript and the logs of the daemons and of QEMU to a new folder, and returns its path. */
  keepLogs(transcript: string): string {
    const folder = mkdtempSync(join(tmpdir(), "sojourn-week-"));
    for (const { name, logPath } of this.cluster.hosts) {
      cpSync(logPath, join(folder, `${name}.log`));
      const guestLog = this.hosts.path(name, GUEST_LOG);
      if (existsSync(guestLog)) writeFileSync(join(folder, `${name}.qemu.log`), readFileSync(guestLog));
    }
    writeFileSync(join(folder, "transcript.txt"), transcript);
    return folder;
  }

  async stop(): Promise<void> {
    for (const { terminal, libvirt } of this.#clients.values()) {
      terminal.close();
      libvirt.close();
    }
    await this.cluster.stop();
    await this.hosts.stop();
    process.off("exit", this.#remove);
    this.#remove();
  }

  async #setUp({ name, dataDir }: ClusterHost): Promise<void> {
    await this.hosts.run(name, "sh", "-ec", IMAGES_ON_EXT4, IMAGES);
    const { code, text } = await this.type(name, [
      "sojourn",
      "setup",
      "--libvirt",
      "--yes",
      "--data-dir",
      dataDir,
    ]);
    if (code !== 0) throw new Error(`setup fails on ${name}: ${text}`);
    this.hosts.reload(name);
  }

  #within(host: string): string[] {
    return [...this.hosts.place(host).within, "env", `--chdir=${this.folder}`];
  }

  #guestOn(host: string): number | undefined {
    const file = this.#stateFile(host, "pid");
    if (!existsSync(file)) return undefined;
    const pid = Number(readFileSync(file, "utf8"));
    return mountNamespaceOf(pid) === this.hosts.namespace(host) ? pid : undefined;
  }

  #stateFile(host: string, ending: string): string {
    return join(this.hosts.socketFolder(host), "qemu", `${NAME}.${ending}`);
  }
}
