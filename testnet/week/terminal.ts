/** Types `sojourn` commands, and returns what the operator sees. */

import { type ChildProcess, type StdioOptions, spawn } from "node:child_process";
import { join } from "node:path";
import { Fault } from "./fault.ts";
import type { Order, Report } from "./terminal-process.ts";

/** `text` is all output, in its order. */
export type Output = { code: number; stdout: string; stderr: string; text: string };

/** `within` is put before each command line, for example to enter a host's namespaces. */
export type TerminalOptions = {
  executable: string;
  cwd: string;
  env: Record<string, string>;
  within?: readonly string[];
};

const COMMAND_TIMEOUT_MS = 90_000;
/** These commands hold locks until their process ends, start other programs, or run beside other commands. */
const OWN_PROCESS = new Set(["backup", "restore", "export", "import", "drain", "undrain"]);

export class Terminal {
  readonly #options: TerminalOptions;
  readonly #children = new Set<ChildProcess>();
  #shared: ChildProcess | undefined;

  constructor(options: TerminalOptions) {
    this.#options = options;
  }

  /** Throws if the command does not end. `env` applies only to commands with a process of their own. */
  type(order: Order, env: Record<string, string> = {}): Promise<Output> {
    const isOwn = OWN_PROCESS.has(order.args[0] ?? "");
    const child = isOwn ? this.#spawn(order, env) : this.#sharedProcess();
    const output = { stdout: "", stderr: "", text: "" };
    return new Promise((resolve, reject) => {
      const timer = setTimeout(() => {
        reject(new Fault("hangs", `sojourn ${order.args.join(" ")} does not end: ${output.text}`));
        child.kill("SIGKILL");
      }, COMMAND_TIMEOUT_MS);
      const end = (code: number | null): void => {
        clearTimeout(timer);
        child.off("message", take).off("close", end);
        resolve({ ...output, code: code ?? -1 });
      };
      const take = (report: Report): void => {
        if ("code" in report) {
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
  }

  #spawn({ args, address }: Order, more: Record<string, string>): ChildProcess {
    const env = { ...more, SOJOURN_ADDR: address };
    return this.#node([this.#options.executable, ...args], ["ignore", "pipe", "pipe"], env);
  }

  #sharedProcess(): ChildProcess {
    if (this.#shared?.connected) return this.#shared;
    const script = join(import.meta.dirname, "terminal-process.ts");
    this.#shared = this.#node([script, this.#options.executable], ["ignore", "ignore", "inherit", "ipc"]);
    return this.#shared;
  }

  #node(args: readonly string[], stdio: StdioOptions, more: Record<string, string> = {}): ChildProcess {
    const { cwd, env, within = [] } = this.#options;
    const [program = "", ...rest] = [...within, process.execPath, ...args];
    const child = spawn(program, rest, { cwd, env: { ...env, ...more }, stdio });
    this.#children.add(child);
    return child.once("close", () => this.#children.delete(child));
  }
}
