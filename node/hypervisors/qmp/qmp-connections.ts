/**
 * Shares one connection per QMP socket among all parts of this process, because a second client would have to wait until the
 * first one leaves.
 */

import { QmpClient, type QmpConnectOptions } from "./qmp-client.ts";

type Shared = { client: Promise<QmpClient>; users: number };

/**
 * One user's share of a connection to QEMU. `release` may be called more than once. The last user's `release` closes
 * the connection.
 */
export type QmpLease = { readonly client: QmpClient; release(): void };

export class QmpConnections {
  readonly #shared = new Map<string, Shared>();
  readonly #options: QmpConnectOptions;

  constructor(options: QmpConnectOptions = {}) {
    this.#options = options;
  }

  /**
   * Connects to the QMP socket at `path`, or shares the present connection. If the connection was lost, the next call
   * connects again. Throws like `QmpClient.connect`.
   */
  async acquire(path: string): Promise<QmpLease> {
    const shared = this.#shared.get(path) ?? this.#connect(path);
    shared.users++;
    try {
      const client = await shared.client;
      let isReleased = false;
      const release = (): void => {
        if (isReleased) return;
        isReleased = true;
        this.#leave(path, shared);
      };
      return { client, release };
    } catch (error) {
      this.#leave(path, shared);
      throw error;
    }
  }

  #connect(path: string): Shared {
    const client = QmpClient.connect(path, this.#options);
    const shared = { client, users: 0 };
    this.#shared.set(path, shared);
    const forget = (): void => this.#forget(path, shared);
    void client.then((connected) => connected.onLoss(forget), forget);
    return shared;
  }

  #leave(path: string, shared: Shared): void {
    shared.users--;
    if (shared.users > 0) return;
    this.#forget(path, shared);
    void shared.client.then(
      (client) => client.close(),
      () => {},
    );
  }

  #forget(path: string, shared: Shared): void {
    if (this.#shared.get(path) === shared) this.#shared.delete(path);
  }
}
