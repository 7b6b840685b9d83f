/**
 * Puts a time limit on status requests to the data process, because that process may be blocked on a disk. A snapshot,
 * for example, freezes the data folder's file system for a minute, and a guest's write then blocks the whole
 * process. The callers answer from the journal instead.
 */

import { NodeError } from "../errors/errors.ts";
import type { DataSide, StatusSide } from "../ipc/data-side.ts";

type Read = (...args: readonly unknown[]) => Promise<unknown>;

const WITHIN_MS = 5_000;
/** Extra time for each VM in a request about many. */
const EACH_MS = 10;

export class DataReads {
  readonly #withinMs: number;
  /** Requests that are overdue. While there is one, new requests fail at once, because they would wait as well. */
  readonly #late = new Set<object>();

  constructor({ withinMs = WITHIN_MS } = {}) {
    this.#withinMs = withinMs;
  }

  /** Wraps `service` so that its `status` methods throw DATA_PROCESS_SILENT on a timeout. */
  of(service: DataSide): DataSide {
    const status = new Proxy(service.status, {
      get:
        (target, name: keyof StatusSide) =>
        (...args: unknown[]) =>
          this.#ask(target[name] as Read, args),
    });
    return new Proxy(service, {
      get: (target, name: keyof DataSide) => (name === "status" ? status : target[name]),
    });
  }

  async #ask(read: Read, args: readonly unknown[]): Promise<unknown> {
    if (this.#late.size > 0) throw new NodeError("DATA_PROCESS_SILENT", {});
    const [asked] = args;
    const withinMs = this.#withinMs + (Array.isArray(asked) ? asked.length * EACH_MS : 0);
    const answer = read(...args);
    const late = Promise.withResolvers<never>();
    const timer = setTimeout(() => {
      this.#late.add(answer);
      late.reject(new NodeError("DATA_PROCESS_SILENT", {}));
    }, withinMs);
    const settled = (): void => {
      clearTimeout(timer);
      this.#late.delete(answer);
    };
    answer.then(settled, settled);
    return Promise.race([answer, late.promise]);
  }
}
