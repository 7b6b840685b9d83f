/**
 * Opens lanes to other hosts and accepts theirs, within this host's limit (PROTOCOL.md §2.11).
 *
 *     sender ── key[32] · mark[16] · (ticket[16]) ──▶ receiver       on a new channel of their connection
 *     sender ◀── u8 1 · (ticket[16]), or u8 0 ─────── receiver
 *
 * The host that has accepted that connection gives the ticket, and the other one dials the lane's socket.
 */

import { randomBytes } from "node:crypto";
import type { Socket } from "node:net";
import { badField } from "../../../../protocol/bytes.ts";
import { messageOf } from "../../../../protocol/errors.ts";
import { dropSpares } from "../../../../storage/blocks/lane-buffers.ts";
import { untilAborted } from "../../../../storage/turns.ts";
import type { FaultPoints } from "../../../errors/fault-points.ts";
import type { Clock } from "../../../system/clock.ts";
import { descriptorCalls } from "../../../system/descriptors.ts";
import type { Log } from "../../../system/log.ts";
import type { SpareCores } from "../../../system/spare-cores.ts";
import { TICKET_SIZE } from "../../../transport/meeting/wire.ts";
import type { Channel, Connection, HostId, Network } from "../../../transport/network.ts";
import { Lane } from "./lane.ts";
import { MARK_BYTES } from "./laned-channel.ts";
import type { LanePolicy } from "./policy.ts";
import { ReceivingChannel } from "./receiving-channel.ts";
import { SendingChannel, type Transfer } from "./sending-channel.ts";
import type { ThreadStart } from "./wire.ts";

export const LANES_PROTOCOL = "/sojourn/lanes/2.0.0";
const KEY_BYTES = 32;
const [REFUSED, ACCEPTED] = [0, 1];
const OPEN_TIMEOUT_MS = 10_000;
/** Lanes to a host are turned off once they have caused `count` session failures within `ms`. */
const FAILURES = { count: 2, ms: 10 * 60_000 } as const;

export type HostLanesDeps = {
  policy: LanePolicy;
  stallTimeoutMs: number;
  cores: Pick<SpareCores, "count">;
  faults: FaultPoints;
  clock: Clock;
  log: Pick<Log, "info">;
};

export class HostLanes {
  readonly #deps: HostLanesDeps;
  readonly #receivers = new WeakMap<Connection, ReceivingChannel>();
  #failures: { peer: HostId; atMs: number }[] = [];
  #count = 0;

  constructor(deps: HostLanesDeps) {
    this.#deps = deps;
  }

  /** How many lanes run or are being opened. */
  get count(): number {
    return this.#count;
  }

  /** Starts accepting lanes from other hosts. Call this before the network starts. */
  serve(network: Pick<Network, "handle">): Promise<void> {
    return network.handle(LANES_PROTOCOL, (channel, connection) =>
      this.#accept(channel, connection).catch((error: unknown) => this.#notOpened(channel, error)),
    );
  }

  /** Returns the channel to use instead, which sends long frames on lanes. Call this before its first frame. */
  sending(channel: Channel, connection: Connection, transfer: Transfer): SendingChannel {
    return new SendingChannel(channel, connection, {
      ...this.#deps,
      transfer,
      open: (mark) => this.#open(connection, mark),
      failed: (reason) => this.#failed(connection, reason),
    });
  }

  /** The counterpart of `sending`. A connection has one such channel. */
  receiving(channel: Channel, connection: Connection): Channel {
    const receiver = new ReceivingChannel(channel, connection, (reason) => this.#failed(connection, reason));
    this.#receivers.set(connection, receiver);
    return receiver;
  }

  /** Resolves with a lane that is ready; with undefined if one of the hosts has no room for it now. */
  async #open(connection: Connection, mark: Uint8Array): Promise<Lane | undefined> {
    if (!this.#hasRoom(connection)) return undefined;
    const signal = AbortSignal.timeout(OPEN_TIMEOUT_MS);
    const key = randomBytes(KEY_BYTES);
    let channel: Channel | undefined;
    try {
      const lane = await this.#start({ role: "sender", key }, async () => {
        channel = await connection.open(LANES_PROTOCOL, signal);
        const { ticket, socket } = socketBeside(connection, signal);
        await channel.sink([[key, mark, ticket]]);
        const answer = await firstFrame(channel, signal);
        return answer[0] === ACCEPTED ? socket(answer.subarray(1)) : undefined;
      });
      if (lane !== undefined) await handshake(lane, signal);
      return lane;
    } catch (error) {
      if (channel !== undefined) this.#notOpened(channel, error);
      throw error;
    }
  }

  async #accept(channel: Channel, connection: Connection): Promise<void> {
    const signal = AbortSignal.timeout(OPEN_TIMEOUT_MS);
    const request = await firstFrame(channel, signal);
    const ticketAt = KEY_BYTES + MARK_BYTES;
    if (request.length < ticketAt) throw badField("lanes.request", "the request is too short");
    const receiver = this.#receivers.get(connection);
    if (!receiver?.isOpen || !this.#hasRoom(connection)) return channel.sink([Uint8Array.of(REFUSED)]);
    const lane = await this.#start({ role: "receiver", key: request.subarray(0, KEY_BYTES) }, async () => {
      const { ticket, socket } = socketBeside(connection, signal);
      await channel.sink([[Uint8Array.of(ACCEPTED), ticket]]);
      return socket(request.subarray(ticketAt));
    });
    if (lane === undefined) return;
    receiver.add(lane, request.subarray(KEY_BYTES, ticketAt));
    await handshake(lane, signal);
    this.#deps.log.info("a further connection is open", { peer: channel.peer, protocol: receiver.protocol });
  }

  /** Starts a lane. It counts against the host's limit until its thread exits. */
  async #start(
    start: Pick<ThreadStart, "role" | "key">,
    connect: () => Promise<Socket | undefined>,
  ): Promise<Lane | undefined> {
    let lane: Lane | undefined;
    this.#count += 1;
    try {
      const socket = await connect();
      lane = socket && new Lane(socket, { ...start, stallTimeoutMs: this.#deps.stallTimeoutMs });
      return lane;
    } finally {
      void Promise.resolve(lane?.exited).then(() => {
        if (--this.#count === 0) dropSpares();
      });
    }
  }

  #hasRoom({ peer, beside }: Connection): boolean {
    const { policy, clock } = this.#deps;
    this.#failures = this.#failures.filter(({ atMs }) => clock.nowMs() - atMs < FAILURES.ms);
    const failures = this.#failures.filter((failure) => failure.peer === peer).length;
    if (failures >= FAILURES.count && !policy.isForced) return false;
    return beside !== undefined && this.#count < policy.hostMax && descriptorCalls() !== undefined;
  }

  #notOpened(channel: Channel, error: unknown): void {
    const reason = messageOf(error);
    this.#deps.log.info("a further connection was not opened", { peer: channel.peer, reason });
    channel.abort(new Error(reason));
  }

  #failed({ peer }: Connection, reason: string): void {
    this.#deps.log.info("a further connection was lost", { peer, reason });
    this.#failures.push({ peer, atMs: this.#deps.clock.nowMs() });
  }
}

/** Prepares a lane's socket. Send `ticket` to the peer (empty if we dial), and pass the peer's ticket to `socket`. */
function socketBeside(
  { beside, direction }: Connection,
  signal: AbortSignal,
): { ticket: Buffer; socket(peersTicket: Buffer): Promise<Socket> } {
  if (beside === undefined) throw new Error("the connection is not direct");
  if (direction === "outbound")
    return {
      ticket: Buffer.alloc(0),
      socket: (ticket) => {
        if (ticket.length !== TICKET_SIZE)
          throw badField("lanes.ticket", `the ticket has a wrong length of ${ticket.length} bytes`);
        return beside.dial(ticket.toString("hex"), signal);
      },
    };
  const { ticket, socket } = beside.expect();
  // Closes the socket only if it is unused: a lane that starts takes the connection out of the socket.
  const closeUnused = (): void => {
    socket.then((unused) => unused.destroy()).catch(() => undefined);
  };
  setTimeout(closeUnused, OPEN_TIMEOUT_MS).unref();
  return { ticket: Buffer.from(ticket, "hex"), socket: () => socket };
}

async function firstFrame(channel: Channel, signal: AbortSignal): Promise<Buffer> {
  for await (const frame of channel.frames(signal)) return Buffer.from(frame);
  throw badField("lanes", "the other host closed the channel without sending a message");
}

async function handshake(lane: Lane, signal: AbortSignal): Promise<void> {
  try {
    await untilAborted(lane.ready, signal);
  } catch (error) {
    lane.stop();
    throw error;
  }
}
