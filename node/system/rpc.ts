/**
 * Calls between the daemon's processes, over the channel that Node makes between a parent and its child.
 *
 * Each process can call methods of an object that the other one offers. A method is named by its path in that object,
 * such as `metadata.domains.get`. Parameters and results are copied by the structured clone, so bitmaps are sent as
 * bytes and never as objects. If the other process ends, every open call fails with RPC_LOST: its work may or may not
 * have been done. Later calls fail with RPC_CLOSED: they were never sent.
 */

import type { ChildProcess } from "node:child_process";
import { messageOf } from "../../protocol/errors.ts";

export type RpcPort = {
  post(message: unknown): void;
  onMessage(listener: (message: unknown) => void): void;
  onClose(listener: () => void): void;
};

export class RpcError extends Error {
  readonly code: string;
  readonly detail: unknown;

  constructor(code: string, message: string, options?: ErrorOptions & { detail?: unknown }) {
    super(message, options);
    this.name = "RpcError";
    this.code = code;
    this.detail = options?.detail;
  }
}

type Call = { kind: "call"; id: number; path: readonly string[]; args: readonly unknown[] };
type Answer =
  | { kind: "result"; id: number; value: unknown }
  | { kind: "error"; id: number; code: string; message: string; detail: unknown };
type Notice = { kind: "notice"; name: string; value: unknown };
type RpcMessage = Call | Answer | Notice;

/** The same type as `T`, except that all methods return promises, also those of objects inside it. */
type Remote<T> = {
  readonly [K in keyof T]: T[K] extends (...args: infer A) => infer R
    ? (...args: A) => Promise<Awaited<R>>
    : Remote<T[K]>;
};

export class Rpc {
  readonly #port: RpcPort;
  readonly #served: object;
  readonly #open = new Map<number, { resolve(value: unknown): void; reject(error: Error): void }>();
  readonly #listeners = new Map<string, (value: never) => void>();
  #nextId = 1;
  #closed = false;

  constructor(port: RpcPort, served: object) {
    this.#port = port;
    this.#served = served;
    port.onMessage((message) => this.#receive(message as RpcMessage));
    port.onClose(() => this.#lose());
  }

  /** Returns a proxy for the other process's object. Each method call is sent to that process. */
  remote<T extends object>(path: readonly string[] = []): Remote<T> {
    const call = (): void => undefined;
    return new Proxy(call, {
      get: (_target, name) => {
        // The proxy returns a method for every name except `then`. Otherwise `await` would treat it as a promise.
        if (typeof name !== "string" || name === "then") return undefined;
        return this.remote([...path, name]);
      },
      apply: (_target, _self, args: unknown[]) => this.#call(path, args),
    }) as unknown as Remote<T>;
  }

  /** Sends a message to the other process, without waiting for an answer. */
  notify(name: string, value: unknown): void {
    if (!this.#closed) this.#port.post({ kind: "notice", name, value } satisfies Notice);
  }

  onNotice<T>(name: string, listener: (value: T) => void): void {
    this.#listeners.set(name, listener as (value: never) => void);
  }

  #call(path: readonly string[], args: readonly unknown[]): Promise<unknown> {
    if (this.#closed) return Promise.reject(gone("RPC_CLOSED", path.join(".")));
    const id = this.#nextId++;
    return new Promise((resolve, reject) => {
      this.#open.set(id, { resolve, reject: (error) => reject(error) });
      this.#port.post({ kind: "call", id, path, args } satisfies Call);
    });
  }

  #receive(message: RpcMessage): void {
    switch (message.kind) {
      case "call":
        void this.#serve(message);
        return;
      case "notice":
        this.#listeners.get(message.name)?.(message.value as never);
        return;
      case "result":
        this.#open.get(message.id)?.resolve(message.value);
        this.#open.delete(message.id);
        return;
      case "error":
        this.#open
          .get(message.id)
          ?.reject(new RpcError(message.code, message.message, { detail: message.detail }));
        this.#open.delete(message.id);
        return;
    }
  }

  async #serve({ id, path, args }: Call): Promise<void> {
    try {
      const value = await invoke(this.#served, path, args);
      if (!this.#closed) this.#port.post({ kind: "result", id, value } satisfies Answer);
    } catch (error) {
      const { code = "INTERNAL", detail = factsOfSystem(error) } = error as {
        code?: string;
        detail?: unknown;
      };
      const message = messageOf(error);
      if (!this.#closed) this.#port.post({ kind: "error", id, code, message, detail } satisfies Answer);
    }
  }

  #lose(): void {
    this.#closed = true;
    for (const { reject } of this.#open.values()) reject(gone("RPC_LOST", "during a call"));
    this.#open.clear();
  }
}

/**
 * Returns the file path of a failed system call as its details. Unlike our own errors, system errors have no `detail`
 * field.
 */
export function factsOfSystem(error: unknown): { path: string } | undefined {
  const { path } = (error ?? {}) as { path?: unknown };
  return typeof path === "string" ? { path } : undefined;
}

async function invoke(served: object, path: readonly string[], args: readonly unknown[]): Promise<unknown> {
  let self: unknown = served;
  for (const name of path.slice(0, -1)) self = (self as Record<string, unknown>)[name];
  const method = (self as Record<string, unknown>)[path[path.length - 1]!];
  if (typeof method !== "function") throw new RpcError("RPC_NO_METHOD", `no method ${path.join(".")}`);
  return await method.apply(self, args);
}

function gone(code: "RPC_LOST" | "RPC_CLOSED", what: string): RpcError {
  return new RpcError(code, `the daemon's other process is gone (${what})`, { detail: {} });
}

/** Returns the channel between this process and its parent. */
export function parentPort(): RpcPort {
  return {
    post: (message) => process.send?.(message),
    onMessage: (listener) => process.on("message", listener),
    onClose: (listener) => process.on("disconnect", listener),
  };
}

/** Returns the channel between this process and its child. */
export function childPort(child: ChildProcess): RpcPort {
  return {
    post: (message) => {
      if (child.connected) child.send(message as object);
    },
    onMessage: (listener) => child.on("message", listener),
    onClose: (listener) => child.on("disconnect", listener),
  };
}
