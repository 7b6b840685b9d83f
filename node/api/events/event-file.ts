/** Stores the newest events in a file, one line of JSON each, so that they survive a restart of the daemon. */

import { appendFile, readFile } from "node:fs/promises";
import { messageOf, quietly } from "../../../protocol/errors.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { Happening } from "../../contract/api.ts";
import { Happening as EventSchema } from "../../contract/schemas/records.ts";
import type { Log } from "../../system/log.ts";
import { replaceFile } from "../../system/replace-file.ts";
import type { EventLog } from "./event-log.ts";

/**
 * Maximum number of lines in the file. When a new event would exceed it, the file is replaced by a new one with the
 * events that are kept in memory. These are about half as many.
 */
const LINES_MAX = 10_000;

export class EventFile {
  readonly #path: string;
  readonly #log: Pick<Log, "warn">;
  readonly #queue = new SerialQueue();
  #eventLog: EventLog | undefined;
  #waiting: string[] = [];
  #lineCount = 0;
  /**
   * False if the file lacks events, or has damaged lines or a wrong order. The next write then replaces the whole file.
   */
  #isWhole = true;

  constructor(path: string, log: Pick<Log, "warn">) {
    this.#path = path;
    this.#log = log;
  }

  /** Reads the file, if there is one. Leaves out damaged lines. */
  async load(): Promise<Happening[]> {
    const text = await readFile(this.#path, "utf8").catch((error: NodeJS.ErrnoException) => {
      if (error.code !== "ENOENT") this.#warn("the history of events cannot be read", error);
      return "";
    });
    const lines = text.split("\n").slice(0, -1).map(readLine);
    this.#lineCount = lines.length;
    this.#isWhole = !lines.includes(undefined) && (text === "" || text.endsWith("\n"));
    return lines.filter((event) => event !== undefined);
  }

  /** From now on, writes every event of `eventLog` to the file. */
  follow(eventLog: EventLog): void {
    this.#eventLog = eventLog;
    eventLog.onEvent((event) => this.#add(event));
  }

  /** Resolves when all events so far have been written. */
  idle(): Promise<void> {
    return this.#queue.idle();
  }

  #add(event: Happening): void {
    this.#waiting.push(textOf(event));
    // An event reported by another host belongs between earlier events, so the whole file has to be rewritten.
    if (event.toldBy !== undefined) this.#isWhole = false;
    // Start a write only for the first waiting event. This write also takes all events that are added before it
    // begins.
    if (this.#waiting.length === 1) void this.#queue.run(() => this.#write());
  }

  async #write(): Promise<void> {
    const lines = this.#waiting;
    this.#waiting = [];
    try {
      if (this.#isWhole && this.#lineCount + lines.length < LINES_MAX) {
        await appendFile(this.#path, lines.join(""), { mode: 0o600 });
        this.#lineCount += lines.length;
      } else await this.#writeAnew();
    } catch (error) {
      // Log only the first failure. A full disk stays full for a while, and each event would add a line.
      if (this.#isWhole) this.#warn("the history of events is kept in memory only", error as Error);
      this.#isWhole = false;
    }
  }

  async #writeAnew(): Promise<void> {
    const lines = this.#eventLog!.newest().map(textOf).reverse();
    await replaceFile(this.#path, lines.join(""));
    this.#lineCount = lines.length;
    this.#isWhole = true;
  }

  #warn(what: string, error: Error): void {
    this.#log.warn(what, { path: this.#path, reason: messageOf(error) });
  }
}

function textOf(event: Happening): string {
  return `${JSON.stringify(event)}\n`;
}

function readLine(text: string): Happening | undefined {
  return quietly(() => EventSchema.parse(JSON.parse(text)));
}
