/** The machines of the operator's day: four libvirt hosts with nine small VMs. It notes each command that is typed. */

import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { configFile } from "../../../node/config/data-folder.ts";
import { Cluster, ClusterHost, makeClusterFolder } from "../../harness/cluster.ts";
import { commandLine, environmentOf } from "../../harness/executable.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { killProcessesWithin } from "../../harness/processes.ts";
import { type Output, Terminal } from "../../harness/terminal.ts";
import type { Release } from "../../hosts/libvirt/host-root.ts";
import { IMAGES } from "../../hosts/libvirt/install.ts";
import { LibvirtHosts } from "../../hosts/libvirt/libvirt-hosts.ts";

/** Each host's VMs in the morning. */
export const VMS: Readonly<Record<string, readonly string[]>> = {
  alpha: ["web", "db"],
  beta: ["mail", "git", "wiki"],
  gamma: ["dns1", "dns2"],
  delta: ["ci", "files"],
};
export const HOSTS = Object.keys(VMS);

const DISK_BYTES = 1 << 20;
/** The first block stays empty, so that the BIOS boots nothing. */
const MARK_OFFSET = 4096;
const ENV = { ...environmentOf("sources"), PATH: "/usr/sbin:/usr/bin", LC_ALL: "C.UTF-8", HOME: "/root" };
const LIMIT = { ms: 180_000, errorOf: (message: string): Error => new Error(message) };

export class Site {
  /** The host of each command that was typed. */
  readonly typedOn: string[] = [];
  readonly libvirt: LibvirtHosts;
  readonly cluster: Cluster;
  readonly #terminals: Map<string, Terminal>;

  private constructor(libvirt: LibvirtHosts, cluster: Cluster) {
    this.libvirt = libvirt;
    this.cluster = cluster;
    const executable = commandLine([]).at(-1)!;
    const terminalOn = (host: string): Terminal =>
      new Terminal({ executable, env: ENV, within: libvirt.place(host).within, limit: LIMIT });
    this.#terminals = new Map(HOSTS.map((host) => [host, terminalOn(host)]));
  }

  /** Each host has its running VMs, and a daemon that belongs to no cluster. */
  static async start(release: Release): Promise<Site> {
    const libvirt = await LibvirtHosts.start(HOSTS, release);
    const folder = makeClusterFolder({ names: HOSTS });
    const free = await freePorts(2 * HOSTS.length);
    const hosts = HOSTS.map((name) => {
      const [dataDir, ports] = [join(folder, name), { control: free.pop()!, data: free.pop()! }];
      const [control, data] = [ports.control, ports.data].map((port) => ({ listen: `127.0.0.1:${port}` }));
      mkdirSync(dataDir, { mode: 0o700 });
      writeFileSync(configFile(dataDir), JSON.stringify({ name, control, data, http: { listen: "none" } }));
      return new ClusterHost({
        name,
        hostId: "",
        dataDir,
        ports,
        env: ENV,
        within: libvirt.place(name).within,
      });
    });
    const site = new Site(libvirt, Cluster.of({ folder, hosts, links: [] }));
    await Promise.all(HOSTS.map((host) => site.#startVms(host)));
    return site;
  }

  /** Types a command of Sojourn, and prints it with its output. Throws unless it exits with `code`. */
  async type(host: string, line: string, { code = 0, secret = "" } = {}): Promise<Output> {
    this.typedOn.push(host);
    const args = [...line.split(" "), ...(secret ? [secret] : [])];
    const output = await this.#terminals
      .get(host)!
      .type({ args, address: this.cluster.host(host).socketPath });
    const shown = line.startsWith("invite") ? "" : output.text.replace(/^(?=.)/gm, "  ");
    process.stdout.write(`${host}# sojourn ${line}\n${shown}`);
    if (output.code !== code)
      throw new Error(`\`sojourn ${line}\` exits with ${output.code}: ${output.text}`);
    return output;
  }

  /** Ends the host's daemon, libvirt and guests at once. */
  async cutPower(host: string): Promise<void> {
    killProcessesWithin(this.libvirt.namespace(host));
    await this.cluster.host(host).kill9();
  }

  /** Asks the host's libvirt, not Sojourn. */
  async runningOn(host: string): Promise<string[]> {
    return (await this.libvirt.virsh(host, "list", "--name", "--state-running")).split(/\s+/).filter(Boolean);
  }

  /** Returns the name of the VM for which the guest's disk was made. */
  async markOf(host: string, vm: string): Promise<string> {
    const path = /\/\S+/.exec(await this.libvirt.virsh(host, "domblklist", vm))![0];
    const disk = readFileSync(this.libvirt.path(host, path));
    return disk.toString("latin1", MARK_OFFSET, disk.indexOf(0, MARK_OFFSET));
  }

  async stop(): Promise<void> {
    for (const terminal of this.#terminals.values()) terminal.close();
    await this.cluster.stop();
    await this.libvirt.stop();
  }

  async #startVms(host: string): Promise<void> {
    for (const vm of VMS[host]!) {
      const disk = Buffer.alloc(DISK_BYTES);
      disk.write(vm, MARK_OFFSET);
      writeFileSync(this.libvirt.path(host, `${IMAGES}/${vm}.img`), disk, { mode: 0o600 });
      writeFileSync(this.libvirt.path(host, `/var/tmp/${vm}.xml`), definitionOf(vm));
      await this.libvirt.virsh(host, "define", `/var/tmp/${vm}.xml`);
      await this.libvirt.virsh(host, "start", vm);
    }
  }
}

function definitionOf(vm: string): string {
  return `<domain type='qemu'>
  <name>${vm}</name><memory unit='MiB'>32</memory><vcpu>1</vcpu>
  <os><type arch='x86_64' machine='q35'>hvm</type><bios useserial='yes'/></os>
  <features><acpi/></features>
  <devices>
    <emulator>/usr/bin/qemu-system-x86_64</emulator>
    <disk type='file' device='disk'>
      <driver name='qemu' type='raw'/><source file='${IMAGES}/${vm}.img'/><target dev='vda' bus='virtio'/>
    </disk>
    <serial type='pty'><log file='/var/log/libvirt/qemu/${vm}-console.log'/></serial>
    <controller type='usb' model='none'/><memballoon model='none'/>
  </devices>
</domain>`;
}
