/** Types `sojourn` commands, and returns what the operator sees. Most commands run in a process that is used again. */

import { type ChildProcess, type StdioOptions, spawn } from "node:child_process";
import { join } from "node:path";
import type { Order, Report } from "./terminal-process.ts";

/** `text` is all output, in its order. */
export type Output = { code: number; stdout: string; stderr: string; text: string };

export type TerminalOptions = {
  executable: string;
  cwd?: string;
  env: Record<string, string>;
  /** Put before each command line, for example to enter a host's namespaces. */
  within?: readonly string[];
  /** A command that takes longer is killed, and fails with this error. */
  limit?: { ms: number; errorOf(message: string): Error };
};

/** These commands hold locks until their process ends, start other programs, or read their input. */
const OWN_PROCESS = new Set([
  ...["backup", "restore", "export", "import", "drain", "undrain"],
  ...["up", "down", "try", "console", "logs", "doctor", "setup"],
]);

export class Terminal {
  readonly #options: TerminalOptions;
  readonly #children = new Set<ChildProcess>();
  /** These processes wait for a command. They end with this process, and do not keep it alive. */
  readonly #idle = new Set<ChildProcess>();

  constructor(options: TerminalOptions) {
    this.#options = options;
  }

  /** `env` applies only to commands with a process of their own. */
  type(order: Order, env: Record<string, string> = {}): Promise<Output> {
    const { limit } = this.#options;
    const isOwn = OWN_PROCESS.has(order.args[0] ?? "");
    const child = isOwn ? this.#spawn(order, env) : this.#takeIdle();
    const output = { stdout: "", stderr: "", text: "" };
    return new Promise((resolve, reject) => {
      const timer =
        limit &&
        setTimeout(() => {
          reject(limit.errorOf(`sojourn ${order.args.join(" ")} does not end: ${output.text}`));
          child.kill("SIGKILL");
        }, limit.ms);
      const end = (code: number | null): void => {
        clearTimeout(timer);
        child.off("message", take).off("close", end);
        resolve({ ...output, code: code ?? -1 });
      };
      const take = (report: Report): void => {
        if ("code" in report) {
          this.#keepIdle(child);
          end(report.code);
          return;
        }
        output[report.stream] += report.text;
        output.text += report.text;
      };
      child.on("message", take).on("close", end);
      for (const stream of ["stdout", "stderr"] as const)
        child[stream]?.setEncoding("utf8").on("data", (text: string) => take({ stream, text }));
      if (!isOwn) child.send(order);
    });
  }

  close(): void {
    for (const child of this.#children) child.kill("SIGKILL");
    this.#idle.clear();
  }

  #spawn({ args, address }: Order, more: Record<string, string>): ChildProcess {
    const env = { ...more, ...(address !== undefined && { SOJOURN_ADDR: address }) };
    return this.#node([this.#options.executable, ...args], ["ignore", "pipe", "pipe"], env);
  }

  #takeIdle(): ChildProcess {
    const script = join(import.meta.dirname, "terminal-process.ts");
    const child =
      this.#idle.values().find(({ connected }) => connected) ??
      this.#node([script, this.#options.executable], ["ignore", "ignore", "inherit", "ipc"]);
    this.#idle.delete(child);
    child.ref();
    child.channel?.ref();
    return child;
  }

  #keepIdle(child: ChildProcess): void {
    child.unref();
    child.channel?.unref();
    this.#idle.add(child);
  }

  #node(args: readonly string[], stdio: StdioOptions, more: Record<string, string> = {}): ChildProcess {
    const { cwd, env, within = [] } = this.#options;
    const [program = "", ...rest] = [...within, process.execPath, ...args];
    const child = spawn(program, rest, { cwd, env: { ...env, ...more }, stdio });
    this.#children.add(child);
    return child.once("close", () => this.#children.delete(child));
  }
}
