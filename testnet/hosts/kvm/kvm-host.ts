/**
 * One nested host: a QEMU that emulates an AMD processor with SVM, so that the Linux in it can load `kvm_amd`. All that
 * is known of the host is in files, so a later run can go on with it.
 */

import { execFile } from "node:child_process";
import { existsSync, readFileSync } from "node:fs";
import { rm } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import type { Api, ApiMethod, ApiResponse } from "../../../node/contract/api.ts";
import { QmpClient } from "../../../node/hypervisors/qmp/qmp-client.ts";
import { until } from "../../harness/waiting.ts";
import { type Answer, hasBooted, type NestedHost, untilOnHost } from "../nested-host.ts";
import type { HostImage } from "./host-image.ts";
import type { Network } from "./network.ts";

/** The kernel's options for each security module. `permissive` is an SELinux that only logs its denials. */
const SECURITY_OPTIONS = {
  apparmor: "",
  selinux: "security=selinux enforcing=1",
  permissive: "security=selinux enforcing=0",
};
export type Security = keyof typeof SECURITY_OPTIONS;

export type HostOptions = {
  name: string;
  /** The last byte of its addresses. */
  number: number;
  /** Where its disks, sockets and logs are. */
  folder: string;
  image: HostImage;
  network: Network;
  /** The command that starts the emulator. */
  qemu: readonly string[];
  security: Security;
  /** Gets each command with its output and duration. */
  log: (text: string) => void;
};

/** The features that are left out are slow to emulate. */
const CPU = "max,-la57,-smap,-xsave,-xsaveopt,-avx,-avx2,-f16c,-fma,-vaes,-pku,-mpx";
/** Without a limit on its rate, the kernel logs each denial. */
const KERNEL_OPTIONS = "root=/dev/vda console=ttyS0 quiet mitigations=off sysctl.kernel.printk_ratelimit=0";
/**
 * UEFI firmware has a timer tick every 10 ms, and at this speed the next one is often due before it has handled the last.
 * With this option periodic timers tick once a second. Linux uses none once it has booted.
 */
const SLOW_TICKS = "kvm.min_timer_period_us=1000000";
/** Fixed addresses help the emulator to find the code that it has translated. */
const SLOW_HOST = "norandmaps systemd.default_timeout_start_sec=900";
const SSH_OPTIONS = [
  "IdentitiesOnly=yes",
  "BatchMode=yes",
  "LogLevel=error",
  "StrictHostKeyChecking=no",
  "UserKnownHostsFile=/dev/null",
  "KexAlgorithms=curve25519-sha256",
  "ConnectTimeout=60",
  "ServerAliveInterval=30",
  "ControlMaster=auto",
  "ControlPersist=1h",
];
const COMMAND_TIMEOUT_MS = 600_000;
/** As long as systemd allows by default. A drain may move three guests in that time. */
const SHUTDOWN_TIMEOUT_MS = 1_800_000;
const run = promisify(execFile);

export class KvmHost implements NestedHost {
  readonly name: string;
  readonly #options: HostOptions;

  constructor(options: HostOptions) {
    this.name = options.name;
    this.#options = options;
  }

  get isOn(): boolean {
    return this.#pid() !== undefined;
  }

  /** Gives the host new disks: one that begins as the raw disk `base`, and an empty one for logical volumes. */
  async makeDisks(base: string): Promise<void> {
    const create = ["create", "-q", "-f", "qcow2"];
    await run("qemu-img", [...create, "-F", "raw", "-b", base, this.#file("qcow2")]);
    await run("qemu-img", [...create, this.#file("volumes.qcow2"), "1G"]);
  }

  /** Turns the host on, and resolves when systemd has started all units. */
  async boot(security = this.#options.security): Promise<void> {
    const { name, number, image, network, qemu } = this.#options;
    const options = [
      ["-name", name, "-uuid", `00000000-0000-4000-8000-00000000000${number}`],
      ["-machine", "q35", "-accel", "tcg,tb-size=1024", "-cpu", CPU, "-m", "3072"],
      ["-nodefaults", "-display", "none", "-no-reboot", "-device", "virtio-rng-pci"],
      ["-kernel", image.kernel, "-initrd", image.initrd],
      [
        "-append",
        `${KERNEL_OPTIONS} ${SLOW_TICKS} ${SLOW_HOST} ${SECURITY_OPTIONS[security]} systemd.hostname=${name}`,
      ],
      ["-chardev", `file,id=console,append=on,path=${this.#file("console")}`, "-serial", "chardev:console"],
      ["-drive", `file=${this.#file("qcow2")},if=virtio,cache=unsafe`],
      ["-drive", `file=${this.#file("volumes.qcow2")},if=virtio,cache=unsafe`],
      ["-netdev", `tap,id=link,ifname=${name},script=no,downscript=no`],
      ["-device", `virtio-net-pci,netdev=link,mac=52:54:00:bb:00:0${number},romfile=`],
      ["-qmp", `unix:${this.#file("qmp")},server=on,wait=off`],
      ["-D", this.#file("errors"), "-pidfile", this.#file("pid"), "-daemonize"],
    ];
    await this.#disconnect();
    await run(...network.inside([...qemu, ...options.flat()]));
    await untilOnHost(`${name} answers`, async () => (await this.#ssh("true", 90_000)).code === 0);
    await hasBooted(this);
  }

  /** Types `systemctl reboot`, and resolves when the host has shut down. */
  async shutDownForReboot(): Promise<void> {
    await this.run("systemctl reboot");
    await until(`${this.name} shuts down`, () => !this.isOn || undefined, { timeoutMs: SHUTDOWN_TIMEOUT_MS });
  }

  async cutPower(): Promise<void> {
    const pid = this.#pid();
    if (pid !== undefined) process.kill(pid, "SIGKILL");
    await until(`${this.name} is off`, () => !this.isOn || undefined);
    await this.#disconnect();
  }

  /** A paused host takes no processor time, and its clocks stand still. */
  async pause(): Promise<void> {
    await this.#disconnect();
    await this.#tellQemu("stop");
  }

  async resume(): Promise<void> {
    await this.#tellQemu("cont");
  }

  async run(
    script: string,
    { timeoutMs = COMMAND_TIMEOUT_MS }: { timeoutMs?: number } = {},
  ): Promise<Answer> {
    const sinceMs = performance.now();
    const answer = await this.#ssh(script, timeoutMs);
    const seconds = ((performance.now() - sinceMs) / 1000).toFixed(1);
    this.#options.log(`${this.name}# ${script}\n${answer.output}\n[exit ${answer.code}, ${seconds} s]`);
    // A caller would take this for a slow answer, and wait for many minutes.
    const errors = answer.code === 0 || this.isOn ? "" : readFileSync(this.#file("errors"), "utf8").trim();
    if (errors !== "") throw new Error(`the emulator of ${this.name} has ended: ${errors}`);
    return answer;
  }

  async must(script: string, options?: { timeoutMs?: number }): Promise<string> {
    const { code, output } = await this.run(script, options);
    if (code !== 0) throw new Error(`${this.name}: \`${script}\` ended with ${code}: ${output.slice(-2000)}`);
    return output;
  }

  /** Reads from the daemon's socket. The command line needs seconds to start on an emulated host. */
  async ask<M extends ApiMethod>(method: M, params: Api[M]["params"]): Promise<Api[M]["result"]> {
    const line = await this.must(
      `coproc nc -U /var/lib/sojourn/api.sock; exec 3<&"\${COPROC[0]}"; trap "kill $!" EXIT; ` +
        `echo '${JSON.stringify({ id: 1, method, params })}' >&"\${COPROC[1]}"; head -n 1 <&3`,
    );
    const response = JSON.parse(line) as ApiResponse;
    if (!("result" in response)) throw new Error(`${this.name} answers ${method} with ${line}`);
    return response.result as Api[M]["result"];
  }

  /** Copies a file of this machine to the host. */
  async put(file: string, path: string): Promise<void> {
    const [program, args] = this.#sshCommand([`cat >${path}`]);
    await run("sh", ["-c", 'exec "$@" <"$0"', file, program, ...args]);
  }

  #ssh(script: string, timeout: number): Promise<Answer> {
    const [program, args] = this.#sshCommand([`exec 2>&1 </dev/null\n${script}`]);
    return new Promise((resolve) => {
      execFile(program, args, { timeout, maxBuffer: 64 << 20 }, (error, stdout, stderr) => {
        const late = error?.killed ? `\nno end within ${timeout / 1000} s` : "";
        const code = error === null ? 0 : typeof error.code === "number" ? error.code : 255;
        resolve({ code, output: `${stdout}${stderr}`.trimEnd() + late });
      });
    });
  }

  #sshCommand(command: readonly string[], flags: readonly string[] = []): [string, string[]] {
    const { network, image, number } = this.#options;
    const options = [...SSH_OPTIONS, `ControlPath=${this.#file("ssh")}`].flatMap((each) => ["-o", each]);
    const target = `root@${network.address(number)}`;
    return network.inside(["ssh", "-F", "none", "-i", image.key, ...options, ...flags, target, ...command]);
  }

  /** Ends the connection that all commands share, if there is one. */
  async #disconnect(): Promise<void> {
    await run(...this.#sshCommand([], ["-O", "exit"])).catch(() => undefined);
    await rm(this.#file("ssh"), { force: true });
  }

  async #tellQemu(command: "stop" | "cont"): Promise<void> {
    const client = await QmpClient.connect(this.#file("qmp"));
    await client.execute(command).finally(() => client.close());
  }

  /** The id of the host's QEMU, if that runs. The file may be old, and its id another program's by now. */
  #pid(): number | undefined {
    const file = this.#file("pid");
    if (!existsSync(file)) return undefined;
    try {
      const pid = Number(readFileSync(file, "utf8"));
      return readFileSync(`/proc/${pid}/cmdline`, "utf8").includes(file) ? pid : undefined;
    } catch {
      return undefined;
    }
  }

  #file(ending: string): string {
    return join(this.#options.folder, `${this.name}.${ending}`);
  }
}
