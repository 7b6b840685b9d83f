/** The daemon's side of a wasm VM's incoming memory stream. */

import type { Socket } from "node:net";
import { HypervisorError } from "../hypervisors/errors.ts";
import type { IncomingMemory } from "../hypervisors/hypervisor.ts";
import { connectUnix } from "../system/connect-unix.ts";
import type { ControlConnection } from "./control-socket.ts";

/** `isAlive`: true if the VM's process still runs. */
type Deps = { isAlive(): boolean; discard(): Promise<void> };

export class WasmIncomingMemory implements IncomingMemory {
  readonly #control: ControlConnection;
  readonly #socket: Socket;
  readonly #deps: Deps;

  private constructor(deps: Deps & { control: ControlConnection; socket: Socket }) {
    this.#control = deps.control;
    this.#socket = deps.socket;
    this.#deps = deps;
    // The VM closes the socket when it is resumed or ends.
    this.#socket.once("close", () => deps.control.close());
  }

  static async begin(
    deps: Deps & { control: ControlConnection; streamPath: string },
  ): Promise<WasmIncomingMemory> {
    return new WasmIncomingMemory({ ...deps, socket: await connectUnix(deps.streamPath) });
  }

  write(data: Uint8Array): Promise<void> {
    return new Promise((resolve, reject) => {
      this.#socket.write(data, (cause) => {
        if (!cause) resolve();
        else {
          const reason = "the incoming VM is gone";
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
    return this.#socket.destroyed || !this.#deps.isAlive();
  }

  async discard(): Promise<void> {
    this.#control.close();
    this.#socket.destroy();
    await this.#deps.discard();
  }
}
