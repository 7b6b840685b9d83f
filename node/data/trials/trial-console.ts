/** Follows what the guest of a test boot prints, and looks for a text in it. */

import { open } from "node:fs/promises";
import { StringDecoder } from "node:string_decoder";

/** At most this much unread text is kept; older text is dropped. Also the size of one read from the log. */
const TEXT_MAX = 64 << 10;
/** Colours and other commands to a terminal, which systemd prints in the middle of its sentences. */
// biome-ignore lint/suspicious/noControlCharactersInRegex: these commands begin with the character ESC
const TERMINAL_COMMANDS = /\u001b\[[0-9;?]*[A-Za-z]|\r/g;

export class TrialConsole {
  readonly #expected: string | undefined;
  readonly #decoder = new StringDecoder("utf8");
  #offset = 0;
  #unread = "";
  /** The last 4096 characters printed. The expected text may begin in them and end in the next piece. */
  #tail = "";
  #hasText = Promise.withResolvers<void>();
  #isFound = false;

  constructor(expected: string | undefined) {
    this.#expected = expected;
  }

  get isFound(): boolean {
    return this.#isFound;
  }

  /** Resolves when `take` has something. */
  get hasText(): Promise<void> {
    return this.#hasText.promise;
  }

  /** The last line that is not empty. */
  get lastLine(): string | undefined {
    const lines = this.#tail.replaceAll(TERMINAL_COMMANDS, "").split("\n");
    return lines
      .findLast((line) => line.trim() !== "")
      ?.trim()
      .slice(-200);
  }

  add(text: string): void {
    if (text === "") return;
    const all = this.#tail + text;
    if (this.#expected !== undefined)
      this.#isFound ||= all.replaceAll(TERMINAL_COMMANDS, "").includes(this.#expected);
    this.#tail = all.slice(-4096);
    this.#unread = (this.#unread + text).slice(-TEXT_MAX);
    this.#hasText.resolve();
  }

  /** Adds what is new in a log. The log may not exist yet, and is emptied when it gets long. */
  async read(path: string): Promise<void> {
    // After any error, the next call reads on from the same offset.
    const log = await open(path).catch(() => undefined);
    if (log === undefined) return;
    try {
      const { size } = await log.stat();
      if (size < this.#offset) this.#offset = 0;
      while (this.#offset < size) {
        const { bytesRead, buffer } = await log.read(Buffer.alloc(TEXT_MAX), 0, TEXT_MAX, this.#offset);
        if (bytesRead === 0) return;
        this.#offset += bytesRead;
        this.add(this.#decoder.write(buffer.subarray(0, bytesRead)));
      }
    } finally {
      await log.close();
    }
  }

  /** Returns the text since the last call. */
  take(): string {
    const text = this.#unread;
    this.#unread = "";
    this.#hasText = Promise.withResolvers<void>();
    return text;
  }
}
