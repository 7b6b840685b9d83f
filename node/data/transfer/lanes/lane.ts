/** The main thread's handle of one lane: a TCP connection whose bytes only `lane-thread.ts` touches. */

import { closeSync } from "node:fs";
import type { Socket } from "node:net";
import type { EventLoopUtilization } from "node:perf_hooks";
import type { Worker } from "node:worker_threads";
import { messageOf } from "../../../../protocol/errors.ts";
import { threadProgram } from "../../../../storage/blocks/thread-program.ts";
import { descriptorCalls, descriptorOf } from "../../../system/descriptors.ts";
import { renewed } from "../../../transport/meeting/sockets.ts";
import type { Pace } from "../../../transport/network.ts";
import { PaceMeter } from "../../../transport/pace.ts";
import { tcpInfo } from "../../../transport/socket-options.ts";
import { sendSteadily } from "../../../transport/steady-sending.ts";
import type { FromThread, ThreadStart, ToThread } from "./wire.ts";

const startThread = threadProgram("lane-thread", import.meta.url);

export class Lane {
  /** Resolves after the handshake. Rejects if the lane ends before. */
  readonly ready: Promise<void>;
  /** Resolves when the thread has exited, with the reason if the lane failed. No message arrives after that. */
  readonly exited: Promise<string | undefined>;
  onMessage: (message: FromThread) => void = () => {};
  /** Never read or written: it is only for the kernel's options and measurements. */
  readonly #socket: Socket;
  readonly #thread: Worker;
  readonly #meter = new PaceMeter();
  #used: EventLoopUtilization | undefined;

  /** Takes ownership of the socket, even if the constructor throws. */
  constructor(socket: Socket, start: Omit<ThreadStart, "fd">) {
    this.#socket = renewed(socket);
    let fd: number | undefined;
    try {
      sendSteadily(this.#socket);
      fd = descriptorCalls()!.duplicate(descriptorOf(this.#socket));
      // Copy the key: passing a view to the worker would clone its whole underlying buffer.
      const workerData: ThreadStart = { ...start, key: Uint8Array.from(start.key), fd };
      this.#thread = startThread({ workerData, name: "lane" });
    } catch (error) {
      if (fd !== undefined) closeSync(fd);
      this.#socket.destroy();
      throw error;
    }
    const ready = Promise.withResolvers<void>();
    this.ready = ready.promise;
    this.ready.catch(() => undefined);
    this.exited = this.#follow(fd, ready);
  }

  /** Sends a message to the thread. A frame's buffer, or a spare buffer, is transferred rather than copied. */
  post(message: ToThread): void {
    const buffer = message.type === "frame" ? message.buffer : message.type === "taken" && message.spare;
    this.#thread.postMessage(message, buffer ? [buffer] : []);
  }

  /** Cuts the lane. Its thread never blocks, so it exits at once. */
  stop(): void {
    this.post({ type: "stop" });
  }

  pace(): Pace | undefined {
    return this.#meter.read(tcpInfo(this.#socket));
  }

  /** Returns for which share of the time since the last call the thread was busy. */
  takeLoad(): number {
    const { performance } = this.#thread;
    const { utilization } = performance.eventLoopUtilization(this.#used);
    this.#used = performance.eventLoopUtilization();
    return utilization || 0;
  }

  async #follow(fd: number, ready: PromiseWithResolvers<void>): Promise<string | undefined> {
    let hasStarted = false;
    let reason: string | undefined = "the connection's thread has ended";
    this.#thread.on("message", (message: FromThread) => {
      if (message.type === "started") hasStarted = true;
      else if (message.type === "ready") ready.resolve();
      else if (message.type === "ended") reason = undefined;
      else if (message.type === "failed") reason = message.reason;
      else this.onMessage(message);
    });
    this.#thread.on("error", (error) => {
      reason = messageOf(error);
    });
    await new Promise((resolve) => this.#thread.once("exit", resolve));
    if (!hasStarted) closeSync(fd);
    this.#socket.destroy();
    ready.reject(new Error(reason));
    return reason;
  }
}
