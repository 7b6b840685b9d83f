/** The daemon's side of a wasm VM's outgoing memory stream: a control connection, and the stream's own socket. */

import type { Socket } from "node:net";
import { HypervisorError } from "../hypervisors/errors.ts";
import type { OutgoingMemory } from "../hypervisors/hypervisor.ts";
import type { MemoryPass } from "../hypervisors/memory-passes.ts";
import { connectUnix } from "../system/connect-unix.ts";
import type { ControlConnection, Json } from "./control-socket.ts";
import type { Round } from "./memory-outgoing.ts";
import { WasmExtents } from "./stream-extents.ts";

export class WasmOutgoingMemory implements OutgoingMemory {
  readonly stream: AsyncIterable<Uint8Array>;
  readonly extents = new WasmExtents();
  readonly #control: ControlConnection;
  readonly #socket: Socket;
  readonly #chunks: AsyncIterator<Uint8Array>;
  /** Reads that `thaw` has begun, and whose chunks `stream` has not given yet. */
  readonly #readAhead: Promise<IteratorResult<Uint8Array>>[] = [];
  readonly #listeners: ((pass: MemoryPass) => void)[] = [];
  #lastPass: MemoryPass | undefined;
  #givenBytes = 0;
  #totalBytes: number | undefined;
  #ended = Promise.withResolvers<number>();
  #cancelled = false;
  #isPaused = false;

  private constructor(control: ControlConnection, socket: Socket) {
    this.#control = control;
    this.#socket = socket;
    this.#chunks = socket.iterator({ destroyOnReturn: false });
    this.stream = this.#read();
    this.#ended.promise.catch(() => {});
    control.onEvent((event) => this.#event(event));
    void control.closed.then(() => {
      this.#ended.reject(gone());
      socket.destroy();
    });
    // Do not listen for errors of the socket: an error ends the stream, and the reader of the stream gets it.
  }

  static async begin(control: ControlConnection): Promise<WasmOutgoingMemory> {
    try {
      // A guest that an earlier version has started does not say whether it is paused, only that it is suspended.
      const { state } = await control.request({ op: "status" });
      const { streamPath } = await control.request({ op: "migrate-out" });
      const memory = new WasmOutgoingMemory(control, await connectUnix(String(streamPath)));
      memory.#isPaused = state === "suspended";
      return memory;
    } catch (error) {
      control.close();
      throw error;
    }
  }

  /** Calls `listener` after each pass over the memory, and at once if a pass has ended already. */
  onPass(listener: (pass: MemoryPass) => void): void {
    this.#listeners.push(listener);
    if (this.#lastPass) listener(this.#lastPass);
  }

  async freeze(): Promise<void> {
    const { isPaused = this.#isPaused } = await this.#control.request({ op: "freeze" });
    this.#isPaused = isPaused === true;
  }

  isPaused(): boolean {
    return this.#isPaused;
  }

  ended(): Promise<number> {
    return this.#ended.promise;
  }

  async thaw(): Promise<void> {
    // The guest runs on only when it has written its last memory, and without a link the stream's reader takes none.
    const thawed = this.#control.request({ op: "thaw" }).then(() => ({ done: true }));
    for (let isDone = false; !isDone; ) {
      const coming = this.#chunks.next();
      this.#readAhead.push(coming);
      isDone = (await Promise.race([thawed, coming])).done === true;
    }
    await thawed;
    this.#totalBytes = undefined;
    this.#ended = Promise.withResolvers();
    this.#ended.promise.catch(() => {});
  }

  async cancel(): Promise<void> {
    if (this.#cancelled) return;
    this.#cancelled = true;
    await this.#control.request({ op: "cancel" }).catch(() => {});
    this.#control.close();
    this.#socket.destroy();
  }

  async *#read(): AsyncGenerator<Uint8Array> {
    try {
      for (;;) {
        const next = await (this.#readAhead.shift() ?? this.#chunks.next());
        if (next.done === true) return;
        this.#givenBytes += next.value.length;
        this.#checkEnded();
        yield next.value;
      }
    } catch (error) {
      if (!this.#cancelled) throw error;
    }
  }

  #event(event: Json): void {
    if (event.event === "round") {
      const { round, remainingBytes, converged, totalBytes = 0 } = event as Round & Json;
      const bufferedBytes = Math.max(0, totalBytes - this.#givenBytes);
      this.#lastPass = { number: round, remainingBytes, converged, bufferedBytes };
      for (const listener of this.#listeners) listener(this.#lastPass);
    } else if (event.event === "ended") {
      this.#totalBytes = Number(event.totalBytes);
      this.#checkEnded();
    }
  }

  #checkEnded(): void {
    if (this.#totalBytes !== undefined && this.#givenBytes >= this.#totalBytes) {
      this.#ended.resolve(this.#totalBytes);
    }
  }
}

function gone(): HypervisorError {
  return new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason: "the VM's memory stream ended" });
}
