/**
 * Runs one `xl migrate` at the source. xl pipes its stream into a transport command. We give it one that answers with
 * the receiver's first message, and copies the stream to a socket of this process. After that xl gets no further
 * message: see xl-handshake.ts.
 */

import { type ChildProcess, spawn } from "node:child_process";
import { open } from "node:fs/promises";
import type { Readable } from "node:stream";
import { begun } from "../../system/child-process.ts";
import { killQuietly } from "../../system/process-start.ts";
import { adminPath } from "../../system/run.ts";
import { BANNER } from "./xl-handshake.ts";

const STREAM_FD = 3;
/**
 * The command to which xl pipes its stream. The command must keep its stdout open: xl waits for answers there, and
 * would take the end of the output for an answer.
 */
const TRANSPORT = `printf '${BANNER.trim()}\\n'; exec 4>&1; exec cat >&${STREAM_FD}`;

export class XlMigrate {
  readonly pid: number;
  /** Where this process's part of the log begins. */
  readonly logFrom: number;
  readonly #child: ChildProcess;
  readonly #exited: Promise<void>;

  private constructor(child: ChildProcess, logFrom: number) {
    this.#child = child;
    this.pid = child.pid!;
    this.logFrom = logFrom;
    this.#exited = new Promise((resolve) => child.once("exit", () => resolve()));
  }

  /** Starts `xl migrate`, whose output is appended to `logPath`. */
  static async begin({
    xl,
    domid,
    logPath,
  }: {
    xl: string;
    domid: number;
    logPath: string;
  }): Promise<XlMigrate> {
    const log = await open(logPath, "a");
    try {
      const { size } = await log.stat();
      const child = spawn(xl, ["migrate", "-s", "", String(domid), TRANSPORT], {
        // Run xl in a process group of its own, so that all its processes can be killed at once.
        detached: true,
        stdio: ["ignore", log.fd, log.fd, "pipe"],
        env: { PATH: adminPath() },
      });
      await begun(child);
      return new XlMigrate(child, size);
    } finally {
      await log.close();
    }
  }

  get stream(): Readable {
    return this.#child.stdio[STREAM_FD] as Readable;
  }

  /** Resolves when xl has written the VM's configuration at the start of the stream, or has exited. */
  async begun(): Promise<void> {
    const { stream } = this;
    const { promise, resolve } = Promise.withResolvers<void>();
    stream.once("readable", resolve);
    await Promise.race([promise, this.#exited]);
    stream.off("readable", resolve);
  }

  /** Closes the stream: xl fails, and resumes the guest if it had suspended it. */
  async abandon(): Promise<void> {
    this.stream.destroy();
    await this.#exited;
  }

  /** Kills xl and all its processes at once, so that it cannot decide anything more. */
  async kill(): Promise<void> {
    killQuietly(-this.pid);
    await this.#exited;
    this.stream.destroy();
  }
}
