/** The data process's connection to the fencing process. It starts one whenever the host needs one and has none. */

import type { Socket } from "node:net";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as pause } from "node:timers/promises";
import { messageOf } from "../../../protocol/errors.ts";
import { type Answer, type Deadline, type Order, SOCKET_NAME } from "../../fencing/orders.ts";
import { connectUnix } from "../../system/connect-unix.ts";
import type { Log } from "../../system/log.ts";
import { makeRunFolder } from "../../system/run-folder.ts";
import { uptimeMs } from "../../system/uptime.ts";
import { launchFuse } from "./fencing-launch.ts";

export type FuseLinkDeps = {
  folder: string;
  dataDir: string;
  watchdog: string | undefined;
  log: Log;
};

const CONNECT_EVERY_MS = 50;
const LAUNCH_EVERY_MS = 1_000;
const SILENT_AFTER_MS = 3_000;

export class FencingLink {
  readonly #deps: FuseLinkDeps;
  readonly #wicks: Record<string, Deadline> = {};
  #waiting: { number: number; atMs: number; answered(): void }[] = [];
  #number = 1;
  #isDue = false;
  #socket: Socket | undefined;
  #isConnecting = false;
  #isClosed = false;
  #launching: Promise<void> | undefined;
  #failure: string | undefined;
  #last: Answer | undefined;

  constructor(deps: FuseLinkDeps) {
    this.#deps = deps;
  }

  /** The fencing process's latest answer. */
  get last(): Answer | undefined {
    return this.#last;
  }

  get problem(): string | undefined {
    const oldest = this.#waiting[0];
    if (oldest !== undefined && uptimeMs() - oldest.atMs > SILENT_AFTER_MS)
      return this.#failure === undefined
        ? "the fencing process does not answer"
        : `the fencing process does not start: ${this.#failure}`;
    const watchdog = this.#last?.watchdogProblem;
    return watchdog && `the watchdog does not protect this host: ${watchdog}`;
  }

  /**
   * Sets or removes a VM's deadline (`Deadline`) in the fencing process. Resolves when the fencing process has
   * answered, which may be never.
   */
  tell(domain: string, deadline: Deadline | undefined): Promise<void> {
    if (deadline === undefined) delete this.#wicks[domain];
    else this.#wicks[domain] = deadline;
    // Send all changes of this tick in one message (`Order`).
    if (!this.#isDue) queueMicrotask(() => this.#send());
    this.#isDue = true;
    return new Promise((answered) =>
      this.#waiting.push({ number: this.#number, atMs: uptimeMs(), answered }),
    );
  }

  /** Closes the connection. The fencing process keeps running, and enforces its deadlines. */
  close(): void {
    this.#isClosed = true;
    this.#socket?.destroy();
  }

  #send(): void {
    this.#isDue = false;
    if (this.#socket === undefined) return void this.#connect();
    const { watchdog } = this.#deps;
    const order: Order = { number: this.#number++, wicks: this.#wicks, ...(watchdog && { watchdog }) };
    this.#socket.write(`${JSON.stringify(order)}\n`);
  }

  async #connect(): Promise<void> {
    if (this.#isConnecting) return;
    this.#isConnecting = true;
    while (!this.#isClosed && this.#socket === undefined) {
      try {
        makeRunFolder(this.#deps.folder);
        this.#socket = await connectUnix(join(this.#deps.folder, SOCKET_NAME)).catch(() => undefined);
        if (this.#socket === undefined) this.#launching ??= this.#launch();
      } catch (error) {
        this.#failure = messageOf(error);
      }
      if (this.#socket === undefined) await pause(CONNECT_EVERY_MS, undefined, { ref: false });
    }
    this.#isConnecting = false;
    if (this.#isClosed) this.#socket?.destroy();
    else if (this.#socket !== undefined) this.#listen(this.#socket);
  }

  async #launch(): Promise<void> {
    const soonest = pause(LAUNCH_EVERY_MS, undefined, { ref: false });
    this.#failure = await launchFuse(this.#deps.folder, this.#deps.dataDir).catch(messageOf);
    await soonest;
    this.#launching = undefined;
  }

  #listen(socket: Socket): void {
    this.#failure = undefined;
    socket.once("close", () => {
      if (this.#socket !== socket) return;
      this.#socket = undefined;
      if (this.#isClosed) return;
      this.#deps.log.error("the fencing process has exited, and is restarted");
      void this.#connect();
    });
    const lines = createInterface({ input: socket }).on("error", () => undefined);
    lines.on("line", (line) => this.#heard(line));
    this.#send();
  }

  #heard(line: string): void {
    let answer: Answer;
    try {
      answer = JSON.parse(line) as Answer;
    } catch {
      // A fencing process that is killed may leave half a line.
      return;
    }
    const { lacks, watchdogProblem } = answer;
    if (this.#last === undefined && lacks.length > 0)
      this.#deps.log.warn("the fencing process may stop guests too late if this host is overloaded", {
        lacks,
      });
    if (watchdogProblem !== undefined && watchdogProblem !== this.#last?.watchdogProblem)
      this.#deps.log.error("the watchdog does not protect this host", { reason: watchdogProblem });
    this.#last = answer;
    for (const { number, answered } of this.#waiting) if (number <= answer.number) answered();
    this.#waiting = this.#waiting.filter(({ number }) => number > answer.number);
    if (this.#waiting.length > 0 || Object.keys(this.#wicks).length > 0) return;
    // No VM is left, so disconnect: the fencing process exits once it has no deadlines and no connection.
    this.#socket?.end();
    this.#socket = undefined;
  }
}
