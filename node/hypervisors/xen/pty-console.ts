/**
 * Reads a Xen VM's console, a pseudo-terminal in dom0, and forwards input from a unix socket to it. A `cat` process
 * does the reading, because a blocking read would occupy one of Node's few file I/O threads.
 */

import { once } from "node:events";
import { closeSync, constants, openSync, writeSync } from "node:fs";
import { createServer, type Socket } from "node:net";
import { type Child, startChild } from "../../system/child-process.ts";

const { O_RDONLY, O_WRONLY, O_NOCTTY, O_NONBLOCK } = constants;

export class PtyConsole {
  readonly #onText: (text: string) => void;
  readonly #typists = new Set<Socket>();
  readonly #server = createServer((socket) => {
    this.#typists.add(socket);
    socket.on("data", (keys: Buffer) => this.#type(keys));
    socket.on("error", () => undefined).on("close", () => this.#typists.delete(socket));
  });
  #terminal: { reader: Child; keysFd: number } | undefined;
  #isOpening = false;
  #isClosed = false;

  constructor(onText: (text: string) => void) {
    this.#onText = onText;
  }

  /** False before `open`, and after the terminal has ended with its VM. */
  get isOpen(): boolean {
    return this.#terminal !== undefined;
  }

  async listen(socketPath: string): Promise<void> {
    await once(this.#server.listen(socketPath), "listening");
  }

  /** Begins to read the terminal at `path`. Does nothing if it is gone already. */
  async open(path: string): Promise<void> {
    if (this.#isClosed || this.#isOpening || this.isOpen) return;
    this.#isOpening = true;
    const fds: number[] = [];
    try {
      for (const flags of [O_RDONLY, O_WRONLY | O_NONBLOCK]) fds.push(openSync(path, flags | O_NOCTTY));
      const reader = await startChild("cat", [], { stdio: [fds[0]!, "pipe", "ignore"] });
      const keysFd = fds.pop()!;
      this.#terminal = { reader, keysFd };
      reader.stdout?.setEncoding("utf8").on("data", this.#onText);
      if (this.#isClosed) reader.kill();
      reader.once("close", () => {
        this.#terminal = undefined;
        closeSync(keysFd);
      });
    } catch (error) {
      if (!["ENOENT", "EIO"].includes((error as NodeJS.ErrnoException).code ?? "")) throw error;
    } finally {
      this.#isOpening = false;
      for (const fd of fds) closeSync(fd);
    }
  }

  close(): void {
    this.#isClosed = true;
    this.#terminal?.reader.kill();
    this.#server.close();
    for (const socket of this.#typists) socket.destroy();
  }

  #type(keys: Buffer): void {
    try {
      if (this.#terminal !== undefined) writeSync(this.#terminal.keysFd, keys);
    } catch {
      // Ignore the error: the guest is not reading its console, or has just ended.
    }
  }
}
