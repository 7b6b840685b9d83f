/**
 * Receives the live memory stream of a `xen` VM. `xl migrate-receive` reads it and builds the VM, paused and under a
 * name that marks it as incoming. When xl reports that it has received everything, it is killed: see xl-handshake.ts.
 * If the stream is cut earlier, xl itself removes what it has built, so it is not killed then.
 */

import { open } from "node:fs/promises";
import { messageOf } from "../../../protocol/errors.ts";
import { type Child, startChild } from "../../system/child-process.ts";
import { adminPath } from "../../system/run.ts";
import { badStream } from "../errors.ts";
import { FramedIncomingMemory, type StreamTaker } from "../framed-memory.ts";
import type { IncomingMemory } from "../hypervisor.ts";
import { ReceiverWords } from "./xl-handshake.ts";
import { XlStreamReader, xlStreamHead } from "./xl-stream.ts";

export type IncomingDeps = {
  xl: string;
  logPath: string;
  /** Returns the configuration for xl, which replaces the received one. Throws HYPERVISOR_BAD_STREAM. */
  configure(received: string): string;
  /** Called once xl has created the VM and is receiving its memory. */
  begun(): void;
  /** Records that the received VM is complete. Durable when it resolves. */
  keep(): Promise<void>;
  /** Withdraws the record that the VM is complete, because another stream begins. */
  forget(): Promise<void>;
  /** Ends the partly or completely received VM. Idempotent. */
  remove(): Promise<void>;
  /** Like `remove`, and also releases the disks and the folder. */
  discard(): Promise<void>;
  lastWords(): Promise<string>;
};

/**
 * Once xl has taken this many bytes, it must have created the VM: they are more than the configuration plus the pipe's
 * buffer, and xl reads memory only after it has created the VM.
 */
const CREATED_BYTES = 2 << 20;
/** xl gets at most this long to remove a partly received VM. */
const TIDY_MS = 60_000;

export async function incomingXen(deps: IncomingDeps): Promise<IncomingMemory> {
  return new FramedIncomingMemory(new XlTaker(deps, await Receiver.begin(deps)));
}

class XlTaker implements StreamTaker {
  readonly #deps: IncomingDeps;
  #receiver: Receiver;
  #reader = new XlStreamReader();
  #readBytes = 0;
  #hasBegun = false;

  constructor(deps: IncomingDeps, receiver: Receiver) {
    this.#deps = deps;
    this.#receiver = receiver;
  }

  async pass(data: Uint8Array): Promise<void> {
    const isBegun = this.#reader.config !== undefined;
    const before = this.#readBytes;
    this.#reader.push(data);
    this.#readBytes += data.length;
    const { config } = this.#reader;
    // The stream begins with the source's configuration. Write nothing until all of it is read, and then give xl this
    // host's version in its place.
    if (config === undefined) return;
    if (!isBegun) await this.#write(xlStreamHead(this.#deps.configure(config.text)));
    await this.#write(isBegun ? data : data.subarray(config.end - before));
    if (this.#hasBegun || this.#readBytes < CREATED_BYTES) return;
    this.#hasBegun = true;
    this.#deps.begun();
  }

  async #write(data: Uint8Array): Promise<void> {
    const error = await this.#receiver.write(data);
    if (error) throw badStream(`xl rejected the memory stream: ${await this.#deps.lastWords()}`);
  }

  async again(): Promise<void> {
    this.#readBytes = 0;
    this.#hasBegun = false;
    this.#reader = new XlStreamReader();
    await this.#deps.forget();
    await this.#receiver.cutShort();
    await this.#deps.remove();
    this.#receiver = await Receiver.begin(this.#deps);
  }

  async finish(): Promise<void> {
    try {
      await this.#receiver.received;
    } catch (cause) {
      throw badStream(`xl rejected the memory stream: ${messageOf(cause)}: ${await this.#deps.lastWords()}`);
    }
    await this.#receiver.kill();
    await this.#deps.keep();
  }

  async discard(): Promise<void> {
    await this.#receiver.cutShort();
    await this.#deps.discard();
  }
}

/** One process of `xl migrate-receive`. */
class Receiver {
  /** Resolves when xl has received the whole VM; rejects if it ends before that. */
  readonly received: Promise<void>;
  readonly #child: Child;
  readonly #exited: Promise<void>;

  private constructor(child: Child) {
    this.#child = child;
    this.#exited = new Promise((resolve) => child.once("exit", () => resolve()));
    const words = new ReceiverWords();
    this.received = new Promise((resolve, reject) => {
      child.stdout?.on("data", (bytes: Uint8Array) => {
        try {
          words.push(bytes);
        } catch (error) {
          reject(error);
        }
        if (words.hasReceived) resolve();
      });
      child.once("close", (code, signal) => reject(new Error(`xl exited (${signal ?? code})`)));
    });
    this.received.catch(() => {});
    child.stdin?.on("error", () => {});
  }

  static async begin({ xl, logPath }: IncomingDeps): Promise<Receiver> {
    const log = await open(logPath, "a");
    try {
      const child = await startChild(xl, ["migrate-receive"], {
        // Run xl in a session of its own, so that signals to the daemon do not reach it.
        detached: true,
        stdio: ["pipe", "pipe", log.fd],
        env: { PATH: adminPath() },
      });
      return new Receiver(child);
    } finally {
      await log.close();
    }
  }

  /** Resolves when the pipe has taken the data; xl reads it as fast as it restores the VM. */
  write(data: Uint8Array): Promise<Error | null | undefined> {
    return new Promise((resolve) => this.#child.stdin!.write(data, resolve));
  }

  /** Call this only when xl has received everything and waits for the sender's next message. */
  async kill(): Promise<void> {
    if (!this.#hasEnded()) this.#child.kill("SIGKILL");
    await this.#exited;
  }

  /** Closes the stream, so that xl removes what it has built. */
  async cutShort(): Promise<void> {
    if (this.#hasEnded()) return;
    this.#child.stdin!.destroy();
    const timer = setTimeout(() => void this.kill(), TIDY_MS);
    await this.#exited;
    clearTimeout(timer);
  }

  #hasEnded(): boolean {
    return this.#child.exitCode !== null || this.#child.signalCode !== null;
  }
}
