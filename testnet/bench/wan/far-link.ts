/**
 * Simulates a link between two distant hosts on this machine. Each host has a network namespace with one network
 * card, which is a tap. This process passes the frames from one tap to the other, as fast as the link's rate allows, and
 * after a delay. So TCP sees both; a relay that ends the connections would hide them. Needs root and `ip`.
 *
 * Frames wait for their turn in a queue of this process, like in a router's. A limit in the host's own kernel (`tc`) would
 * not do: TCP notices what waits in its own host, and hardly fills such a queue.
 *
 * Frames may be larger than on a real wire, because the kernel does not cut them between taps, as between virtual
 * machines.
 */

import { execFileSync } from "node:child_process";
import { closeSync, openSync, read, writeSync } from "node:fs";
import { systemCalls } from "../../../node/system/libc.ts";
import type { Place } from "../../harness/cluster.ts";

const TUNSETIFF = 0x400454ca;
const TUNSETOFFLOAD = 0x400454d0;
const TAP_FLAGS = 0x0002 | 0x1000 | 0x4000; // IFF_TAP, IFF_NO_PI, IFF_VNET_HDR
const OFFLOADS = 0x01 | 0x02 | 0x04; // TUN_F_CSUM, TUN_F_TSO4, TUN_F_TSO6
const POLLIN = 1;
const FRAMES_AT_ONCE = 64;
const NAME_BYTES = 16;
const REQUEST_BYTES = 40;
const FRAME_BYTES_MAX = 1 << 17;
/** The length of the router's queue, as the time that the link needs to send it, unless the options say otherwise. */
const QUEUE_MS = 100;
/**
 * If this process was busy, the link carries what it missed meanwhile, but at most as much as in this time. Otherwise, it
 * would carry less than its rate.
 */
const CATCH_UP_MS = 10;
/** A frame is at most so large that the link needs this long to send it, but has room for two packets at least. */
const FRAME_MS = 1;
const FRAME_BYTES_MIN = 3000;
/** The kernel makes no larger frames. */
const GSO_BYTES_MAX = 65_536;
export const TUNED_BUFFER_BYTES: number = 64 << 20;
const SUBNET = "10.213.78";

export type FarLinkOptions = {
  bitsPerSecond: number;
  roundTripMs: number;
  /** The share of frames that get lost, in each direction. */
  lossShare?: number;
  /** The length of the queue before the link, as the time that the link needs to send it. */
  queueMs?: number;
  /** The hosts' default algorithm for TCP's congestion control; this machine's own unless set. */
  congestionControl?: string | undefined;
};

type Calls = {
  ioctl(fd: number, request: number, argument: Buffer | number): number;
  /** Reads a frame if one is waiting, and returns its length. Never blocks. */
  readWaiting(fd: number, target: Buffer): number;
};

const tapCalls = systemCalls<Calls>((libc) => {
  const withBuffer = libc.func("int ioctl(int fd, unsigned long request, void *argument)");
  const withNumber = libc.func("int ioctl(int fd, unsigned long request, unsigned long argument)");
  const poll = libc.func("int poll(void *fds, unsigned long count, int timeout)");
  const readNow = libc.func("long read(int fd, void *target, size_t size)");
  const polled = Int32Array.of(0, POLLIN);
  return {
    readWaiting: (fd, target) =>
      poll(polled.fill(fd, 0, 1), 1, 0) > 0 ? Number(readNow(fd, target, target.length)) : 0,
    ioctl: (fd, request, argument) =>
      (typeof argument === "number" ? withNumber : withBuffer)(fd, request, argument) as number,
  };
});

export class FarLink {
  readonly #names: readonly [string, string];
  readonly #options: FarLinkOptions;
  readonly #prefix = `sjw${process.pid}`;
  readonly #onExit = (): void => this.stop();
  #taps: number[] = [];

  constructor(names: readonly [string, string], options: FarLinkOptions) {
    this.#names = names;
    this.#options = options;
  }

  start(): void {
    process.once("exit", this.#onExit);
    for (const name of this.#names) this.#taps.push(this.#addHost(name));
    const [one, other] = this.#taps as [number, number];
    carry(one, other, this.#options);
    carry(other, one, this.#options);
  }

  place(name: string): Place {
    return { ip: this.#address(name), within: ["ip", "netns", "exec", this.#namespaceOf(name)] };
  }

  /**
   * Runs `work` while both hosts allow TCP buffers of `TUNED_BUFFER_BYTES`, as an operator of a long link would set them.
   * Linux's defaults keep one connection from filling such a link.
   */
  async withTunedBuffers<T>(work: () => Promise<T>): Promise<T> {
    using restore = new DisposableStack();
    for (const name of this.#names) {
      const sysctl = (...args: string[]): string =>
        run("ip", ["netns", "exec", this.#namespaceOf(name), "sysctl", ...args]);
      for (const key of ["net.ipv4.tcp_rmem", "net.ipv4.tcp_wmem"]) {
        const [least, usual, most] = sysctl("-n", key).trim().split(/\s+/);
        sysctl("-w", `${key}=${least} ${usual} ${TUNED_BUFFER_BYTES}`);
        restore.defer(() => void sysctl("-w", `${key}=${least} ${usual} ${most}`));
      }
    }
    return await work();
  }

  /** Removes the namespaces together with the taps. All processes in them must have ended before. */
  stop(): void {
    process.off("exit", this.#onExit);
    for (const name of this.#names) {
      // Delete the card before its namespace. Otherwise, a read from its tap would not end as long as the namespace
      // exists.
      for (const removal of [
        ["-n", this.#namespaceOf(name), "link", "del", "eth0"],
        ["netns", "del", this.#namespaceOf(name)],
      ]) {
        try {
          run("ip", removal);
        } catch {
          // Ignore the error: the card or the namespace was never created.
        }
      }
    }
    for (const tap of this.#taps.splice(0)) closeSync(tap);
  }

  #addHost(name: string): number {
    const namespace = this.#namespaceOf(name);
    const card = `${this.#prefix}${this.#names.indexOf(name)}`;
    run("ip", ["netns", "add", namespace]);
    const tap = openTap(card);
    run("ip", ["link", "set", card, "netns", namespace, "name", "eth0"]);
    run("ip", ["-n", namespace, "link", "set", "lo", "up"]);
    run("ip", ["-n", namespace, "addr", "add", `${this.#address(name)}/24`, "dev", "eth0"]);
    run("ip", ["-n", namespace, "link", "set", "eth0", "up"]);
    const { bitsPerSecond, congestionControl } = this.#options;
    const gso = ["gso_max_size", `${frameBytesAt(bitsPerSecond)}`];
    run("ip", ["-n", namespace, "link", "set", "eth0", ...gso]);
    if (congestionControl !== undefined) {
      const setting = `net.ipv4.tcp_congestion_control=${congestionControl}`;
      run("ip", ["netns", "exec", namespace, "sysctl", "-w", setting]);
    }
    return tap;
  }

  #namespaceOf(name: string): string {
    return `${this.#prefix}-${name}`;
  }

  #address(name: string): string {
    return `${SUBNET}.${this.#names.indexOf(name as never) + 1}`;
  }
}

/** Returns the size of the largest frame that a host should hand to a link of this rate. */
export function frameBytesAt(bitsPerSecond: number): number {
  const frameBytes = Math.max(FRAME_BYTES_MIN, (bitsPerSecond / 8 / 1000) * FRAME_MS);
  return Math.floor(Math.min(GSO_BYTES_MAX, frameBytes));
}

/**
 * Creates a network card (a tap) and returns its other end as a file descriptor. Closing the descriptor removes the
 * card.
 */
export function openTap(name: string): number {
  const calls = tapCalls();
  if (calls === undefined) throw new Error("a far link needs Linux and the package koffi");
  const fd = openSync("/dev/net/tun", "r+");
  const request = Buffer.alloc(REQUEST_BYTES);
  request.write(name, "latin1");
  request.writeUInt16LE(TAP_FLAGS, NAME_BYTES);
  if (calls.ioctl(fd, TUNSETIFF, request) !== 0 || calls.ioctl(fd, TUNSETOFFLOAD, OFFLOADS) !== 0) {
    closeSync(fd);
    throw new Error(`no tap ${name} can be made: are you root?`);
  }
  return fd;
}

/**
 * Passes frames from one tap to the other, at the link's rate and after its delay, until the tap is removed. Drops frames
 * for which the queue has no room. The caller may change `link` meanwhile.
 */
export function carry(from: number, to: number, link: FarLinkOptions): void {
  /** When the link will have sent all frames in the queue. */
  let sentAtMs = 0;
  const queue: { dueMs: number; buffer: Buffer; length: number }[] = [];
  // With a new buffer for each frame, collecting garbage would take a large share of the cores from the hosts.
  const spare: Buffer[] = [];
  let isWaiting = false;
  const deliver = (): void => {
    isWaiting = false;
    const now = performance.now();
    while (queue.length > 0 && queue[0]!.dueMs <= now) {
      const { buffer, length } = queue.shift()!;
      pass(to, buffer, length);
      spare.push(buffer);
    }
    schedule();
  };
  const schedule = (): void => {
    if (isWaiting || queue.length === 0) return;
    isWaiting = true;
    setTimeout(deliver, Math.max(0, queue[0]!.dueMs - performance.now()));
  };
  let room: Buffer = Buffer.allocUnsafeSlow(FRAME_BYTES_MAX);
  const admit = (length: number): void => {
    const { bitsPerSecond, roundTripMs, lossShare = 0, queueMs = QUEUE_MS } = link;
    const bytesPerMs = bitsPerSecond / 8 / 1000;
    const now = performance.now();
    if (sentAtMs - now > queueMs || Math.random() < lossShare) return;
    sentAtMs = Math.max(sentAtMs, now - CATCH_UP_MS) + length / bytesPerMs;
    const arrivesAtMs = Math.max(sentAtMs, now) + roundTripMs / 2;
    queue.push({ dueMs: arrivesAtMs, buffer: room, length });
    room = spare.pop() ?? Buffer.allocUnsafeSlow(FRAME_BYTES_MAX);
  };
  const next = (): void =>
    read(from, room, 0, room.length, null, (error, length) => {
      if (error !== null) return;
      admit(length);
      // Take the frames that wait at once: a turn of the thread pool for each is too slow for small ones.
      for (let left = FRAMES_AT_ONCE; left > 0; left--) {
        const waiting = tapCalls()?.readWaiting(from, room) ?? 0;
        if (waiting <= 0) break;
        admit(waiting);
      }
      schedule();
      next();
    });
  next();
}

function pass(tap: number, buffer: Buffer, length: number): void {
  try {
    writeSync(tap, buffer, 0, length);
  } catch {
    // The other card is down, so the frame is lost, as on any network.
  }
}

function run(command: string, args: readonly string[]): string {
  const env = { ...process.env, PATH: `${process.env.PATH ?? ""}:/usr/sbin:/sbin` };
  return execFileSync(command, args, { stdio: ["ignore", "pipe", "pipe"], env, encoding: "utf8" });
}
