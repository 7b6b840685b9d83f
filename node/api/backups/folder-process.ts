/** Starts a folder process (`archive/folder.ts`), and ends it when the work or the caller's wait is over. */

import { fork } from "node:child_process";
import { setTimeout as pause } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { untilAborted } from "../../../storage/queues.ts";
import { NodeError } from "../../errors/errors.ts";
import type { FolderParentSide, FolderSide } from "../../ipc/folder-side.ts";
import { begun } from "../../system/child-process.ts";
import { childPort, Rpc, RpcError } from "../../system/rpc.ts";

/** How long the process may take to unlock its folder and exit. One that waits for a hanging disk never does. */
const EXIT_MS = 2_000;

export class FolderProcess implements AsyncDisposable {
  readonly rpc: Rpc;
  readonly #folder: string;
  readonly #child: ReturnType<typeof fork>;
  readonly #exited: Promise<void>;

  private constructor(
    { dataDir, folder }: { dataDir: string; folder: string },
    served: Partial<FolderParentSide>,
  ) {
    // In the build, folder.js lies beside this file.
    const main = import.meta.url.endsWith(".ts") ? "../../archive/folder.ts" : "./folder.js";
    this.#folder = folder;
    this.#child = fork(fileURLToPath(new URL(main, import.meta.url)), [dataDir], {
      execArgv: [],
      serialization: "advanced",
      stdio: ["ignore", "inherit", "inherit", "ipc"],
    });
    this.#exited = new Promise((resolve) => this.#child.once("exit", () => resolve()));
    this.rpc = new Rpc(childPort(this.#child), served);
  }

  static async start(
    paths: { dataDir: string; folder: string },
    served: Partial<FolderParentSide> = {},
  ): Promise<FolderProcess> {
    const started = new FolderProcess(paths, served);
    await begun(started.#child);
    return started;
  }

  /** Calls the process. Throws the signal's reason when it fires, and FILE_UNUSABLE if the process has died. */
  async ask<T>(signal: AbortSignal, call: (side: FolderSide) => Promise<T>): Promise<T> {
    try {
      return await untilAborted(call(this.rpc.remote<FolderSide>()), signal);
    } catch (cause) {
      if (!(cause instanceof RpcError)) throw cause;
      const reason = "the process that had it open has ended";
      throw new NodeError(
        "FILE_UNUSABLE",
        { path: this.#folder, reason, remedy: "run the command again" },
        { cause },
      );
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (this.#child.connected) this.#child.disconnect();
    await Promise.race([this.#exited, pause(EXIT_MS, undefined, { ref: false })]);
    this.#child.kill("SIGKILL");
  }
}
