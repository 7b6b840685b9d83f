/**
 * A nested Xen host: QEMU emulates a machine (without hardware virtualisation), the Xen hypervisor boots in it, and
 * dom0 is a small Debian that runs Sojourn's daemon like a real host.
 *
 * Each unusual argument prevents a failure: the small Xen below a former PV guest (pvshim) crashes on the processor that QEMU emulates
 * by default; with SMAP, dom0 dies at boot under TCG; lazy FPU switching together with
 * AVX silently corrupts user programs.
 */

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { openSync } from "node:fs";
import { mkdir, readFile, rename, writeFile } from "node:fs/promises";
import { connect, createServer, type Server } from "node:net";
import { join } from "node:path";
import { buffer } from "node:stream/consumers";
import type { Api, ApiMethod } from "../../../node/contract/api.ts";
import { type CallOptions, ControlClient } from "../../../node/contract/client.ts";
import { pause, within } from "../../harness/waiting.ts";
import type { Answer } from "../nested-host.ts";
import type { XenImages } from "./dom0-image.ts";
import { makeSystemDisk } from "./system-disk.ts";
import { VolatileDisk } from "./volatile-disk.ts";

export type XenHostOptions = {
  name: string;
  /** The host's position in the cluster, from 1. Its address is 192.168.77.<number>. */
  number: number;
  folder: string;
  images: XenImages;
  /** The unix socket of the virtual network that connects the hosts (see switch.ts). */
  network: string;
  /** A port on this machine's loopback that runs commands in dom0. */
  controlPort: number;
  /** A port on this machine's loopback that leads to the daemon's API. */
  apiPort: number;
  qemu: string;
  memoryMib: number;
  /** If it is not set, dom0 gets all of the host's memory at boot, which is Xen's default. */
  dom0MemoryMib?: number;
  diskBytes: number;
  /**
   * If true, the host's clock counts instructions, so that other work on this machine does not change what is
   * measured on the host. This makes the host slower.
   */
  countsInstructions?: boolean;
  /** Boots dom0's Linux without Xen, on two processors; this is several times faster. */
  isPlain?: boolean;
  /** Runs dom0 as a PVH domain. Its system calls do not pass through Xen, which costs an emulated PV dom0 most of its time. */
  hasPvhDom0?: boolean;
  /** Features that its processor does not have, by QEMU's names. */
  lacks?: readonly string[];
};

export const QEMU = "qemu-system-x86_64";

/** The daemon's data folder on every host. */
export const DATA_DIR = "/var/lib/sojourn";

/** Returns a pattern for the files with what a domain has written to its console on a host. */
export function consolesOf(domain: string): string {
  return `/var/log/xen/console/guest-${domain}*.log`;
}

const BOOT_TIMEOUT_MS = 600_000;
const SHUTDOWN_TIMEOUT_MS = 1_800_000;
/** The cache of translated code. QEMU empties it when it is full: with 256 MiB, twice a minute. */
const TRANSLATED_MIB = 1536;
const POLL_MS = 250;
/** Finds the end of a command's output: its last line has the exit code. */
const END = /^([\s\S]*?)\n?=(\d+)\n$/;
const CPU = "max,family=21,model=2,stepping=0,-smap,-xsave,-xsaveopt,-avx,-avx2,-f16c,-pku,-mpx";
/**
 * A PVH dom0 needs an IOMMU for its devices. It also needs a time stamp counter that Xen trusts: otherwise Xen emulates
 * `rdtscp`, which QEMU reports to it as another instruction.
 */
const PVH = {
  machine: ["-machine", "q35", "-device", "intel-iommu,intremap=on"],
  cpu: ",+invtsc,x-force-features=on",
  device: ",disable-legacy=on,iommu_platform=on",
  xen: ["dom0=pvh", "iommu=no-sharept"],
  linux: ["transparent_hugepage=never"],
};
/**
 * At each switch between domains or processes, QEMU forgets where their translated code is. So timers fire together, and
 * what runs is seldom preempted. Hosts that count instructions measure latencies, and keep the defaults.
 */
const FEW_SWITCHES = {
  xen: ["timer_slop=20000000", "sched_ratelimit_us=10000"],
  linux: ["preempt=none", "init_on_alloc=0", "nowatchdog"],
};

export class XenHost {
  readonly name: string;
  readonly address: string;
  readonly #options: XenHostOptions;
  #qemu: ChildProcess | undefined;
  #disk: VolatileDisk | undefined;
  #api: Server | undefined;

  constructor(options: XenHostOptions) {
    this.#options = options;
    this.name = options.name;
    this.address = `192.168.77.${options.number}`;
  }

  get isDebian(): boolean {
    return this.#options.images.dom0 === "debian";
  }

  get serialPath(): string {
    return join(this.#options.folder, `${this.name}.serial`);
  }

  get pid(): number | undefined {
    return this.#qemu?.pid;
  }

  /** Resolves when dom0 accepts commands. */
  async start(): Promise<void> {
    const { folder, diskBytes, images } = this.#options;
    await mkdir(folder, { recursive: true });
    const disk = join(folder, `${this.name}.ext4`);
    await makeSystemDisk(disk, { dom0: images.dom0, sizeBytes: diskBytes });
    this.#disk = await VolatileDisk.open(disk, { sizeBytes: diskBytes });
    await this.#boot();
  }

  /**
   * Cuts the host's power during a flush, and boots it again. The disk loses a part of the data in its write cache.
   * Returns how many blocks were lost.
   */
  async cutPower(): Promise<number> {
    // Wait until the host flushes the disk. This happens only if a program on the host writes to it.
    await within(`a flush of ${this.name}'s disk`, this.#disk!.failAtFlush());
    await this.stop();
    const lost = this.#disk!.cutPower(Math.random);
    await this.#boot();
    return lost;
  }

  /** Reboots the host with systemd, which ends all its services in order. Resolves when dom0 accepts commands again. */
  async reboot(): Promise<void> {
    const exited = once(this.#qemu!, "exit");
    // The host may end before the command has answered.
    await this.run("systemctl reboot").catch(() => undefined);
    await within(`${this.name} shuts down`, exited, SHUTDOWN_TIMEOUT_MS);
    await this.#boot();
  }

  /** Waits until the host has shut down by itself, and boots it again. */
  async rebooted(signal: AbortSignal): Promise<void> {
    await once(this.#qemu!, "exit", { signal });
    await this.#boot();
  }

  /** Runs a script that makes a watchdog reset the host. Resolves when it has, and boots the host again. */
  async resetBy(script: string): Promise<{ resetMs: number }> {
    const exited = once(this.#qemu!, "exit");
    await this.must(script);
    const sinceMs = performance.now();
    await within(`the watchdog resets ${this.name}`, exited);
    const resetMs = performance.now() - sinceMs;
    await this.stop();
    this.#disk!.cutPower(Math.random);
    await this.#boot();
    return { resetMs };
  }

  /** Ends the host and does not start it again, as if its plug were pulled. */
  async end(): Promise<void> {
    await this.stop();
    await this.#disk?.close();
    this.#disk = undefined;
  }

  /** Runs a script in dom0's shell. Rejects if dom0 does not answer, but not if the script fails. */
  async run(script: string, { timeoutMs = 600_000 }: { timeoutMs?: number } = {}): Promise<Answer> {
    const output = await this.#exchange(
      `{ ${script}\n} 2>&1 </dev/null\nprintf "\\n=%d\\n" $?\nexit\n`,
      timeoutMs,
    );
    const end = END.exec(output);
    if (end === null) throw new Error(`${this.name} did not end a command in order: ${output.slice(-500)}`);
    return { code: Number(end[2]), output: end[1]! };
  }

  /** Like `run`, but also rejects if the script fails. */
  async must(script: string, options?: { timeoutMs?: number }): Promise<string> {
    const { code, output } = await this.run(script, options);
    if (code !== 0) throw new Error(`${this.name}: \`${script}\` ended with ${code}: ${output.slice(-2000)}`);
    return output;
  }

  /** Returns a file of dom0. */
  async readFile(path: string): Promise<Buffer> {
    const socket = connect({ host: "127.0.0.1", port: this.#options.controlPort });
    socket.write(`exec cat '${path}'\n`);
    return buffer(socket);
  }

  async writeFile(path: string, data: Buffer): Promise<void> {
    const socket = connect({ host: "127.0.0.1", port: this.#options.controlPort });
    // The shell reads no further than the end of its line, so `head` gets all that follows.
    socket.write(`exec head -c ${data.length} >'${path}'\n`);
    socket.write(data);
    const said = await buffer(socket);
    if (said.length > 0) throw new Error(`${this.name}: ${said.toString()}`);
  }

  /** Makes one call to the daemon's API, like the command line. */
  async call<M extends ApiMethod>(
    method: M,
    params: Api[M]["params"],
    options: CallOptions<M> = {},
  ): Promise<Api[M]["result"]> {
    const relay = await this.#relay();
    const client = await ControlClient.connect({ socketPath: relay });
    try {
      return await client.call(method, params, options);
    } finally {
      await client.close();
    }
  }

  /** Ends the host at once, like a pulled plug. */
  async stop(): Promise<void> {
    const qemu = this.#qemu;
    this.#qemu = undefined;
    this.#api?.close();
    this.#api = undefined;
    if (qemu === undefined || qemu.exitCode !== null || qemu.signalCode !== null) return;
    const exited = once(qemu, "exit");
    qemu.kill("SIGKILL");
    await exited;
  }

  async #boot(): Promise<void> {
    const { qemu, folder, images } = this.#options;
    // Keep the console's output of the previous boot, which has the host's shutdown.
    await rename(this.serialPath, `${this.serialPath}.before`).catch(() => undefined);
    await writeFile(this.serialPath, "");
    const log = openSync(join(folder, `${this.name}.qemu.log`), "a");
    const env = { ...process.env, LD_PRELOAD: images.preload };
    const child = spawn(qemu, this.#arguments(this.#disk!.url), { env, stdio: ["ignore", log, log] });
    this.#qemu = child;
    process.once("exit", () => child.kill("SIGKILL"));
    const deadline = performance.now() + BOOT_TIMEOUT_MS;
    for (;;) {
      const serial = await readFile(this.serialPath, "latin1");
      const died = child.exitCode !== null || child.signalCode !== null;
      if (died || /Dom0 crashed|Kernel panic|FATAL/.test(serial) || performance.now() > deadline) {
        await this.stop();
        throw new Error(`${this.name} does not boot: ${serial.slice(-1500)}`);
      }
      if (serial.includes("XEN-HOST-READY")) break;
      await pause(POLL_MS);
    }
    // Set the clock, because the emulated machine starts with an arbitrary time.
    while (
      (await this.run(`date -s @${Date.now() / 1000} >/dev/null`).catch(() => undefined)) === undefined
    ) {
      if (performance.now() > deadline) throw new Error(`${this.name} takes no commands`);
      await pause(POLL_MS);
    }
  }

  #arguments(disk: string): string[] {
    const { name, images, number, network, controlPort, apiPort, memoryMib } = this.#options;
    const { isPlain = false, countsInstructions = false } = this.#options;
    const pvh = this.#options.hasPvhDom0 ? PVH : { machine: [], cpu: "", device: "", xen: [], linux: [] };
    const mac = (kind: string): string => `52:54:00:${kind}:00:0${number}`;
    const cpu = [CPU + pvh.cpu, ...(this.#options.lacks ?? []).map((feature) => `-${feature}`)].join();
    const tuning = countsInstructions || isPlain ? { xen: [], linux: [] } : FEW_SWITCHES;
    const xen = [...this.#xenArguments(), ...pvh.xen, ...tuning.xen];
    const linux = [...this.#linuxArguments(), ...pvh.linux, ...tuning.linux];
    const drive = (id: string, file: string, more: string): string[] => [
      ...["-drive", `if=none,id=${id},file=${file},format=raw${more}`],
      ...["-device", `virtio-blk-pci,drive=${id}${pvh.device}`],
    ];
    return [
      ...["-name", `xen-${name}`, "-cpu", cpu, ...pvh.machine],
      ...["-accel", `tcg,thread=${countsInstructions ? "single" : "multi"},tb-size=${TRANSLATED_MIB}`],
      // With `shift=3`, each instruction advances the emulated clock by eight nanoseconds.
      ...(countsInstructions ? ["-icount", "shift=3"] : []),
      ...["-smp", isPlain ? "2" : "1"],
      ...["-m", `${memoryMib}`, "-display", "none", "-no-reboot", "-nodefaults"],
      ...["-serial", `file:${this.serialPath}`],
      ...(isPlain
        ? ["-kernel", images.kernel, "-append", linux.join(" "), "-initrd", images.initrd]
        : [
            ...["-kernel", images.hypervisor, "-append", xen.join(" ")],
            ...["-initrd", `${images.kernel} ${linux.join(" ")},${images.initrd}`],
          ]),
      ...drive("root", images.root, ",readonly=on"),
      ...drive("product", images.product, ",readonly=on"),
      ...drive("data", disk, ""),
      ...[
        "-netdev",
        `user,id=control,hostfwd=tcp:127.0.0.1:${controlPort}-:2222,hostfwd=tcp:127.0.0.1:${apiPort}-:2223`,
      ],
      ...["-device", `virtio-net-pci,netdev=control,mac=${mac("aa")},romfile=${pvh.device}`],
      ...["-netdev", `stream,id=hosts,server=off,addr.type=unix,addr.path=${network}`],
      ...["-device", `virtio-net-pci,netdev=hosts,mac=${mac("bb")},romfile=${pvh.device}`],
    ];
  }

  #xenArguments(): string[] {
    const { dom0MemoryMib } = this.#options;
    return [
      ...["console=com1", "com1=115200,8n1", "dom0_max_vcpus=1", "loglvl=warning", "bootscrub=0"],
      ...(dom0MemoryMib === undefined ? [] : [`dom0_mem=${dom0MemoryMib}M,max:${dom0MemoryMib}M`]),
      ...["spec-ctrl=no,eager-fpu=1", "xpti=off", "pv-l1tf=off", "cpufreq=none", "noreboot"],
    ];
  }

  #linuxArguments(): string[] {
    const { images, isPlain = false, name, number } = this.#options;
    const systemd = [
      ...["layer=/dev/vdc1", "init=/sbin/init", "net.ifnames=0", "systemd.show_status=1"],
      ...[`systemd.hostname=${name}`, `systemd.machine_id=${`${number}`.padStart(32, "5")}`],
    ];
    return [
      ...[`console=${isPlain ? "ttyS0" : "hvc0"}`, "quiet", "mitigations=off", "nokaslr"],
      // With random addresses, QEMU translates the libraries again for each process.
      "norandmaps",
      ...["random.trust_cpu=on", "panic=5", `host=${name}`, `address=${this.address}`],
      ...(images.dom0 === "debian" ? systemd : []),
    ];
  }

  /** Makes a unix socket that leads to a port of the host, because the client of the API needs a unix socket. */
  async #relay(): Promise<string> {
    const path = join(this.#options.folder, `${this.name}.sock`);
    if (this.#api !== undefined) return path;
    const server = createServer((socket) => {
      const onwards = connect({ host: "127.0.0.1", port: this.#options.apiPort });
      // A call to a host that has lost power must fail, or it would keep the lab from ending.
      onwards.on("error", () => socket.destroy());
      socket.on("error", () => onwards.destroy());
      socket.pipe(onwards).pipe(socket);
    });
    this.#api = server;
    server.unref();
    server.listen(path);
    await once(server, "listening");
    return path;
  }

  #exchange(script: string, timeoutMs: number): Promise<string> {
    return new Promise((resolve, reject) => {
      const socket = connect({ host: "127.0.0.1", port: this.#options.controlPort });
      const timer = setTimeout(() => socket.destroy(new Error(`${this.name} does not answer`)), timeoutMs);
      let output = "";
      socket.setEncoding("utf8");
      socket.on("connect", () => socket.write(script));
      socket.on("data", (text: string) => {
        output += text;
        // A background process of the script may keep the connection open, so close it when the exit code has arrived.
        if (END.test(output)) socket.destroy();
      });
      socket.on("error", reject);
      socket.on("close", () => {
        clearTimeout(timer);
        resolve(output);
      });
    });
  }
}
