/**
 * The hosts of a night. From four hosts on, the last two share a LAN behind NAT, and the others are public. The lab
 * carries out the reboots that hosts ask for, and watches that none takes a guest or a second host with it.
 */

import { execFileSync, spawnSync } from "node:child_process";
import { cpSync, mkdirSync, mkdtempSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { MaintenanceRun } from "../../../node/contract/api.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { commandLine } from "../../harness/executable.ts";
import { bridgeToLan } from "../../harness/links/link-lab.ts";
import { pause, until } from "../../harness/waiting.ts";
import { unpackLibvirt } from "../../hosts/libvirt/host-root.ts";
import { LibvirtHosts } from "../../hosts/libvirt/libvirt-hosts.ts";
import { SiteCluster } from "../../hosts/sites/site-cluster.ts";
import { Machine } from "./machine.ts";

export const HOST_NAMES = ["alpha", "beta", "gamma", "delta", "epsilon", "zeta", "eta", "theta"];

export type LabOptions = {
  hosts: number;
  /** The last three hosts get libvirt. */
  hasLibvirt?: boolean;
  /** Each host keeps its disks on a small file system of its own, which can be filled. */
  hasSmallDisks?: boolean;
  /** Further public machines, on which a test starts daemons itself. */
  spare?: readonly string[];
  say?(text: string): void;
};

const AFTER_BOOT_MS = 10_000;
const WATCH_MS = 50;
const LOOK_MS = 250;
const RUN_TIMEOUT_MS = 20 * 60_000;

export class Lab {
  readonly cluster: SiteCluster;
  readonly say: (text: string) => void;
  readonly machines: Machine[] = [];
  /** The hosts behind NAT. Their bridge `br0` is in the LAN. */
  readonly office: readonly string[];
  /** Requests for a reboot wait while this is set. */
  holdsReboots = false;
  readonly #rebooting = new Map<Machine, Promise<void>>();
  readonly #mounts: string[] = [];
  #libvirt: LibvirtHosts | undefined;
  #violation: string | undefined;
  #timer: NodeJS.Timeout | undefined;

  private constructor(
    cluster: SiteCluster,
    office: readonly string[],
    { say = () => undefined }: LabOptions,
  ) {
    this.cluster = cluster;
    this.office = office;
    this.say = say;
  }

  static async start(options: LabOptions): Promise<Lab> {
    const names = HOST_NAMES.slice(0, options.hosts);
    const office = names.length < 4 ? [] : names.slice(-2);
    const cluster = await SiteCluster.start({
      publicHosts: [...names.filter((name) => !office.includes(name)), ...(options.spare ?? [])],
      sites: office.length === 0 ? {} : { office: { router: "keep", hosts: office } },
      roundTripMs: 0,
      members: [],
      all: {
        config: { restart: { afterBootMs: AFTER_BOOT_MS } },
        env: { SOJOURN_LOG: process.env.SOJOURN_LOG ?? "info" },
      },
    });
    const lab = new Lab(cluster, office, options);
    await lab.#form(names, options).catch(async (error: unknown) => {
      await lab.stop();
      throw error;
    });
    return lab;
  }

  machine(name: string): Machine {
    return this.machines.find((machine) => machine.name === name)!;
  }

  /** Types a command on a host, and returns all that it prints. Throws unless it ends with `exitCode`. */
  async type(host: string, line: string, exitCode = 0): Promise<string> {
    const { code, stdout, stderr } = await this.cluster.sojourn(host, line.split(" "));
    const text = stdout + stderr;
    this.say(`${host}$ sojourn ${line}\n${text}`.trimEnd());
    this.check();
    if (code !== exitCode) throw new Error(`\`sojourn ${line}\` on ${host} has ended with ${code}: ${text}`);
    return text;
  }

  /** Lets the host start runs on all others. */
  async allow(name: string): Promise<void> {
    for (const { host } of this.machines)
      if (host.name !== name) await host.call("allow", { host: name, maintain: true });
  }

  /** Waits until no host that is up sees a run at work. Returns what the first of them says. */
  async settled(): Promise<MaintenanceRun> {
    let said = "";
    const look = async (): Promise<MaintenanceRun | undefined> => {
      this.check();
      for (const { host } of this.machines.filter((machine) => machine.host.isUp)) {
        const runs = await host.call("maintenance-runs", {}).catch(() => []);
        const busy = runs.find(({ state }) => state === "running" || state === "ending");
        if (busy !== undefined && busy.says !== said) this.say(`  ${(said = busy.says)}`);
        if (busy !== undefined || runs.length === 0) return void (await pause(LOOK_MS));
      }
      if (this.#rebooting.size > 0) return undefined;
      return (await this.machines.find(({ host }) => host.isUp)!.host.call("maintenance-runs", {}))[0];
    };
    const run = await until("the end of the run", look, { timeoutMs: RUN_TIMEOUT_MS });
    this.say(`  ${run.says}`);
    return run;
  }

  /** Throws if a rule was broken. */
  check(): void {
    if (this.#violation !== undefined) throw new Error(this.#violation);
  }

  /** Copies the daemons' logs to a new folder, and returns its path. */
  keepLogs(): string {
    const folder = mkdtempSync(join(tmpdir(), "sojourn-night-"));
    for (const { name, logPath } of this.cluster.hosts) cpSync(logPath, join(folder, `${name}.log`));
    return folder;
  }

  async stop(): Promise<void> {
    clearInterval(this.#timer);
    await Promise.all(this.#rebooting.values());
    await this.#libvirt?.stop();
    process.off("exit", this.#unmount);
    this.#unmount();
    await this.cluster.stop();
  }

  async #form(names: readonly string[], { hasLibvirt, hasSmallDisks }: LabOptions): Promise<void> {
    const { cluster } = this;
    const withLibvirt = hasLibvirt ? names.slice(-3) : [];
    for (const name of this.office) bridgeToLan(cluster.sites, name, "br0");
    process.prependOnceListener("exit", this.#unmount);
    if (hasSmallDisks) for (const name of names) this.#mount(join(cluster.folder, name, "vbds"));
    if (hasLibvirt) {
      await unpackLibvirt("12");
      this.#libvirt = await LibvirtHosts.start(withLibvirt, "12", {
        networkOf: (name) => cluster.sites.within(name),
      });
    }
    for (const name of names)
      this.machines.push(new Machine(name, cluster, withLibvirt.includes(name) ? this.#libvirt : undefined));
    const [first, ...others] = this.machines as [Machine, ...Machine[]];
    const founder = await cluster.found(first.name, { within: first.within });
    const { token } = await founder.call("invite", { uses: others.length });
    await Promise.all(others.map(({ name, within }) => cluster.join(name, token, { within })));
    for (const { name, libvirt, host } of this.machines) {
      await libvirt?.run(name, ...commandLine(["setup", "--libvirt", "--yes", "--data-dir", host.dataDir]));
      libvirt?.reload(name);
    }
    await cluster.formed();
    this.#timer = setInterval(() => this.#watch(), WATCH_MS);
  }

  #watch(): void {
    const down = this.machines.filter((machine) => machine.has("down"));
    if (down.length > 1) this.#violation ??= `${down.map(({ name }) => name).join(" and ")} are down at once`;
    for (const machine of this.holdsReboots ? [] : down) {
      if (!machine.has("reboot") || this.#rebooting.has(machine)) continue;
      const rebooted = this.#reboot(machine).catch((error: unknown) => {
        this.#violation ??= `${machine.name} does not reboot: ${messageOf(error)}`;
      });
      this.#rebooting.set(
        machine,
        rebooted.finally(() => this.#rebooting.delete(machine)),
      );
    }
  }

  async #reboot(machine: Machine): Promise<void> {
    if (machine.guestCount() > 0) this.#violation ??= `${machine.name} reboots while a guest runs there`;
    await machine.shutDown();
    if (!machine.staysOff) await machine.boot();
  }

  #mount(folder: string): void {
    mkdirSync(folder, { recursive: true, mode: 0o700 });
    execFileSync("mount", ["-t", "tmpfs", "-o", "size=512m,mode=700", "tmpfs", folder]);
    this.#mounts.push(folder);
  }

  readonly #unmount = (): void => {
    for (const folder of this.#mounts.splice(0)) spawnSync("umount", ["--lazy", folder]);
  };
}
