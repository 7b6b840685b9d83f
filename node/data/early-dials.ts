/** Connects to a migration's destination while the migration is still being checked. */

import { untilAborted } from "../../storage/queues.ts";
import type { Connection, Network } from "../transport/network.ts";

/** A connection that no migration has taken by then is closed: the migration was refused, or waits for its turn. */
const KEPT_MS = 5000;

type Deps = { network: Pick<Network, "dial">; addressOf(host: string): Promise<string> };
type Early = {
  address: Promise<string>;
  take(signal: AbortSignal | undefined): Promise<Connection> | undefined;
};

export class EarlyDials {
  readonly #deps: Deps;
  readonly #byHost = new Map<string, Early>();

  constructor(deps: Deps) {
    this.#deps = deps;
  }

  begin(host: string): void {
    if (this.#byHost.has(host)) return;
    const dropped = new AbortController();
    const address = this.#deps.addressOf(host);
    const connection = address.then((found) => this.#deps.network.dial(found, dropped.signal));
    let isTaken = false;
    const drop = (): void => {
      if (this.#byHost.get(host) === early) this.#byHost.delete(host);
      if (isTaken) return;
      dropped.abort(new Error("the connection is no longer needed"));
      connection.then((made) => made.close()).catch(() => undefined);
    };
    const take: Early["take"] = (signal) => {
      if (isTaken || dropped.signal.aborted) return undefined;
      isTaken = true;
      return untilAborted(connection, signal).catch((error: unknown) => {
        isTaken = false;
        drop();
        throw error;
      });
    };
    const early = { address, take };
    this.#byHost.set(host, early);
    connection.then((made) => made.onClose(drop), drop);
    setTimeout(drop, KEPT_MS).unref();
  }

  /** Returns the functions with which one migration dials `host`. Its first dial gets the early connection. */
  to(host: string): { address(): Promise<string>; dial: Network["dial"] } {
    const { network, addressOf } = this.#deps;
    const early = this.#byHost.get(host);
    this.#byHost.delete(host);
    // Behind NAT, each address stands for one meeting of the two hosts.
    const addresses = early === undefined ? [] : [early.address];
    return {
      address: () => addresses.pop() ?? addressOf(host),
      dial: (address, signal) => early?.take(signal) ?? network.dial(address, signal),
    };
  }
}
