/** The daemon's side of a wasm domain's incoming memory stream. */

import type { Socket } from "node:net";
import { connectUnix } from "../../system/connect-unix.ts";
import { HypervisorError } from "../errors.ts";
import type { IncomingMemory } from "../hypervisor.ts";
import type { ControlConnection } from "./control-socket.ts";

/** `isAlive`: true if the domain's process still runs. */
type Parts = { isAlive(): boolean; discard(): Promise<void> };

export class WasmIncomingMemory implements IncomingMemory {
  readonly #control: ControlConnection;
  readonly #socket: Socket;
  readonly #parts: Parts;

  private constructor(parts: Parts & { control: ControlConnection; socket: Socket }) {
    this.#control = parts.control;
    this.#socket = parts.socket;
    this.#parts = parts;
    // The domain closes the socket when it is resumed or ends.
    this.#socket.once("close", () => parts.control.close());
  }

  static async begin(
    parts: Parts & { control: ControlConnection; streamPath: string },
  ): Promise<WasmIncomingMemory> {
    return new WasmIncomingMemory({ ...parts, socket: await connectUnix(parts.streamPath) });
  }

  write(data: Uint8Array): Promise<void> {
    return new Promise((resolve, reject) => {
      this.#socket.write(data, (cause) => {
        if (!cause) resolve();
        else {
          const reason = "the incoming domain is gone";
          reject(new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason }, { cause }));
        }
      });
    });
  }

  async loaded(memoryBytes: number): Promise<void> {
    await this.#control.request({ op: "loaded", memoryBytes });
  }

  onLoss(listener: () => void): void {
    this.#socket.once("close", listener);
  }

  /** Checks the process too: after a kill, the socket's end may be noticed later. */
  isLost(): boolean {
    return this.#socket.destroyed || !this.#parts.isAlive();
  }

  async discard(): Promise<void> {
    this.#control.close();
    this.#socket.destroy();
    await this.#parts.discard();
  }
}
