/**
 * Speaks to a QEMU guest agent over the host's end of its serial port. The port has no connections: the answer to an
 * earlier client, or half of its request, may still be in it. So each conversation begins with a handshake that skips
 * those. The guest is not trusted: its answers are bounded in size and time.
 */

import { randomInt } from "node:crypto";
import { connect, type Socket } from "node:net";
import { LineSplitter } from "../../system/lines.ts";

export type AgentCommand =
  "guest-info" | "guest-get-time" | "guest-set-time" | `guest-fsfreeze-${"status" | "freeze" | "thaw"}`;

/** One conversation with a guest's agent, one request at a time. */
export type GuestAgent = {
  /** Returns what the agent answers. Throws AgentError; the conversation is over then. */
  ask(command: AgentCommand, timeoutMs: number, args?: object): Promise<unknown>;
  close(): void;
};

export class AgentError extends Error {
  override readonly name = "AgentError";
  /** True if the guest is no longer running. */
  readonly isOff: boolean;
  /** True if the machine has no channel to an agent. */
  readonly hasNoChannel: boolean;
  readonly remedy: string | undefined;

  constructor(
    reason: string,
    {
      isOff = false,
      hasNoChannel = false,
      remedy,
    }: { isOff?: boolean; hasNoChannel?: boolean; remedy?: string } = {},
  ) {
    super(reason);
    this.isOff = isOff;
    this.hasNoChannel = hasNoChannel;
    this.remedy = remedy;
  }
}

type Answer = { return?: unknown; error?: { desc?: unknown } };

const LINE_SIZE_MAX = 64 << 10;
/** Longest text of the agent that is shown in a message. */
export const WORDS_LENGTH_MAX = 200;
/** No JSON has this byte. It resets the agent's parser, and the agent sends it before the handshake's answer. */
const DELIMITER = 0xff;

export class AgentSocket implements GuestAgent {
  readonly #path: string;
  #socket: Socket | undefined;
  #failure: AgentError | undefined;
  #waiting: { take(answer: Answer): void; reject(error: Error): void } | undefined;

  constructor(path: string) {
    this.#path = path;
  }

  async ask(command: AgentCommand, timeoutMs: number, args?: object): Promise<unknown> {
    const timer = setTimeout(() => this.#fail(new AgentError("its guest agent does not answer")), timeoutMs);
    try {
      if (this.#socket === undefined) await this.#begin();
      const { return: value, error } = await this.#exchange(
        { execute: command, arguments: args },
        () => true,
      );
      if (error === undefined) return value;
      throw new AgentError(
        `its guest agent says: ${JSON.stringify(error?.desc)?.slice(0, WORDS_LENGTH_MAX)}`,
      );
    } finally {
      clearTimeout(timer);
    }
  }

  close(): void {
    this.#fail(new AgentError("the connection to its guest agent has ended"));
  }

  async #begin(): Promise<void> {
    const lines = new LineSplitter(LINE_SIZE_MAX);
    const socket = connect(this.#path);
    this.#socket = socket;
    socket.on("data", (chunk: Buffer) => {
      try {
        for (const line of lines.push(chunk)) this.#read(Buffer.from(line));
      } catch {
        this.#fail(new AgentError("its guest agent's answer is too long"));
      }
    });
    socket.on("error", ({ code }: NodeJS.ErrnoException) => {
      const isOff = code === "ENOENT" || code === "ECONNREFUSED";
      const reason = isOff ? "it does not run" : `its guest agent cannot be reached (${code})`;
      this.#fail(new AgentError(reason, { isOff }));
    });
    socket.on("close", () => this.close());
    socket.write(Uint8Array.of(DELIMITER));
    const id = randomInt(2 ** 16, 2 ** 47);
    const handshake = { execute: "guest-sync-delimited", arguments: { id } };
    await this.#exchange(handshake, (answer) => answer.return === id);
  }

  #exchange(question: object, isAnswer: (answer: Answer) => boolean): Promise<Answer> {
    if (this.#failure !== undefined) return Promise.reject(this.#failure);
    return new Promise((resolve, reject) => {
      this.#waiting = { take: (answer) => isAnswer(answer) && resolve(answer), reject };
      this.#socket!.write(`${JSON.stringify(question)}\n`);
    });
  }

  #read(line: Buffer): void {
    let answer: unknown;
    try {
      answer = JSON.parse(line.subarray(line.lastIndexOf(DELIMITER) + 1).toString());
    } catch {
      // Ignore a line that is not JSON: it is the rest of an answer to an earlier client.
      return;
    }
    if (typeof answer === "object" && answer !== null) this.#waiting?.take(answer);
  }

  #fail(error: AgentError): void {
    this.#failure ??= error;
    this.#socket?.destroy();
    this.#waiting?.reject(this.#failure);
  }
}
