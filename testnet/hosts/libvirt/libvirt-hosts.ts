/**
 * Runs libvirt hosts on one machine, each with a Debian root, a libvirtd and a network for guests of its own. Daemons of Sojourn
 * in them stay in the machine's network, and find each other on loopback. Needs root, and the packages (host-root.ts).
 */

import { type ChildProcess, execFile, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { closeSync, existsSync, mkdtempSync, openSync, readFileSync, realpathSync, rmSync } from "node:fs";
import { appendFile, mkdir } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { startTimeOf } from "../../../node/system/process-start.ts";
import { quietly } from "../../../protocol/errors.ts";
import type { Place } from "../../harness/cluster.ts";
import { killProcessesWithin, killQuietly, mountNamespaceOf } from "../../harness/processes.ts";
import { until } from "../../harness/waiting.ts";
import { eachOf, isUnpacked, type Release, type Releases, rootOf, USUAL_RELEASES } from "./host-root.ts";
import { MODULAR_DAEMONS, MODULAR_FILES } from "./modular-daemons.ts";

const CHECKOUT = join(import.meta.dirname, "../../..");
/** A modular daemon exits after this time without a client or a guest. Its systemd unit says 120. */
const IDLE_SECONDS = 3;
const run = promisify(execFile);

/** Why this machine cannot run libvirt hosts; undefined if it can. */
export function libvirtLacks(releases: Releases = USUAL_RELEASES): string | undefined {
  if (process.getuid?.() !== 0) return "root";
  if (spawnSync("unshare", ["--mount", "--net", "true"]).status !== 0) return "the right to mount";
  return eachOf(releases).every(isUnpacked)
    ? undefined
    : "libvirt, which `npm run testnet -- libvirt` unpacks";
}

/** `holder`: the process that has the host's namespaces. `namespace`: its guests, which outlive libvirt, are found by it. */
type Host = { holder: ChildProcess; namespace?: string | undefined; libvirtd?: ChildProcess };

/** Returns the words that make a command line run in a host's network namespace. */
type NetworkOf = (name: string) => readonly string[];

export type HostOptions = { locksDisks?: boolean; networkOf?: NetworkOf; isModular?: boolean };

export class LibvirtHosts {
  readonly #folder = mkdtempSync(join(tmpdir(), "libvirt-"));
  readonly #hosts = new Map<string, Host>();
  readonly #end = (): void => this.#kill();

  readonly #networkOf: NetworkOf | undefined;
  readonly #isModular: boolean;

  private constructor(networkOf: NetworkOf | undefined, isModular: boolean) {
    this.#isModular = isModular;
    this.#networkOf = networkOf;
    process.on("exit", this.#end);
  }

  /**
   * With `locksDisks`, libvirt locks the disks of running guests with virtlockd. With `networkOf`, each host is in an
   * existing network namespace, and so is its daemon. With `isModular`, or `MODULAR=1` in the environment, Debian 12
   * runs libvirt's modular daemons (modular-daemons.ts).
   */
  static async start(
    names: readonly string[],
    releases: Releases = USUAL_RELEASES,
    { locksDisks = false, networkOf, isModular = process.env.MODULAR === "1" }: HostOptions = {},
  ): Promise<LibvirtHosts> {
    if (isModular && (releases !== "12" || !existsSync(MODULAR_FILES)))
      throw new Error("the modular daemons need Debian 12, and `npm run unpack modular`");
    const hosts = new LibvirtHosts(networkOf, isModular);
    const inTurn = eachOf(releases);
    try {
      await Promise.all(
        names.map((name, index) =>
          hosts.#start(name, { number: index + 1, release: inTurn[index % inTurn.length]!, locksDisks }),
        ),
      );
      return hosts;
    } catch (error) {
      await hosts.stop();
      throw error;
    }
  }

  /** Where a daemon of Sojourn runs on this host. */
  place(name: string): Place {
    return { ip: "127.0.0.1", within: this.#within(name) };
  }

  /** The path by which this machine reaches a file of the host. */
  path(name: string, path: string): string {
    return join(`/proc/${this.#hosts.get(name)!.holder.pid}/root`, this.#folder, name, "root", path);
  }

  /** The folder in which this machine finds the socket of the host's libvirt. */
  socketFolder(name: string): string {
    return join(this.#folder, name, "run");
  }

  socketPath(name: string): string {
    return join(this.socketFolder(name), this.#isModular ? "virtqemud-sock" : "libvirt-sock");
  }

  /** The address by which another host's `virsh migrate` reaches this host's libvirt. */
  uri(name: string): string {
    return `qemu+unix:///system?socket=${this.socketPath(name)}`;
  }

  /** The mount namespace of all the host's processes. */
  namespace(name: string): string {
    return this.#hosts.get(name)!.namespace!;
  }

  /** Runs a command on the host, and returns its output. */
  async run(name: string, ...words: readonly string[]): Promise<string> {
    const [command = "", ...args] = [...this.#within(name), ...words];
    const env = { PATH: "/usr/sbin:/usr/bin", LC_ALL: "C.UTF-8", HOME: "/root" };
    return (await run(command, args, { env })).stdout.trim();
  }

  /** Runs a command in the network of the host's guests, and returns its output. */
  async runInNetwork(name: string, ...words: readonly string[]): Promise<string> {
    const [command = "", ...args] = [...this.#within(name, "--net"), ...words];
    return (await run(command, args)).stdout;
  }

  virsh(name: string, ...words: readonly string[]): Promise<string> {
    return this.run(name, "virsh", "--quiet", ...words);
  }

  /** Makes libvirt notice a new hook, as `systemctl reload libvirtd` does. */
  reload(name: string): void {
    const pid = this.#isModular ? this.pidOf(name, "virtqemud") : this.#hosts.get(name)!.libvirtd!.pid;
    if (pid !== undefined) quietly(() => process.kill(pid, "SIGHUP"));
  }

  /** Returns the process id of a modular daemon; undefined if it does not run. */
  pidOf(name: string, daemon: string): number | undefined {
    const pid = Number(quietly(() => readFileSync(this.path(name, `/run/${daemon}.pid`), "utf8")));
    return quietly(() => mountNamespaceOf(pid)) === this.namespace(name) ? pid : undefined;
  }

  /** Ends a modular daemon, if it runs. Its socket stays, so the next connection starts it again. */
  async endDaemon(name: string, daemon: string, signal: NodeJS.Signals): Promise<void> {
    const pid = this.pidOf(name, daemon);
    if (pid === undefined) return;
    quietly(() => process.kill(pid, signal));
    await until(`${daemon} ends on ${name}`, () => startTimeOf(pid) === undefined || undefined);
  }

  /** Kills libvirtd alone, or virtqemud and the holder of its socket. Its guests run on. */
  async killLibvirt(name: string): Promise<void> {
    const libvirtd = this.#hosts.get(name)!.libvirtd!;
    const exited = once(libvirtd, "exit");
    libvirtd.kill("SIGKILL");
    await exited;
    if (this.#isModular) await this.endDaemon(name, "virtqemud", "SIGKILL");
  }

  /** Resolves when libvirt answers. */
  async startLibvirt(name: string): Promise<void> {
    const libvirtd = this.#isModular
      ? this.#activate(name, "virtqemud")
      : this.#spawn(name, [...this.#within(name, "--net"), "libvirtd"]);
    this.#hosts.get(name)!.libvirtd = libvirtd;
    await until(`libvirt answers on ${name}`, async () => {
      this.#refuseEnded(name, libvirtd);
      return this.virsh(name, "list").catch(() => undefined);
    });
  }

  /** Ends libvirt and its guests. */
  async stop(): Promise<void> {
    process.off("exit", this.#end);
    this.#kill();
  }

  #kill(): void {
    for (const { holder, namespace } of this.#hosts.values()) {
      if (namespace !== undefined) killProcessesWithin(namespace);
      else if (holder.pid !== undefined) killQuietly(holder.pid);
    }
    rmSync(this.#folder, { recursive: true, force: true, maxRetries: 5 });
  }

  async #start(
    name: string,
    { number, release, locksDisks }: { number: number; release: Release; locksDisks: boolean },
  ): Promise<void> {
    const folder = join(this.#folder, name);
    await mkdir(folder);
    const uuid = `${String(number).repeat(8)}-1111-4111-8111-111111111111`;
    const layers = [...(this.#isModular ? [MODULAR_FILES] : []), rootOf(release)].join(":");
    const script = [join(import.meta.dirname, "host.sh"), folder, uuid, layers, ...sharedFolders()];
    const network = this.#networkOf?.(name) ?? ["unshare", "--net"];
    const host: Host = { holder: this.#spawn(name, [...network, "unshare", "--mount", "--uts", ...script]) };
    this.#hosts.set(name, host);
    await until(`${name} has its root`, () => {
      this.#refuseEnded(name, host.holder);
      return existsSync(join(folder, "ready")) ? true : undefined;
    });
    host.namespace = mountNamespaceOf(host.holder.pid!);
    if (locksDisks) await this.#startLockDaemon(name);
    if (this.#isModular) await this.#activateSiblings(name);
    await this.startLibvirt(name);
  }

  /** Opens the sockets of the daemons to which virtqemud forwards calls. */
  async #activateSiblings(name: string): Promise<void> {
    for (const daemon of MODULAR_DAEMONS.filter((each) => each !== "virtqemud")) {
      this.#activate(name, daemon);
      const socket = join(this.socketFolder(name), `${daemon}-sock`);
      await until(`${daemon} has its socket on ${name}`, () => existsSync(socket) || undefined);
    }
  }

  #activate(name: string, daemon: string): ChildProcess {
    const script = join(import.meta.dirname, "activate.sh");
    return this.#spawn(name, [...this.#within(name, "--net"), script, daemon, String(IDLE_SECONDS)]);
  }

  async #startLockDaemon(name: string): Promise<void> {
    await appendFile(this.path(name, "/etc/libvirt/qemu.conf"), 'lock_manager = "lockd"\n');
    await this.run(name, "virtlockd", "--daemon");
  }

  #within(name: string, ...more: readonly string[]): string[] {
    const target = `--target=${this.#hosts.get(name)!.holder.pid}`;
    const network = this.#networkOf === undefined ? more : ["--net"];
    return ["nsenter", target, "--mount", "--uts", ...network, "chroot", join(this.#folder, name, "root")];
  }

  #spawn(name: string, [command = "", ...args]: readonly string[]): ChildProcess {
    const log = openSync(join(this.#folder, `${name}.log`), "a");
    const env = { PATH: "/usr/sbin:/usr/bin:/sbin:/bin" };
    try {
      return spawn(command, args, { stdio: ["ignore", log, log], detached: true, env });
    } finally {
      closeSync(log);
    }
  }

  #refuseEnded(name: string, { exitCode }: ChildProcess): void {
    if (exitCode === null) return;
    throw new Error(`${name} does not start: ${readFileSync(join(this.#folder, `${name}.log`), "utf8")}`);
  }
}

/** The folders that a daemon needs: its data, its sources, and Node. */
function sharedFolders(): string[] {
  return [tmpdir(), CHECKOUT, join(CHECKOUT, "node_modules"), process.execPath].map((path) =>
    realpathSync(path),
  );
}
