/**
 * Two hosts with a real libvirt each, and guests without an operating system, which write through QEMU's monitor.
 * `DEBIAN=13` chooses the newer libvirt.
 */

import { readFileSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import { expect } from "vitest";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { commandLine } from "../../testnet/harness/executable.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { USUAL_RELEASES } from "../../testnet/hosts/libvirt/host-root.ts";
import { IMAGES } from "../../testnet/hosts/libvirt/install.ts";
import { type HostOptions, LibvirtHosts, libvirtLacks } from "../../testnet/hosts/libvirt/libvirt-hosts.ts";

export const LACK = libvirtLacks();

/** `driver`: attributes of `<driver>`, and `inDriver` its children. `more`: other children of `<disk>`. */
export type Disk = {
  name: string;
  format: string;
  bus?: string;
  driver?: string;
  inDriver?: string;
  more?: string;
  hasBase?: boolean;
  /** The size of a disk without a base image. By default 4M. */
  size?: string;
};

export type Stage = {
  libvirt: LibvirtHosts;
  cluster: Cluster;
  alpha: ClusterHost;
  beta: ClusterHost;
  stop(): Promise<void>;
};

export async function startStage(names = ["alpha", "beta"], options: HostOptions = {}): Promise<Stage> {
  const libvirt = await LibvirtHosts.start(names, USUAL_RELEASES, options);
  const cluster = await Cluster.start({
    names,
    place: (name) => libvirt.place(name),
    config: { faults: true },
  });
  for (const { name, dataDir } of cluster.hosts) {
    await libvirt.run(name, ...commandLine(["setup", "--libvirt", "--yes", "--data-dir", dataDir]));
    libvirt.reload(name);
  }
  const stop = (): Promise<void> => cluster.stop().finally(() => libvirt.stop());
  return { libvirt, cluster, alpha: cluster.host("alpha"), beta: cluster.host("beta"), stop };
}

export type Stall = { reached(): Promise<unknown>; release(): Promise<unknown> };

/** Makes the daemon wait when it next comes to this fault point. */
export async function stallAt(host: ClusterHost, point: string): Promise<Stall> {
  const count = (): number =>
    readFileSync(host.logPath, "utf8")
      .split("\n")
      .filter((line) => line.includes("fault point fires") && line.includes(point)).length;
  const before = count();
  await host.call("arm-fault", { point, action: "stall:600000" });
  return {
    reached: () => until(point, () => count() > before || undefined, { timeoutMs: 60_000 }),
    release: () => host.call("arm-fault", { point, action: "release" }),
  };
}

export class Vm {
  readonly name: string;
  host: ClusterHost;
  disks: readonly Disk[];
  readonly #libvirt: LibvirtHosts;
  /** Write number N has filled the Nth 64 KiB of each disk with the byte N. */
  #writes = 0;

  constructor({ libvirt, alpha }: Stage, name: string, disks: readonly Disk[]) {
    this.#libvirt = libvirt;
    this.host = alpha;
    this.name = name;
    this.disks = disks;
  }

  /** Defines and starts the VM on alpha. */
  async start(): Promise<void> {
    const images = this.disks.map((disk) => {
      const path = this.firstPathOf(disk);
      const create = `qemu-img create -q -f ${disk.format}`;
      return disk.hasBase
        ? `${create} ${path}.base 4M; ${create} -b ${path}.base -F qcow2 ${path}`
        : `${create} ${path} ${disk.size ?? "4M"}`;
    });
    await this.run("sh", "-ec", images.join("\n"));
    const xml = `<domain type='qemu'>
      <name>${this.name}</name><memory unit='MiB'>32</memory><iothreads>2</iothreads>
      <os><type arch='x86_64' machine='pc'>hvm</type></os><features><acpi/></features>
      <devices>
        ${this.disks.map((disk) => this.xmlOf(disk)).join("\n")}
        <controller type='scsi' model='virtio-scsi'/><memballoon model='none'/>
      </devices>
    </domain>`;
    await this.virsh(`define ${await this.file(xml)}; start ${this.name}`);
    await this.write();
  }

  async register(): Promise<void> {
    await this.sojourn("create", "--from-libvirt", this.name);
  }

  firstPathOf({ name }: Disk): string {
    return `${IMAGES}/${this.name}-${name}`;
  }

  xmlOf(disk: Disk): string {
    const { name, format, bus = "virtio", driver = "", inDriver = "", more = "" } = disk;
    return `<disk type='file' device='disk'>
      <driver name='qemu' type='${format}' ${driver}>${inDriver}</driver><alias name='ua-${name}'/>
      <source file='${this.firstPathOf(disk)}'/><target dev='${name}' bus='${bus}'/>${more}
    </disk>`;
  }

  /** Writes a file for the next `virsh` command, and returns its path. */
  async file(text: string): Promise<string> {
    await writeFile(this.#libvirt.path(this.host.name, "/var/tmp/input.xml"), text);
    return "/var/tmp/input.xml";
  }

  run(...words: string[]): Promise<string> {
    return this.#libvirt.run(this.host.name, ...words);
  }

  virsh(line: string): Promise<string> {
    return this.#libvirt.virsh(this.host.name, line);
  }

  sojourn(...words: string[]): Promise<string> {
    return this.run(...commandLine([...words, "--address", this.host.socketPath]));
  }

  async query<Entry>(command: string): Promise<Entry[]> {
    return JSON.parse(await this.virsh(`qemu-monitor-command ${this.name} '{"execute":"${command}"}'`))
      .return;
  }

  /** Runs these commands of `qemu-io` on each disk, as the guest. */
  async io(...commands: string[]): Promise<void> {
    const devices = await this.query<{ qdev: string }>("query-block");
    const lines = devices.flatMap(({ qdev }) =>
      commands.map((command) => `qemu-monitor-command ${this.name} --hmp 'qemu-io -d ${qdev} "${command}"'`),
    );
    expect(await this.virsh(lines.join(";"))).toBe("");
  }

  write(): Promise<void> {
    this.#writes++;
    return this.io(`write -P ${this.#writes} ${64 * this.#writes}k 64k`, "flush");
  }

  /** Checks that these images have all of the guest's writes. By default they are the files that libvirt names. */
  async expectWrites(paths?: readonly string[], host: ClusterHost = this.host): Promise<void> {
    const files = paths ?? (await this.virsh(`domblklist ${this.name}`)).match(/\/\S+/g)!;
    const reads = Array.from(
      { length: this.#writes },
      (_, n) => `-c 'read -P ${n + 1} ${64 * (n + 1)}k 64k'`,
    );
    const lines = files.map((path) => `qemu-io -r -U ${reads.join(" ")} ${path} >/dev/null || echo ${path}`);
    expect(await this.#libvirt.run(host.name, "sh", "-c", lines.join("\n")), "images that lack writes").toBe(
      "",
    );
  }

  /** Waits until QEMU has no node and no job of Sojourn's. */
  async untilRestored(): Promise<void> {
    const names = async (): Promise<string[]> => [
      ...(await this.query<{ "node-name": string }>("query-named-block-nodes"))
        .map((node) => node["node-name"])
        .filter((name) => !name.startsWith("libvirt-")),
      ...(await this.query<{ id: string }>("query-jobs")).map(({ id }) => id),
    ];
    await expect.poll(names, { timeout: 30_000, interval: 200 }).toEqual([]);
  }

  /** Waits for the first recovery point on `host`, and checks the replica's files. */
  async expectReplica(host: ClusterHost): Promise<void> {
    await until("a point", async () => (await this.host.call("points", { domain: this.name }))[0]?.point);
    const { id } = await this.host.call("show", { domain: this.name });
    await this.expectWrites(
      this.disks.map(({ name }) => `${IMAGES}/sojourn-${id}-${name}.img`),
      host,
    );
  }

  async migrate(to: ClusterHost): Promise<void> {
    await this.host.call("migrate", { domain: this.name, to: to.name });
    this.host = to;
  }
}
