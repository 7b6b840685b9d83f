/**
 * Starts a real QEMU without an operating system. It is stopped before its first instruction, so only its disks and
 * its QMP socket are used.
 */

import { type ChildProcess, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { QmpClient } from "../../../../node/hypervisors/qmp/qmp-client.ts";

const BINARY = process.env.QEMU ?? "qemu-system-x86_64";

export const hasQemu = spawnSync(BINARY, ["--version"]).status === 0;

export type Qemu = {
  readonly qmpPath: string;
  readonly pid: number;
  /**
   * Runs a command of `qemu-io` on `device`, and returns its output. The command uses the disk in the same way as the
   * guest does. Run only one command at a time.
   */
  io(client: QmpClient, device: string, command: string): Promise<string>;
  /** Kills QEMU, like a crash. Resolves when QEMU has ended. May be called more than once. */
  kill(): Promise<void>;
};

/** A folder for sockets and disks. `remove` deletes it, and ends every QEMU in it. */
export class QemuFolder {
  readonly path: string = mkdtempSync(join(tmpdir(), "sojourn-qemu-"));
  readonly #running = new Set<Qemu>();
  readonly #executable: string;
  #count = 0;

  constructor(executable = BINARY) {
    this.#executable = executable;
  }

  /** Starts a QEMU. Resolves when its QMP socket listens. `args` may add a machine, devices and block nodes. */
  async start(args: readonly string[] = [], options: { qmpPath?: string } = {}): Promise<Qemu> {
    const qmpPath = options.qmpPath ?? join(this.path, `qmp-${++this.#count}`);
    const common = ["-S", "-M", "q35", "-nodefaults", "-display", "none", "-accel", "tcg", "-m", "32"];
    const qmp = ["-qmp", `unix:${qmpPath},server=on,wait=off`];
    // Start QEMU with its monitor on stdout, which prints its first line when all sockets listen. `stdbuf -oL` makes
    // `qemu-io` print each line at once.
    const child = spawn(
      "stdbuf",
      ["-oL", this.#executable, ...common, ...args, ...qmp, "-monitor", "stdio"],
      {
        stdio: ["pipe", "pipe", "pipe"],
      },
    );
    const said = new SaidLines(child.stdout);
    const qemu = {
      qmpPath,
      pid: child.pid ?? 0,
      io: async (client: QmpClient, device: string, command: string) => {
        const answer = said.next(/^(?:wrote|read|discard) \d+\/\d+ bytes|failed: |Permission conflict/m);
        const path = `/machine/peripheral/${device}/virtio-backend`;
        const line = `qemu-io -d ${path} "${command}"`;
        const refusal = await client.execute("human-monitor-command", { "command-line": line });
        if (refusal.trim() !== "") throw new Error(refusal);
        return answer;
      },
      kill: async () => {
        this.#running.delete(qemu);
        if (child.exitCode !== null || child.signalCode !== null) return;
        const ended = once(child, "exit");
        child.kill("SIGKILL");
        await ended;
      },
    };
    this.#running.add(qemu);
    await banner(child);
    return qemu;
  }

  async remove(): Promise<void> {
    for (const qemu of [...this.#running]) await qemu.kill();
    rmSync(this.path, { recursive: true, force: true });
  }
}

class SaidLines {
  #text = "";
  #wanted: { pattern: RegExp; resolve: (text: string) => void } | undefined;

  constructor(output: NodeJS.ReadableStream) {
    output.setEncoding("utf8").on("data", (text: string) => {
      this.#text += text;
      const end = this.#text.lastIndexOf("\n") + 1;
      const whole = this.#text.slice(0, end);
      if (this.#wanted === undefined || !this.#wanted.pattern.test(whole)) return;
      this.#text = this.#text.slice(end);
      this.#wanted.resolve(whole);
      this.#wanted = undefined;
    });
  }

  next(pattern: RegExp): Promise<string> {
    this.#text = "";
    return new Promise((resolve) => {
      this.#wanted = { pattern, resolve };
    });
  }
}

async function banner(child: ChildProcess): Promise<void> {
  let said = "";
  child.stderr?.setEncoding("utf8").on("data", (text: string) => {
    said += text;
  });
  const first = await Promise.race([
    once(child.stdout!, "data").then(() => "banner"),
    once(child, "close").then(() => "end"),
  ]);
  if (first === "end") throw new Error(`QEMU did not start: ${said}`);
}
