/**
 * The guest's serial console. The program in the guest prints one JSON object per line, and reads one command per
 * line.
 */

import { closeSync, constants, openSync } from "node:fs";
import type { Socket } from "node:net";
import { ReadStream } from "node:tty";
import { z } from "zod";
import { connectUnix } from "../../../node/system/connect-unix.ts";

const GuestLine = z.looseObject({ type: z.string(), errors: z.number().optional() });
export type GuestLine = z.infer<typeof GuestLine>;

/**
 * How long to wait for an answer. An emulated guest on a busy machine is slow, but one that prints nothing for this
 * long is stuck.
 */
const ANSWER_TIMEOUT_MS = 180_000;
/** How much of the console's end an error quotes. */
const QUOTED_MAX = 2000;

export class GuestConsole {
  readonly #socket: Socket;
  readonly #listeners = new Set<(line: GuestLine) => void>();
  #rest = "";
  #last = "";

  private constructor(socket: Socket) {
    this.#socket = socket;
    socket.setEncoding("utf8");
    socket.on("data", (text: string) => this.#push(text));
  }

  static async open(path: string): Promise<GuestConsole> {
    return new GuestConsole(await connectUnix(path));
  }

  /** Opens a console that is a terminal, as libvirt makes it. */
  static onTerminal(path: string): GuestConsole {
    const fd = openSync(path, constants.O_RDWR | constants.O_NOCTTY);
    const terminal = new ReadStream(fd);
    // Node has opened the terminal again. If this descriptor stayed open, the guest would wait for a reader.
    closeSync(fd);
    // Ignore the error: the terminal is closed too when its guest ends.
    terminal.on("error", () => undefined);
    return new GuestConsole(terminal.setRawMode(true));
  }

  /** Resolves with the next line for which `matches` is true. */
  next(matches: (line: GuestLine) => boolean): Promise<GuestLine> {
    return this.collect(matches, () => {});
  }

  /** Like `next`, and calls `each` with every line until then. */
  async collect(matches: (line: GuestLine) => boolean, each: (line: GuestLine) => void): Promise<GuestLine> {
    const found = Promise.withResolvers<GuestLine>();
    const timer = setTimeout(() => {
      const last = `its console ends with ${JSON.stringify(this.#last)}`;
      found.reject(new Error(`the guest did not answer for ${ANSWER_TIMEOUT_MS / 1000} s; ${last}`));
    }, ANSWER_TIMEOUT_MS);
    const closed = (): void => found.reject(new Error("the guest's console was closed"));
    const listener = (line: GuestLine): void => {
      each(line);
      if (matches(line)) found.resolve(line);
    };
    this.#listeners.add(listener);
    this.#socket.once("close", closed);
    return found.promise.finally(() => {
      clearTimeout(timer);
      this.#listeners.delete(listener);
      this.#socket.off("close", closed);
    });
  }

  say(command: "verify" | "sums" | "halt" | "reboot" | "status" | `fio ${string}`): void {
    this.#socket.write(`${command}\n`);
  }

  close(): void {
    this.#socket.destroy();
  }

  #push(text: string): void {
    this.#last = (this.#last + text).slice(-QUOTED_MAX);
    const lines = (this.#rest + text).split("\n");
    this.#rest = lines.pop() ?? "";
    for (const line of lines) {
      const parsed = parseLine(line);
      // Skip a line that cannot be parsed: the first one may have begun before this listener was attached.
      if (parsed !== undefined) for (const listener of [...this.#listeners]) listener(parsed);
    }
  }
}

/** Parses a line of the console. Returns undefined for the kernel's own messages. */
function parseLine(line: string): GuestLine | undefined {
  const at = line.indexOf('{"type":');
  if (at < 0) return undefined;
  try {
    return GuestLine.parse(JSON.parse(line.slice(at)));
  } catch {
    return undefined;
  }
}
