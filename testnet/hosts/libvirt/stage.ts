/** Two libvirt hosts with a daemon each, and a Linux that `virt-install` has made: what all runs of `npm run testnet -- libvirt` share. */

import { hash } from "node:crypto";
import { readFile } from "node:fs/promises";
import type { HopReport } from "../../../node/contract/api.ts";
import { type LibvirtDomain, readDomain } from "../../../node/hypervisors/libvirt/domain-xml.ts";
import { withoutSecondMonitor } from "../../../node/hypervisors/libvirt/second-monitor.ts";
import { Cluster, type ClusterHost } from "../../harness/cluster.ts";
import { commandLine } from "../../harness/executable.ts";
import { pause, until } from "../../harness/waiting.ts";
import { GuestConsole, type GuestLine } from "../qemu/guest-console.ts";
import { checkFileSystem } from "../qemu/guest-disk.ts";
import type { Releases } from "./host-root.ts";
import { furnish, type Installation, install } from "./install.ts";
import { LibvirtHosts } from "./libvirt-hosts.ts";
import { RunWatch } from "./run-watch.ts";

export const NAMES = ["A", "B"] as const;
/** A host without libvirt, which only votes. */
export const WITNESS = "witness";
/** Each look starts programs, which take the processors from the guest. */
const POLL_EVERY_MS = 500;

async function startInstalled(libvirt: LibvirtHosts, host: string, what: Installation): Promise<void> {
  await install(libvirt, host, what);
  await libvirt.virsh(host, `autostart ${what.name}; start ${what.name}`);
}

type Setup = {
  name: string;
  startAll(libvirt: LibvirtHosts): Promise<void>;
  hasLinks?: boolean;
  hasWitness?: boolean;
};

export class LibvirtStage {
  readonly libvirt: LibvirtHosts;
  readonly cluster: Cluster;
  readonly watch: RunWatch;
  readonly name: string;
  /** The host that has the domain. */
  at: ClusterHost;
  #uptimeMs = 0;
  /** True if the guest has no operating system, and so cannot check itself. */
  #isBare = false;

  private constructor(libvirt: LibvirtHosts, cluster: Cluster, name: string, watch?: RunWatch) {
    this.libvirt = libvirt;
    this.cluster = cluster;
    this.name = name;
    this.at = cluster.hosts[0]!;
    this.watch = watch ?? new RunWatch(libvirt);
    if (watch === undefined) for (const host of NAMES) this.watch.listen(host);
  }

  /** Returns the stage of another guest on the same hosts. `hop` works only for a guest that is alone. */
  beside(name: string): LibvirtStage {
    return new LibvirtStage(this.libvirt, this.cluster, name, this.watch);
  }

  /** Resolves when libvirt has started the guest on the first host. Sojourn does not have it yet. */
  static async start(
    releases: Releases,
    what: Installation,
    { hasLinks = false, hasWitness = false, startGuests = startInstalled } = {},
  ): Promise<LibvirtStage> {
    const startAll = (libvirt: LibvirtHosts): Promise<void> => startGuests(libvirt, NAMES[0], what);
    return LibvirtStage.#start(releases, { name: what.name, startAll, hasLinks, hasWitness });
  }

  /** Like `start`, for a guest without an operating system, which `startAll` starts on the first host. */
  static async startBare(
    releases: Releases,
    name: string,
    startAll: Setup["startAll"],
  ): Promise<LibvirtStage> {
    const stage = await LibvirtStage.#start(releases, { name, startAll });
    stage.#isBare = true;
    return stage;
  }

  static async #start(
    releases: Releases,
    { name, startAll, hasLinks, hasWitness }: Setup,
  ): Promise<LibvirtStage> {
    const libvirt = await LibvirtHosts.start(NAMES, releases);
    const installing = async (): Promise<void> => {
      await Promise.all(NAMES.map((host) => furnish(libvirt, host)));
      await startAll(libvirt);
    };
    const env = { SOJOURN_LOG: process.env.SOJOURN_LOG ?? "info" };
    const place = (name: string): ReturnType<LibvirtHosts["place"]> =>
      name === WITNESS ? { ip: "127.0.0.1", within: [] } : libvirt.place(name);
    const [names, config] = [hasWitness ? [...NAMES, WITNESS] : NAMES, { restart: { afterBootMs: 0 } }];
    const [cluster] = await Promise.all([
      Cluster.start({ names, config, place, env, ...(hasLinks && { links: "data" }) }),
      installing(),
    ]);
    return new LibvirtStage(libvirt, cluster, name);
  }

  /** The hosts with libvirt. */
  get hosts(): ClusterHost[] {
    return NAMES.map((name) => this.cluster.host(name));
  }

  get other(): ClusterHost {
    return this.hosts.find((host) => host !== this.at)!;
  }

  /** Types a command of Sojourn on the host, as its administrator does. */
  sojourn(host: ClusterHost, ...args: readonly string[]): Promise<string> {
    return this.libvirt.run(host.name, ...commandLine([...args, "--address", host.socketPath]));
  }

  virsh(host: ClusterHost, command: string, ...more: readonly string[]): Promise<string> {
    return this.libvirt.virsh(host.name, command, this.name, ...more);
  }

  /** Returns the running machine on the host, as Sojourn reads it. */
  async machine(host = this.at): Promise<LibvirtDomain> {
    return readDomain(withoutSecondMonitor(await this.virsh(host, "dumpxml", "--migratable")));
  }

  async takeOver(): Promise<void> {
    await this.setUp();
    await this.sojourn(this.at, "create", "--from-libvirt", this.name);
  }

  /** Installs Sojourn's hook on both hosts. */
  async setUp(): Promise<void> {
    for (const { name, dataDir } of this.hosts) {
      await this.libvirt.run(name, ...commandLine(["setup", "--libvirt", "--yes", "--data-dir", dataDir]));
      this.libvirt.reload(name);
    }
  }

  /** Moves the running domain to the other host, and checks it there. */
  async hop(): Promise<HopReport & { pauseMs: number }> {
    const report = await this.move();
    await this.verify();
    return report;
  }

  /** Moves the running domain to the other host, without asking its guest anything. */
  async move(): Promise<HopReport & { pauseMs: number }> {
    const to = this.other;
    this.watch.begin(this.at.name);
    const report = await this.at.call("migrate", { domain: this.name, to: to.name });
    if ((await this.settled()) !== "running" || this.at !== to)
      throw new Error(`it does not run on ${to.name}`);
    const { pauseMs, twiceMs } = this.watch.look();
    if (twiceMs > 0) throw new Error(`the guest ran on both hosts for ${twiceMs} ms`);
    return { ...report, pauseMs };
  }

  /**
   * Waits until no migration is left, and one host's libvirt alone has the domain, with its disks directly. Sets `at`, and
   * returns libvirt's word for the domain's state.
   */
  async settled(): Promise<string> {
    let last = "";
    const look = async (): Promise<string | undefined> => {
      const rows = await Promise.all(this.hosts.map((host) => this.#look(host)));
      last = JSON.stringify(rows);
      const owners = rows.filter(({ isOwner }) => isOwner);
      const [owner] = owners;
      const isAlone = owners.length === 1 && rows.every((row) => (row.libvirt !== "none") === row.isOwner);
      if (isAlone && rows.every(({ phase }) => phase === undefined) && owner?.isDirect) {
        this.at = this.cluster.host(owner.name);
        return owner.libvirt;
      }
      await pause(POLL_EVERY_MS);
      return undefined;
    };
    return until("settled", look).catch((cause) => {
      throw new Error(`${this.name} does not settle: ${last}`, { cause });
    });
  }

  async #look(host: ClusterHost) {
    const row = await host.call("show", { domain: this.name }).catch(() => undefined);
    const libvirt = await this.virsh(host, "domstate").catch(() => "none");
    const ways = row?.vbdFiles?.map(({ attachment }) => attachment) ?? [];
    const isLive =
      libvirt === "running" ||
      (libvirt === "paused" &&
        (await this.virsh(host, "domstate", "--reason").catch(() => "")).includes("I/O"));
    return {
      name: host.name,
      libvirt,
      state: row?.state,
      phase: row?.migration?.phase,
      way: ways[0],
      isOwner: row?.host === host.hostId,
      isDirect: libvirt === "shut off" || (isLive && ways.every((it) => it.includes("native"))),
    };
  }

  /** Lets the guest check its disks and its memory. Throws if it has found an error, or has booted unless `hasBooted`. */
  async verify({ hasBooted = false } = {}): Promise<void> {
    if (this.#isBare) return;
    const verified = await this.#tell("verify", "verified", ({ uptimeMs }) => {
      if (!hasBooted && Number(uptimeMs) < this.#uptimeMs) throw new Error("the guest has booted again");
      this.#uptimeMs = Number(uptimeMs);
    });
    if (verified.errors !== 0) throw new Error(`the guest has found errors: ${JSON.stringify(verified)}`);
  }

  /** Powers the guest off, and checks its disks from outside. */
  async halt(): Promise<void> {
    const { errors } = await this.#tell("halt", "unmounted");
    if (errors !== 0) throw new Error(`the guest has found ${errors} errors`);
    await until("the guest is off", async () =>
      (await this.virsh(this.at, "domstate")) === "shut off"
        ? true
        : pause(POLL_EVERY_MS).then(() => undefined),
    );
    const xml = await this.virsh(this.at, "dumpxml");
    const { disks } = readDomain(xml);
    const qemuImg = (...words: string[]): Promise<string> =>
      this.libvirt.run(this.at.name, "qemu-img", ...words);
    for (const { path } of disks.filter(({ isQcow2 }) => isQcow2)) await qemuImg("check", path);
    const root = disks[0]!.isQcow2 ? "/var/tmp/root.raw" : disks[0]!.path;
    if (disks[0]!.isQcow2) await qemuImg("convert", "-O", "raw", disks[0]!.path, root);
    const { clean, output } = await checkFileSystem(this.libvirt.path(this.at.name, root));
    if (!clean) throw new Error(`e2fsck: ${output}`);
  }

  /**
   * Describes the domain's UEFI variables and its TPM's state, where it is now. A boot changes the digests, adds to `usedBytes`
   * of the variables, and leaves the `key` in the TPM's certificate.
   */
  async firmware(): Promise<{ nvram: string; tpm: string; usedBytes: number; key: string }> {
    const { uuid, firmware } = await this.machine();
    const paths = [firmware.nvram!.path, `/var/lib/libvirt/swtpm/${uuid}/tpm2/tpm2-00.permall`];
    const [nvram, tpm] = await Promise.all(
      paths.map((path) => readFile(this.libvirt.path(this.at.name, path))),
    );
    const key = /0282010100(.{512})/.exec(tpm!.toString("hex"))![1]!;
    return {
      nvram: hash("sha256", nvram!),
      tpm: hash("sha256", tpm!),
      usedBytes: nvram!.filter((byte) => byte !== 0xff).length,
      key,
    };
  }

  async stop(): Promise<void> {
    this.watch.stop();
    await this.cluster.stop();
    await this.libvirt.stop();
  }

  /** Waits until the guest works, gives it a command, and returns its answer. */
  async #tell(
    command: "verify" | "halt",
    answer: string,
    seen?: (status: GuestLine) => void,
  ): Promise<GuestLine> {
    const console = GuestConsole.onTerminal(await this.virsh(this.at, "ttyconsole"));
    try {
      const status = await console.next(({ type }) => type === "status");
      seen?.(status);
      console.say(command);
      return await console.next(({ type }) => type === answer);
    } finally {
      console.close();
    }
  }
}
