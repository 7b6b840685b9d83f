/**
 * The data network, closed to hosts that this one does not work with (CLUSTER.md §16.9). It checks each connection that this
 * host dials, and each channel that another host opens, before any other part sees them.
 */

import {
  LAYERS_PROTOCOL,
  MEMORY_PROTOCOL,
  MIGRATION_PROTOCOL,
  POINTS_PROTOCOL,
} from "../../protocol/limits.ts";
import { untilAborted } from "../../storage/queues.ts";
import { NodeError } from "../errors/errors.ts";
import { refusalOf } from "../errors/peer-words.ts";
import type { ControlSide } from "../ipc/control-side.ts";
import { NetworkError } from "../transport/errors.ts";
import type { Channel, ChannelHandler, Connection, Network } from "../transport/network.ts";
import { CHECK_PROTOCOL, DOUBTS_PROTOCOL } from "./check/requests.ts";
import { say } from "./replicas/point-link.ts";

type Refusal = ReturnType<typeof refusalOf>;

/**
 * A migration that has begun must reach its end, or its guest could stay frozen. So an incoming one is checked only when
 * it begins, by `admitSource`. Its memory belongs to a channel that has passed.
 */
const UNGATED: readonly string[] = [MIGRATION_PROTOCOL, MEMORY_PROTOCOL];

/** The protocols that can tell the other host why. An older host learns the reason in no other way. */
const REFUSALS: Readonly<Record<string, (channel: Channel, refusal: Refusal) => Promise<void>>> = {
  [POINTS_PROTOCOL]: (channel, refusal) => say(channel, { type: "refuse", ...refusal }),
  [LAYERS_PROTOCOL]: (channel, refusal) => sendJson(channel, { type: "refuse", ...refusal }),
  [CHECK_PROTOCOL]: (channel, { reason }) => sendJson(channel, { failure: reason }),
  [DOUBTS_PROTOCOL]: (channel, { reason }) => sendJson(channel, { failure: reason }),
};

/** How long a refused host has to read the reason. */
const LINGER_MS = 10_000;

export class VersionGate implements Network {
  /** For migrations that have begun. */
  readonly ungated: Network;
  readonly #control: Pick<ControlSide, "verdictOn">;

  constructor(network: Network, control: Pick<ControlSide, "verdictOn">) {
    this.ungated = network;
    this.#control = control;
  }

  get self(): string {
    return this.ungated.self;
  }

  /** Throws HOST_TOO_OLD, and NETWORK_LOST while the host's version is unknown. Senders then try again. */
  async admit(host: string): Promise<void> {
    const verdict = await this.#control.verdictOn(host);
    if (verdict === "unknown")
      throw new NetworkError({ code: "NETWORK_LOST", peer: host, reason: "it has not told its version" });
    if (verdict !== "fits") throw new NodeError("HOST_TOO_OLD", verdict);
  }

  /** Throws HOST_TOO_OLD. A silent host passes, and is checked when it is dialled. */
  async refuse(host: string): Promise<void> {
    const verdict = await this.#control.verdictOn(host);
    if (typeof verdict === "object") throw new NodeError("HOST_TOO_OLD", verdict);
  }

  async dial(address: string, signal?: AbortSignal): Promise<Connection> {
    const connection = await this.ungated.dial(address, signal);
    try {
      await untilAborted(this.admit(connection.peer), signal);
      return connection;
    } catch (error) {
      await connection.close().catch(() => undefined);
      throw error;
    }
  }

  handle(protocol: string, handler: ChannelHandler): Promise<void> {
    if (UNGATED.includes(protocol)) return this.ungated.handle(protocol, handler);
    return this.ungated.handle(protocol, async (channel, connection) => {
      try {
        await this.admit(channel.peer);
      } catch (error) {
        const tell = REFUSALS[protocol];
        if (tell === undefined || !(error instanceof NodeError)) throw error;
        await tell(channel, refusalOf(error));
        return linger(channel);
      }
      return handler(channel, connection);
    });
  }

  addresses(): readonly string[] {
    return this.ungated.addresses();
  }

  connections(): readonly Connection[] {
    return this.ungated.connections();
  }

  start(): Promise<void> {
    return this.ungated.start();
  }

  stop(): Promise<void> {
    return this.ungated.stop();
  }
}

function sendJson(channel: Channel, value: object): Promise<void> {
  return channel.send(Buffer.from(JSON.stringify(value)));
}

/** Ends this side, and discards what the other host sends until it leaves. */
async function linger(channel: Channel): Promise<void> {
  try {
    await channel.close();
    for await (const _frame of channel.frames(AbortSignal.timeout(LINGER_MS)));
  } catch {
    channel.abort(new Error("the host was refused"));
  }
}
