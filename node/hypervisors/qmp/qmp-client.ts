/**
 * A client of QMP, the QEMU Machine Protocol: one JSON object per line over a unix socket.
 *
 *     ◀── {"QMP": {"version": …}}                          greeting
 *     ──▶ {"execute": "qmp_capabilities", "id": "Zk3x1"}
 *     ◀── {"return": {}, "id": "4f…-1"}
 *     ──▶ {"execute": …, "arguments": …, "id": n}          in any number; QEMU does them in order
 *     ◀── {"return": …, "id": n} | {"error": …, "id": n}
 *     ◀── {"event": …, "data": …, "timestamp": …}          at any time
 *
 * A QMP socket serves one client at a time: `QmpConnections` shares it among the parts of this process.
 */

import { randomBytes } from "node:crypto";
import { connect, Socket } from "node:net";
import type { Duplex } from "node:stream";
import { messageOf } from "../../../protocol/errors.ts";
import { descriptorCalls } from "../../system/descriptors.ts";
import { isRecord } from "../../system/json-object.ts";
import { LineSplitter } from "../../system/lines.ts";
import type { QmpArguments, QmpCommandName, QmpReturn } from "./commands.ts";
import { QmpError } from "./errors.ts";
import { JobBarrier, NODE_QUERIES } from "./job-barrier.ts";

export { ignoreRefusal } from "./errors.ts";

/** Longest line that QEMU may send. The list of all block nodes of a large machine has some hundred kilobytes. */
const LINE_SIZE_MAX = 16 * 1024 * 1024;
/** Longest wait for QEMU's greeting. It comes at once, unless QEMU is busy with another client. */
const GREETING_TIMEOUT_MS = 5_000;
/**
 * A command with a descriptor cannot be sent while the socket is full, because QEMU has not read earlier commands. It
 * is then tried again after this delay.
 */
const ROOM_POLL_MS = 5;

export type QmpEvent = {
  event: string;
  data: Readonly<Record<string, unknown>>;
  /** From QEMU's clock: milliseconds since 1970. */
  timestampMs: number;
};

export type QmpVersion = { major: number; minor: number; micro: number };

export type QmpConnectOptions = {
  greetingTimeoutMs?: number;
  lineSizeMax?: number;
  signal?: AbortSignal;
  /**
   * Opens the connection through another program that owns QEMU's socket and forwards our commands. Such a connection
   * cannot pass file descriptors.
   */
  open?(path: string): Duplex;
};

type Waiting = { command: string; resolve: (value: unknown) => void; reject: (error: QmpError) => void };
/** A command as it is sent to QEMU, and the file descriptor that is sent with it, if there is one. */
type Request = { line: string; descriptor: number | undefined };
type Listener = (event: QmpEvent) => void;

export class QmpClient {
  readonly path: string;
  readonly #socket: Duplex;
  readonly #waiting = new Map<string, Waiting>();
  readonly #listeners = new Set<Listener>();
  readonly #greeted = Promise.withResolvers<QmpVersion>();
  readonly #lossListeners = new Set<(loss: QmpError) => void>();
  /** Requests that cannot be sent yet, because bytes before them have not left this process. */
  readonly #unsent: Request[] = [];
  readonly #jobs = new JobBarrier(this);
  #version: QmpVersion | undefined;
  #loss: QmpError | undefined;
  #errno: string | undefined;
  /**
   * The ids of this client's commands begin with this. It is unique per client, because QEMU sends a disconnected
   * client's replies to the next one. It is short, like everything sent here, because QEMU reads byte by byte, with
   * two system calls for each (100 bytes take it 1 ms).
   */
  readonly #idPrefix = randomBytes(3).toString("base64url");
  #commands = 0;

  private constructor(path: string, socket: Duplex, lineSizeMax: number) {
    this.path = path;
    this.#socket = socket;
    const lines = new LineSplitter(lineSizeMax);
    socket.on("data", (chunk: Buffer) => {
      try {
        for (const line of lines.push(chunk)) this.#take(line);
      } catch (error) {
        this.#lose(new QmpError({ code: "QMP_BAD_PEER", path, reason: reasonOf(error) }, { cause: error }));
      }
    });
    socket.on("error", (error: NodeJS.ErrnoException) => {
      this.#errno = error.code;
      this.#ended(error.message);
    });
    socket.once("close", () => this.#ended("QEMU closed it"));
    // Only `connect` waits for the greeting; after that the rejection has no listener.
    this.#greeted.promise.catch(() => {});
  }

  /** Resolves when QEMU accepts commands. Throws QMP_UNREACHABLE, QMP_BAD_PEER. */
  static connect(path: string, options: QmpConnectOptions = {}): Promise<QmpClient> {
    return QmpClient.#connect(path, options, { wasReset: false });
  }

  static async #connect(
    path: string,
    options: QmpConnectOptions,
    { wasReset }: { wasReset: boolean },
  ): Promise<QmpClient> {
    const socket = (options.open ?? connect)(path);
    const client = new QmpClient(path, socket, options.lineSizeMax ?? LINE_SIZE_MAX);
    const timeoutMs = options.greetingTimeoutMs ?? GREETING_TIMEOUT_MS;
    const unreachable = (reason: string): void =>
      client.#lose(new QmpError({ code: "QMP_UNREACHABLE", path, reason, isAbsent: false }));
    const timer = setTimeout(
      () => unreachable(`QEMU did not answer within ${timeoutMs} ms; another client may hold its QMP socket`),
      timeoutMs,
    );
    const aborted = (): void => unreachable("the attempt was given up");
    options.signal?.addEventListener("abort", aborted, { once: true });
    try {
      options.signal?.throwIfAborted();
      client.#version = await client.#greeted.promise;
      await client.execute("qmp_capabilities");
      return client;
    } catch (error) {
      client.close();
      if (error instanceof QmpError && error.code !== "QMP_CLOSED") throw error;
      // A QEMU that dies resets the connections that wait at its socket. Only a new one shows whether it is gone.
      if (client.#errno === "ECONNRESET" && !wasReset)
        return QmpClient.#connect(path, options, { wasReset: true });
      const isAbsent = ["ENOENT", "ECONNREFUSED"].includes(client.#errno ?? "");
      const reason = reasonOf(error);
      throw new QmpError({ code: "QMP_UNREACHABLE", path, reason, isAbsent }, { cause: error });
    } finally {
      clearTimeout(timer);
      options.signal?.removeEventListener("abort", aborted);
    }
  }

  /** QEMU's version, from its greeting. */
  get version(): QmpVersion {
    return this.#version!;
  }

  get isClosed(): boolean {
    return this.#loss !== undefined;
  }

  /**
   * Runs a command. Throws QMP_ERROR with QEMU's own text if it fails. Throws QMP_CLOSED if the connection ends first: it is
   * then not known whether the command was carried out. A query of block nodes may throw VBD_BUSY: see job-barrier.ts.
   */
  execute<Name extends QmpCommandName>(command: Name, ...args: QmpArguments<Name>): Promise<QmpReturn<Name>> {
    const send = (): Promise<QmpReturn<Name>> => this.#request(undefined, command, ...args);
    if (command === "blockdev-create") return this.#jobs.reserve(Object(args[0])["job-id"], send);
    return NODE_QUERIES.includes(command) && !this.#jobs.isIdle ? this.#jobs.run(send) : send();
  }

  /**
   * Does the same as `execute`, and gives QEMU a copy of the file descriptor `descriptor`, for commands that take
   * one. The caller closes its own descriptor, but only after the promise has settled.
   */
  executeWith<Name extends QmpCommandName>(
    descriptor: number,
    command: Name,
    ...args: QmpArguments<Name>
  ): Promise<QmpReturn<Name>> {
    return this.#request(descriptor, command, ...args);
  }

  #request<Name extends QmpCommandName>(
    descriptor: number | undefined,
    command: Name,
    ...args: QmpArguments<Name>
  ): Promise<QmpReturn<Name>> {
    if (this.#loss !== undefined) return Promise.reject(this.#closedDuring(command));
    const id = `${this.#idPrefix}${++this.#commands}`;
    return new Promise((resolve, reject) => {
      this.#waiting.set(id, { command, resolve: (value) => resolve(value as QmpReturn<Name>), reject });
      const request = { execute: command, ...(args.length > 0 ? { arguments: args[0] } : {}), id };
      this.#unsent.push({ line: `${JSON.stringify(request)}\n`, descriptor });
      this.#send();
    });
  }

  /** Sends the waiting requests in order, as far as that is possible now. */
  #send(): void {
    for (let next = this.#unsent[0]; next !== undefined; next = this.#unsent[0]) {
      const { line, descriptor } = next;
      if (descriptor === undefined) this.#socket.write(line);
      else if (!this.#sendWith(line, descriptor)) {
        setTimeout(() => this.#send(), ROOM_POLL_MS);
        return;
      }
      this.#unsent.shift();
    }
  }

  /**
   * Sends a command together with a descriptor, in one system call. Returns false if that is not possible yet,
   * because Node still holds earlier bytes back.
   */
  #sendWith(line: string, descriptor: number): boolean {
    if (!(this.#socket instanceof Socket)) throw new Error("no file descriptor can be passed to this QEMU");
    if (this.#socket.connecting || this.#socket.writableLength > 0) return false;
    // `_handle` is not public, but Node offers no other way to a connection's descriptor.
    const { _handle: handle } = this.#socket as unknown as { _handle?: { fd: number } };
    try {
      return descriptorCalls()!.send(handle!.fd, Buffer.from(line), descriptor);
    } catch (error) {
      this.#ended(reasonOf(error));
      return true;
    }
  }

  /**
   * Calls `listener` with every event, in QEMU's order and before the reply that follows it. Returns a function that removes
   * the listener.
   */
  onEvent(listener: Listener): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /**
   * Calls `listener` once when the connection ends; at once if it has ended already. Returns a function that removes the
   * listener.
   */
  onLoss(listener: (loss: QmpError) => void): () => void {
    if (this.#loss !== undefined) listener(this.#loss);
    else this.#lossListeners.add(listener);
    return () => this.#lossListeners.delete(listener);
  }

  /**
   * Waits for the next event with this name that `matches` accepts. Call it before the command that causes the event, so
   * that the event is not missed. Rejects with QMP_CLOSED when the connection ends, and with the signal's reason.
   */
  nextEvent(
    name: string,
    { matches, signal }: { matches?: (data: QmpEvent["data"]) => boolean; signal?: AbortSignal } = {},
  ): Promise<QmpEvent> {
    const { promise, resolve, reject } = Promise.withResolvers<QmpEvent>();
    const aborted = (): void => reject(signal?.reason);
    const remove = this.onEvent((event) => {
      if (event.event === name && (matches === undefined || matches(event.data))) resolve(event);
    });
    if (signal?.aborted) aborted();
    signal?.addEventListener("abort", aborted, { once: true });
    const removeLoss = this.onLoss(() => reject(this.#closedDuring(`the wait for ${name}`)));
    return promise.finally(() => {
      remove();
      removeLoss();
      signal?.removeEventListener("abort", aborted);
    });
  }

  /** Closes the connection; QEMU runs on. Idempotent. */
  close(): void {
    this.#ended("Sojourn closed it");
  }

  #take(line: Uint8Array): void {
    const message: unknown = JSON.parse(Buffer.from(line).toString("utf8"));
    if (!isRecord(message)) throw new Error("a line from QEMU is not an object in JSON");
    if (isRecord(message.QMP)) this.#greeted.resolve(versionOf(message.QMP));
    else if (typeof message.event === "string") this.#emit(eventOf(message.event, message));
    else this.#settle(message);
  }

  #settle(message: Record<string, unknown>): void {
    const { error, id } = message;
    // A reply without an id means that QEMU could not parse our request.
    if (typeof id !== "string")
      throw new Error(`QEMU sent a reply without an id: ${JSON.stringify(error ?? null)}`);
    const waiting = this.#waiting.get(id);
    if (waiting === undefined) return;
    this.#waiting.delete(id);
    const { command } = waiting;
    if (isRecord(error)) {
      const detail = { class: String(error.class), description: String(error.desc) };
      waiting.reject(new QmpError({ code: "QMP_ERROR", command, ...detail }));
    } else waiting.resolve(message.return);
  }

  #emit(event: QmpEvent): void {
    this.#jobs.hear(event);
    for (const listener of [...this.#listeners]) listener(event);
  }

  #ended(reason: string): void {
    this.#lose(new QmpError({ code: "QMP_CLOSED", path: this.path, operation: "the connection", reason }));
  }

  #lose(loss: QmpError): void {
    if (this.#loss !== undefined) return;
    this.#loss = loss;
    this.#socket.destroy();
    this.#greeted.reject(loss);
    for (const { command, reject } of this.#waiting.values()) reject(this.#closedDuring(command));
    this.#waiting.clear();
    this.#unsent.length = 0;
    for (const listener of this.#lossListeners) listener(loss);
    this.#lossListeners.clear();
  }

  #closedDuring(operation: string): QmpError {
    const loss = this.#loss!;
    if (loss.detail.code !== "QMP_CLOSED") return loss;
    return new QmpError({ ...loss.detail, operation }, { cause: loss });
  }
}

function eventOf(event: string, message: Record<string, unknown>): QmpEvent {
  const { data, timestamp } = message;
  const stamp = isRecord(timestamp) ? timestamp : {};
  const timestampMs = Number(stamp.seconds) * 1000 + Number(stamp.microseconds) / 1000;
  return { event, data: isRecord(data) ? data : {}, timestampMs };
}

function versionOf(greeting: Record<string, unknown>): QmpVersion {
  const version = isRecord(greeting.version) ? greeting.version : {};
  const qemu = isRecord(version.qemu) ? version.qemu : {};
  const numberOf = (field: string): number => Number(qemu[field] ?? 0);
  return { major: numberOf("major"), minor: numberOf("minor"), micro: numberOf("micro") };
}

function reasonOf(error: unknown): string {
  if (error instanceof QmpError && "reason" in error.detail) return error.detail.reason;
  return messageOf(error);
}
