/**
 * A connection between two daemons that a scenario can break. It is a TCP relay that can be cut, stalled, healed and
 * slowed down, and that counts its bytes. It does not interpret them.
 *
 *    heal()   (the state at the start) every connection is relayed in both directions, with back-pressure
 *    stall()  connections stay open and new ones are accepted, but no byte moves, as with a broken switch
 *    cut()    every connection is reset and new ones are refused, as with a pulled cable
 */

import { connect, createServer, type Server, type Socket } from "node:net";

export type LinkState = "up" | "stalled" | "cut";

export type LinkProxyOptions = {
  /** The port on 127.0.0.1 on which the relay listens; with 0 the system chooses one. */
  port?: number;
  targetPort: number;
  /** How many bytes per second may go in each direction, for all connections together. */
  bytesPerSecondMax?: number;
};

/** How many bytes were relayed, as seen by the host that opened the connection. */
export type LinkBytes = { sent: number; received: number };

export class LinkProxy {
  readonly #targetPort: number;
  readonly #flows = new Set<Flow>();
  readonly #bytes: LinkBytes = { sent: 0, received: 0 };
  readonly #pace: { sent: Pace; received: Pace };
  #server: Server | undefined;
  #port: number;
  #state: LinkState = "up";

  constructor({ port = 0, targetPort, bytesPerSecondMax }: LinkProxyOptions) {
    this.#port = port;
    this.#targetPort = targetPort;
    this.#pace = { sent: new Pace(bytesPerSecondMax), received: new Pace(bytesPerSecondMax) };
  }

  get port(): number {
    return this.#port;
  }

  get state(): LinkState {
    return this.#state;
  }

  /** How many connections are open now. */
  get connections(): number {
    return this.#flows.size;
  }

  bytes(): LinkBytes {
    return { ...this.#bytes };
  }

  async start(): Promise<void> {
    const server = createServer({ allowHalfOpen: true, pauseOnConnect: true }, (socket) =>
      this.#accept(socket),
    );
    await new Promise<void>((resolve, reject) => {
      server.once("error", reject);
      // Listen on the same port as before, so that the relay's address stays the same.
      server.listen({ host: "127.0.0.1", port: this.#port }, () => {
        server.off("error", reject);
        resolve();
      });
    });
    this.#port = (server.address() as { port: number }).port;
    this.#server = server;
  }

  /** Closes the relay and all its connections. May be called more than once. */
  async stop(): Promise<void> {
    await this.#reset();
  }

  async cut(): Promise<void> {
    this.#state = "cut";
    await this.#reset();
  }

  async stall(): Promise<void> {
    this.#state = "stalled";
    for (const flow of this.#flows) flow.stall();
    if (this.#server === undefined) await this.start();
  }

  async heal(): Promise<void> {
    this.#state = "up";
    if (this.#server === undefined) await this.start();
    for (const flow of this.#flows) flow.heal();
  }

  /** Sets the limit of bytes per second for each direction; undefined removes it. */
  limit(bytesPerSecondMax: number | undefined): void {
    this.#pace.sent.bytesPerSecondMax = bytesPerSecondMax;
    this.#pace.received.bytesPerSecondMax = bytesPerSecondMax;
  }

  #accept(inner: Socket): void {
    const flow = new Flow(inner, {
      targetPort: this.#targetPort,
      pace: this.#pace,
      count: (direction, bytes) => {
        this.#bytes[direction] += bytes;
      },
      ended: () => this.#flows.delete(flow),
    });
    this.#flows.add(flow);
    if (this.#state === "up") flow.heal();
  }

  async #reset(): Promise<void> {
    const server = this.#server;
    this.#server = undefined;
    const closed = server === undefined ? undefined : new Promise((resolve) => server.close(resolve));
    for (const flow of this.#flows) flow.reset();
    await closed;
  }
}

type Direction = keyof LinkBytes;

type FlowParts = {
  targetPort: number;
  pace: Record<Direction, Pace>;
  count(direction: Direction, bytes: number): void;
  ended(): void;
};

/** One relayed connection. It starts stalled, and connects to the other side only when bytes may move. */
class Flow {
  readonly #inner: Socket;
  readonly #deps: FlowParts;
  #outer: Socket | undefined;
  #halves: readonly Half[] = [];

  constructor(inner: Socket, deps: FlowParts) {
    this.#inner = inner;
    this.#deps = deps;
    inner.setNoDelay(true);
    inner.on("error", () => this.reset());
    inner.on("close", () => this.#innerClosed());
  }

  stall(): void {
    for (const half of this.#halves) half.stop("stall");
  }

  heal(): void {
    if (this.#inner.destroyed) return;
    if (this.#outer === undefined) this.#dial();
    for (const half of this.#halves) half.go("stall");
  }

  reset(): void {
    // Reset both sides, like a broken cable: neither end may take this for an orderly end.
    this.#inner.resetAndDestroy();
    this.#outer?.resetAndDestroy();
    if (this.#outer === undefined) this.#deps.ended();
  }

  #dial(): void {
    const { targetPort, pace, count } = this.#deps;
    const outer = connect({ host: "127.0.0.1", port: targetPort, allowHalfOpen: true });
    this.#outer = outer;
    outer.setNoDelay(true);
    outer.on("error", () => this.reset());
    outer.on("close", () => {
      if (!this.#inner.destroyed && this.#inner.writable) this.#inner.resetAndDestroy();
      if (this.#inner.destroyed) this.#deps.ended();
    });
    this.#halves = [
      new Half(this.#inner, outer, { pace: pace.sent, count: (bytes) => count("sent", bytes) }),
      new Half(outer, this.#inner, { pace: pace.received, count: (bytes) => count("received", bytes) }),
    ];
    outer.pause();
    outer.once("connect", () => {
      for (const half of this.#halves) half.go("dial");
    });
  }

  #innerClosed(): void {
    if (this.#outer !== undefined && !this.#outer.destroyed && this.#outer.writable)
      this.#outer.resetAndDestroy();
    if (this.#outer === undefined || this.#outer.destroyed) this.#deps.ended();
  }
}

type Reason = "dial" | "stall" | "drain" | "pace";

/**
 * One direction of a connection. It reads only while the relay is not stalled, the speed limit allows it, and the
 * receiver keeps up.
 */
class Half {
  readonly #from: Socket;
  readonly #stopped = new Set<Reason>(["dial", "stall"]);

  constructor(from: Socket, to: Socket, { pace, count }: { pace: Pace; count(bytes: number): void }) {
    this.#from = from;
    from.on("data", (chunk: Buffer) => {
      count(chunk.length);
      if (!to.write(chunk)) this.stop("drain");
      const waitMs = pace.spend(chunk.length);
      if (waitMs === 0) return;
      this.stop("pace");
      setTimeout(() => this.go("pace"), waitMs).unref();
    });
    // Pause the stream, because attaching a "data" listener has started it.
    from.pause();
    from.on("end", () => to.end());
    to.on("drain", () => this.go("drain"));
  }

  stop(reason: Reason): void {
    this.#stopped.add(reason);
    this.#from.pause();
  }

  go(reason: Reason): void {
    this.#stopped.delete(reason);
    if (this.#stopped.size === 0) this.#from.resume();
  }
}

/**
 * A timer waits at least a millisecond, and a fast line carries a chunk of 64 KiB in about that time or less. So such a
 * line makes up for the time by which a timer was late. Otherwise none would carry more than some 50 MB/s.
 */
const FAST_LINE = { bytesPerSecond: 50e6, catchUpMs: 5 };

/** Limits the speed: computes when a line with the given rate would have sent all bytes so far. */
class Pace {
  bytesPerSecondMax: number | undefined;
  #freeAtMs = 0;

  constructor(bytesPerSecondMax: number | undefined) {
    this.bytesPerSecondMax = bytesPerSecondMax;
  }

  /** Adds these bytes. Returns how many milliseconds to wait before sending more. */
  spend(bytes: number): number {
    if (this.bytesPerSecondMax === undefined) return 0;
    const now = performance.now();
    const earliestMs = this.bytesPerSecondMax > FAST_LINE.bytesPerSecond ? now - FAST_LINE.catchUpMs : now;
    this.#freeAtMs = Math.max(this.#freeAtMs, earliestMs) + (bytes * 1000) / this.bytesPerSecondMax;
    return Math.max(0, this.#freeAtMs - now);
  }
}
