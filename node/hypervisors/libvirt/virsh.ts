/** Runs libvirt's command `virsh` on this host, and reads its answers. */

import { execFile, spawn } from "node:child_process";
import type { Readable, Writable } from "node:stream";
import { setTimeout as pause } from "node:timers/promises";
import { promisify } from "node:util";
import { HypervisorError } from "../errors.ts";

/** Connects to the system's libvirt. Per-user domains (`qemu:///session`) are not supported. */
const CONNECTION = ["--quiet", "--connect", "qemu:///system"];
const OUTPUT_BYTES_MAX = 16 << 20;
/** A libvirt that has answered before gets this long to restart, for example in an upgrade. Its guests run on meanwhile. */
const RESTART_MS = 30_000;
const AGAIN_MS = 500;

export class Virsh {
  readonly #executable: string;
  /** Until this time, commands are retried if libvirt is unreachable. Undefined while libvirt answers. */
  #patientUntilMs: number | undefined = 0;

  constructor(executable = "virsh") {
    this.#executable = executable;
  }

  /** Runs one command and returns what it prints. Throws VirshError with libvirt's own text. */
  async run(...words: readonly string[]): Promise<string> {
    for (; ; await pause(AGAIN_MS)) {
      try {
        const output = await this.#runOnce(words);
        this.#patientUntilMs = undefined;
        return output;
      } catch (error) {
        // Retry only a command that has not reached libvirt: any other may have had an effect.
        if (!(error as VirshError).text.includes("failed to connect to the hypervisor")) throw error;
        this.#patientUntilMs ??= performance.now() + RESTART_MS;
        if (performance.now() > this.#patientUntilMs) throw error;
      }
    }
  }

  async #runOnce(words: readonly string[]): Promise<string> {
    try {
      const options = { env: environment(), maxBuffer: OUTPUT_BYTES_MAX };
      const { stdout } = await promisify(execFile)(this.#executable, [...CONNECTION, ...words], options);
      return stdout.trimEnd();
    } catch (cause) {
      const { stderr = "", message } = cause as Error & { stderr?: string };
      const text = stderr.replaceAll(/^error: /gm, "").trim();
      throw new VirshError(words[0] ?? "", text || message, { cause });
    }
  }

  /** Starts a long-running `virsh`. `output` has both its stdout and its stderr, in the order written. */
  open(...words: readonly string[]): { input: Writable; output: Readable; end(): void } {
    const command = ['exec "$0" "$@" 2>&1', this.#executable, ...CONNECTION, ...words];
    const child = spawn("sh", ["-c", ...command], {
      cwd: "/",
      stdio: ["pipe", "pipe", "ignore"],
      env: environment(),
    });
    // Ignore these errors: the end of the output says that the process has ended.
    child.on("error", () => undefined);
    child.stdin.on("error", () => undefined);
    return { input: child.stdin, output: child.stdout, end: () => void child.kill() };
  }
}

export class VirshError extends HypervisorError {
  readonly text: string;

  constructor(command: string, text: string, options?: ErrorOptions) {
    super({ code: "HYPERVISOR_PROCESS_FAILED", reason: `virsh ${command}: ${text}` }, options);
    this.text = text;
  }
}

/** True if libvirt says that it has no such domain, or that the domain is off. */
export function isNoDomain(text: string): boolean {
  // `virsh` also "fails to get" a running domain if libvirt ends just then.
  if (/Disconnected from|failed to connect|End of file|Broken pipe|socket is closed/i.test(text))
    return false;
  return /failed to get domain|domain is not running|Domain not found|no domain with matching/i.test(text);
}

function environment(): NodeJS.ProcessEnv {
  return { PATH: process.env.PATH ?? "", LC_ALL: "C", HOME: process.env.HOME ?? "/" };
}
