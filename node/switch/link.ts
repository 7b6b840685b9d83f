/** One link: it copies frames between a tap and a TLS connection, and notices when the other host falls silent. */

import type { TLSSocket } from "node:tls";
import { messageOf } from "../../protocol/errors.ts";
import { FloodLimit } from "./floods.ts";
import { FrameQueue } from "./frame-queue.ts";
import { FRAME_BYTES_MIN, isFlooded } from "./frames.ts";
import type { Claim, Handover, LinkReport } from "./orders.ts";
import { HEAD_BYTES, RECORD, RecordReader, readClaim, readRelease, record } from "./records.ts";
import type { Secured } from "./secure.ts";
import { Tap } from "./tap.ts";

/**
 * The switch calls `tick` at this interval. The limits below count ticks, not time, so a process that was paused does
 * not blame the other host.
 */
export const TICK_MS = 500;
const PING_EVERY_TICKS = 2;
const SILENT_TICKS = 6;
/** Ticks of silence before a link is closed. Generous, because a link cannot be replaced while the daemon is down. */
const DEAD_TICKS = 120;
const UNWANTED_TICKS = 120;
/** Small frames are joined up to this size, which is that of one TLS record. */
const WRITE_BYTES = 16 << 10;
/** Control records bypass the frame queue. If the peer leaves this many bytes unread, the link is closed. */
const UNSENT_BYTES_MAX = 8 << 20;
const ROUND_TRIPS_KEPT = 8;
/** Size of a ping's body: a flag "I want this link", and the sender's clock. The pong echoes it. */
const PING_BYTES = 9;

export type NewLink = Handover & Secured & { tapFd: number };

/** Callbacks from a link to its network. */
export type LinkEvents = {
  /** True if a frame from the bridge may be sent. */
  maySend(frame: Buffer): boolean;
  /** True if this link may bring frames from the frame's source address. */
  mayReceive(link: Link, frame: Buffer): boolean;
  isSecondCopy(link: Link, frame: Buffer): boolean;
  onClaim(link: Link, claim: Claim): void;
  onRelease(link: Link, mac: number): void;
  /** Called when the peer chooses this link as its uplink to the LAN. */
  onChosen(link: Link): void;
  onStateChange(): void;
  onClose(link: Link, reason: string): void;
};

export class Link {
  readonly peer: string;
  readonly isPeerTied: boolean;
  readonly tap: Tap;
  readonly #handover: Pick<Handover, "network" | "way">;
  readonly #socket: TLSSocket;
  readonly #events: LinkEvents;
  readonly #queue = new FrameQueue();
  readonly #floods = { sent: new FloodLimit(), received: new FloodLimit() };
  readonly #counts = { sentBytes: 0, receivedBytes: 0, staleFrames: 0, floodFrames: 0 };
  readonly #roundTripsMs: number[] = [];
  #carries = false;
  #isWriting = false;
  #isClosed = false;
  #ticks = 0;
  #silentTicks = 0;
  #unwantedTicks = 0;
  #sinceMs = Date.now();

  constructor({ network, way, peer, isPeerTied, socket, tapFd }: NewLink, events: LinkEvents) {
    this.peer = peer;
    this.isPeerTied = isPeerTied;
    this.#handover = { network, way };
    this.#socket = socket;
    this.#events = events;
    this.tap = new Tap(tapFd, {
      onRecords: (records) => this.#fromBridge(records),
      onLoss: () => this.close("its tap was deleted"),
    });
    const reader = new RecordReader((type, body) => this.#fromPeer(type, body));
    socket.on("data", (piece: Buffer) => {
      this.#heard(piece.length);
      try {
        reader.push(piece);
      } catch (error) {
        this.close(messageOf(error));
      }
    });
    socket.on("error", (error) => this.close(messageOf(error)));
    for (const event of ["end", "close"]) socket.on(event, () => this.close("the other host has closed it"));
    socket.resume();
    this.#ping(true);
  }

  /** False on standby: MAC announcements pass, Ethernet frames do not. */
  get carries(): boolean {
    return this.#carries;
  }

  get isSilent(): boolean {
    return this.#silentTicks >= SILENT_TICKS;
  }

  /** The minimum of the recent round trips, which excludes most queueing delay. */
  get roundTripMs(): number | undefined {
    return this.#roundTripsMs.length === 0 ? undefined : Math.min(...this.#roundTripsMs);
  }

  report(): LinkReport {
    const { peer, isPeerTied, roundTripMs } = this;
    const state = this.isSilent ? "silent" : this.#carries ? "up" : "standby";
    const counts = { ...this.#counts, lateFrames: this.#queue.dropped };
    return { ...this.#handover, peer, isPeerTied, state, sinceMs: this.#sinceMs, roundTripMs, counts };
  }

  /** Ends standby: the link forwards Ethernet frames until it is closed. */
  carry(): void {
    this.#carries = true;
    this.tap.raiseCarrier();
    this.#changed();
  }

  /** Sends a record ahead of all waiting frames. It is never dropped. */
  send(urgent: Buffer): void {
    if (this.#isClosed) return;
    this.#counts.sentBytes += urgent.length;
    this.#socket.write(urgent);
    // Fail through the socket's asynchronous error: the caller may be in the middle of updating MAC claims.
    if (this.#socket.writableLength > UNSENT_BYTES_MAX)
      this.#socket.destroy(new Error("the other host has stopped reading from the network link"));
  }

  tick(isWanted: boolean): void {
    this.#ticks += 1;
    this.#silentTicks += 1;
    this.#unwantedTicks = isWanted ? 0 : this.#unwantedTicks + 1;
    if (this.#ticks % PING_EVERY_TICKS === 0) this.#ping(isWanted);
    if (this.#silentTicks === SILENT_TICKS) this.#changed();
    if (this.#silentTicks >= DEAD_TICKS) this.close("the other host does not answer");
    else if (this.#unwantedTicks >= UNWANTED_TICKS) this.close("neither host needs it");
  }

  close(reason: string): void {
    if (this.#isClosed) return;
    this.#isClosed = true;
    this.#carries = false;
    this.#socket.destroy();
    this.tap.close();
    this.#events.onClose(this, reason);
  }

  #changed(): void {
    this.#sinceMs = Date.now();
    this.#events.onStateChange();
  }

  #heard(bytes: number): void {
    const wasSilent = this.isSilent;
    this.#counts.receivedBytes += bytes;
    this.#silentTicks = 0;
    if (wasSilent) this.#changed();
  }

  #ping(isWanted: boolean): void {
    const body = Buffer.alloc(PING_BYTES);
    body[0] = Number(isWanted);
    body.writeDoubleBE(performance.now(), 1);
    this.send(record(RECORD.ping, body));
  }

  #fromBridge(records: readonly Buffer[]): void {
    if (!this.#carries) return;
    const nowMs = performance.now();
    for (const each of records) {
      const frame = each.subarray(HEAD_BYTES);
      if (frame.length < FRAME_BYTES_MIN) continue;
      if (!this.#events.maySend(frame)) this.#counts.staleFrames += 1;
      else if (isFlooded(frame) && !this.#floods.sent.allows(nowMs)) this.#counts.floodFrames += 1;
      else this.#queue.push(each, nowMs);
    }
    this.#sendFrames();
  }

  /** Sends queued frames, one write at a time. So the backlog stays in the queue, where frames can be dropped. */
  #sendFrames(): void {
    if (this.#isWriting || this.#isClosed) return;
    const nowMs = performance.now();
    const records: Buffer[] = [];
    let bytes = 0;
    while (bytes < WRITE_BYTES) {
      const next = this.#queue.take(nowMs);
      if (next === undefined) break;
      records.push(next);
      bytes += next.length;
    }
    if (bytes === 0) return;
    this.#isWriting = true;
    this.#counts.sentBytes += bytes;
    this.#socket.write(records.length === 1 ? records[0]! : Buffer.concat(records, bytes), () => {
      this.#isWriting = false;
      this.#sendFrames();
    });
  }

  /** Skips records of unknown types, which a later version may send. */
  #fromPeer(type: number, body: Buffer): void {
    if (this.#isClosed) return;
    if (type === RECORD.frame) this.#receive(body);
    else if (type === RECORD.claim) this.#events.onClaim(this, readClaim(body));
    else if (type === RECORD.release) this.#events.onRelease(this, readRelease(body));
    else if (type === RECORD.chosen) this.#events.onChosen(this);
    else if (type === RECORD.ping) {
      if (body[0] === 1) this.#unwantedTicks = 0;
      this.send(record(RECORD.pong, body.subarray(0, PING_BYTES)));
    } else if (type === RECORD.pong && body.length === PING_BYTES) {
      const roundTripMs = performance.now() - body.readDoubleBE(1);
      if (roundTripMs >= 0 && Number.isFinite(roundTripMs)) this.#roundTripsMs.push(roundTripMs);
      if (this.#roundTripsMs.length > ROUND_TRIPS_KEPT) this.#roundTripsMs.shift();
    }
  }

  #receive(frame: Buffer): void {
    if (!this.#carries || frame.length < FRAME_BYTES_MIN) return;
    if (!this.#events.mayReceive(this, frame)) this.#counts.staleFrames += 1;
    else if (!isFlooded(frame)) this.tap.write(frame);
    else if (!this.#floods.received.allows(performance.now())) this.#counts.floodFrames += 1;
    else if (!this.#events.isSecondCopy(this, frame)) this.tap.write(frame);
  }
}
