/** The client side of the control socket: one connection, with any number of calls at a time. */

import { connect, type Socket } from "node:net";
import { messageOf, toError } from "../../protocol/errors.ts";
import { checkSocketPath } from "../config/socket-path.ts";
import { ApiError, controlError } from "../errors/control-errors.ts";
import { LineSplitter } from "../system/lines.ts";
import type { Api, ApiEvent, ApiMethod, ApiResponse, NamedHost } from "./api.ts";

/** Longest line that is read from the daemon. A list of a thousand VMs takes about 1 MiB. */
const RESPONSE_LINE_SIZE_MAX = 64 << 20;

export type CallOptions<M extends ApiMethod> = {
  onEvent?: (event: ApiEvent<M>) => void;
  /** The name or id of the host that is to carry the method out, if its contract lets the daemon forward it. */
  onHost?: string | undefined;
  /** Called before each event and before the result, if they come from another host. */
  onForwarded?: (host: NamedHost) => void;
  /**
   * Aborting this signal ends the client's wait for the answer. The daemon is not told, and continues with the call.
   * It notices only when the whole connection closes.
   */
  signal?: AbortSignal;
};

/** Returns an error to throw in place of the daemon's CONTROL_BAD_PARAMS, if it has a better one. */
type ExplainRefusal = (method: ApiMethod, params: unknown) => Promise<Error | undefined>;

type PendingCall = {
  method: ApiMethod;
  onEvent: (event: unknown) => void;
  onForwarded: ((host: NamedHost) => void) | undefined;
  resolve: (result: unknown) => void;
  reject: (error: Error) => void;
};

export class ControlClient {
  explainRefusal: ExplainRefusal | undefined;
  /** Called before each event and each result that comes from another host. */
  onForwarded: ((host: NamedHost) => void) | undefined;
  readonly #socket: Socket;
  readonly #lines = new LineSplitter(RESPONSE_LINE_SIZE_MAX);
  readonly #pending = new Map<number, PendingCall>();
  #nextId = 1;
  /** The reason why no more calls are possible. Set when the connection has ended. */
  #ended: Error | undefined;

  private constructor(socket: Socket) {
    this.#socket = socket;
    socket.on("data", (chunk: Buffer) => this.#read(chunk));
    // Ignore the error here. A "close" event follows, and its listener reports the lost connection to all
    // calls.
    socket.on("error", () => undefined);
    socket.on("close", () => this.#end(undefined));
  }

  /** Connects to the daemon. Throws CONTROL_NO_DAEMON or CONTROL_NOT_PERMITTED. */
  static async connect(options: { socketPath: string; signal?: AbortSignal }): Promise<ControlClient> {
    const { socketPath, signal } = options;
    checkSocketPath(socketPath);
    signal?.throwIfAborted();
    const socket = connect(socketPath);
    await new Promise<void>((resolve, reject) => {
      const onAbort = (): void => {
        socket.destroy();
        reject(signal?.reason);
      };
      signal?.addEventListener("abort", onAbort, { once: true });
      socket.once("connect", () => {
        signal?.removeEventListener("abort", onAbort);
        socket.removeAllListeners("error");
        resolve();
      });
      socket.once("error", (cause: NodeJS.ErrnoException) => {
        signal?.removeEventListener("abort", onAbort);
        reject(connectError(socketPath, cause));
      });
    });
    return new ControlClient(socket);
  }

  /**
   * Calls a method of the daemon. Rejects with the daemon's error as an ApiError, or with
   * CONTROL_CONNECTION_LOST.
   */
  async call<M extends ApiMethod>(
    method: M,
    params: Api[M]["params"],
    options: CallOptions<M> = {},
  ): Promise<Api[M]["result"]> {
    const { onEvent, onForwarded, onHost, signal } = options;
    signal?.throwIfAborted();
    if (this.#ended !== undefined) throw controlError({ code: "CONTROL_CONNECTION_LOST", method });
    const id = this.#nextId++;
    const answer = new Promise<unknown>((resolve, reject) => {
      const onAnyEvent = (event: unknown): void => onEvent?.(event as ApiEvent<M>);
      this.#pending.set(id, { method, onEvent: onAnyEvent, onForwarded, resolve, reject });
    });
    const onAbort = (): void => this.#pending.get(id)?.reject(signal?.reason);
    signal?.addEventListener("abort", onAbort, { once: true });
    this.#socket.write(
      `${JSON.stringify({ id, method, params: onHost === undefined ? params : { ...params, onHost } })}\n`,
    );
    try {
      return (await answer) as Api[M]["result"];
    } catch (error) {
      if (!(error instanceof ApiError) || error.code !== "CONTROL_BAD_PARAMS") throw error;
      throw (await this.explainRefusal?.(method, params)) ?? error;
    } finally {
      this.#pending.delete(id);
      signal?.removeEventListener("abort", onAbort);
    }
  }

  /**
   * Closes the connection when all requests are sent. The daemon continues its work on them. May be called more than
   * once.
   */
  async close(): Promise<void> {
    if (this.#socket.closed) return;
    const closed = new Promise<void>((resolve) => this.#socket.once("close", () => resolve()));
    this.#socket.end(() => this.#socket.destroy());
    await closed;
  }

  #read(chunk: Buffer): void {
    try {
      for (const line of this.#lines.push(chunk)) this.#take(JSON.parse(Buffer.from(line).toString()));
    } catch (cause) {
      const reason = messageOf(cause);
      this.#end(controlError({ code: "CONTROL_BAD_RESPONSE", reason }, { cause }));
    }
  }

  #take(response: ApiResponse): void {
    if (response.id === null) {
      this.#end(new ApiError(response.error));
      return;
    }
    // The call is no longer pending if the client has aborted it.
    const pending = this.#pending.get(response.id);
    if (pending === undefined) return;
    if (response.forwardedTo !== undefined && !("error" in response)) {
      this.onForwarded?.(response.forwardedTo);
      pending.onForwarded?.(response.forwardedTo);
    }
    if ("event" in response) deliver(pending, response.event);
    else if ("result" in response) pending.resolve(response.result);
    else pending.reject(new ApiError(response.error));
  }

  #end(reason: Error | undefined): void {
    this.#ended ??= reason ?? new Error("the connection is closed");
    this.#socket.destroy();
    for (const { method, reject } of this.#pending.values()) {
      reject(reason ?? controlError({ code: "CONTROL_CONNECTION_LOST", method }));
    }
    this.#pending.clear();
  }
}

/** Passes an event to the call's listener. If the listener throws, only this call ends. */
function deliver(call: PendingCall, event: unknown): void {
  try {
    call.onEvent(event);
  } catch (cause) {
    call.reject(toError(cause));
  }
}

function connectError(socketPath: string, cause: NodeJS.ErrnoException): ApiError {
  if (cause.code === "EACCES" || cause.code === "EPERM") {
    return controlError({ code: "CONTROL_NOT_PERMITTED", socketPath }, { cause });
  }
  const reason = cause.code ?? cause.message;
  return controlError({ code: "CONTROL_NO_DAEMON", socketPath, reason }, { cause });
}
