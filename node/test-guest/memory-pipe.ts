/** The sockets through which a guest process sends and receives memory streams. Each accepts one connection. */

import { unlinkSync } from "node:fs";
import { createServer, type Server, type Socket } from "node:net";
import { quietly } from "../../protocol/errors.ts";
import { badStream } from "../hypervisors/errors.ts";
import { listening } from "../system/listening.ts";
import { MemoryDecoder } from "./memory-stream.ts";

export type StreamPipe = {
  /** Resolves when the reader has room for more; rejects if the reader has gone. */
  send: (bytes: Buffer) => Promise<void>;
  closed: Promise<void>;
  close: () => void;
};

/** Listens for the reader of an outgoing stream. `send` waits until it has connected. */
export async function acceptOne(path: string): Promise<StreamPipe> {
  const one = await listenForOne(path);
  return {
    send: async (bytes) => {
      const socket = await one.socket;
      if (socket.destroyed) throw gone();
      const { promise, resolve, reject } = Promise.withResolvers<void>();
      const onClose = (): void => reject(gone());
      socket.once("close", onClose);
      // The callback is called when the kernel has taken the bytes, so this process holds at most one chunk.
      socket.write(bytes, () => resolve());
      await promise.finally(() => socket.off("close", onClose));
    },
    closed: one.closed,
    close: one.close,
  };
}

export type IncomingPipe = {
  /** Resolves when exactly `memoryBytes` have arrived and are a complete state; rejects if they cannot become one. */
  loaded: (memoryBytes: number) => Promise<void>;
  readonly totalBytes: number;
  closed: Promise<void>;
  close: () => void;
};

/** Listens for the writer of an incoming stream, and applies its data to `memory` as it arrives. */
export async function receiveMemory({
  path,
  memory,
  onData,
}: {
  path: string;
  memory: Buffer;
  /** Called before received data changes the memory. */
  onData: () => void;
}): Promise<IncomingPipe> {
  const decoder = new MemoryDecoder(memory);
  const one = await listenForOne(path);
  let failure: Error | undefined;
  let changed = Promise.withResolvers<void>();
  const notify = (): void => {
    changed.resolve();
    changed = Promise.withResolvers<void>();
  };
  void one.socket.then(
    (socket) =>
      socket.on("data", (data: Buffer) => {
        try {
          onData();
          if (!failure) decoder.push(data);
        } catch (error) {
          failure = error as Error;
          // Keep reading instead of closing: the writer should get the reason from `loaded`, not a broken pipe.
        }
        notify();
      }),
    () => {},
  );
  void one.closed.then(() => {
    failure ??= badStream("the memory stream ended too early");
    notify();
  });
  return {
    loaded: async (memoryBytes) => {
      while (!failure && decoder.totalBytes < memoryBytes) await changed.promise;
      if (failure && !(decoder.isWhole && decoder.totalBytes === memoryBytes)) throw failure;
      if (decoder.totalBytes > memoryBytes) throw badStream("the memory stream is longer than announced");
      if (!decoder.isWhole) throw badStream("the memory stream ends before it is complete");
    },
    get totalBytes() {
      return decoder.totalBytes;
    },
    closed: one.closed,
    close: one.close,
  };
}

type One = { socket: Promise<Socket>; closed: Promise<void>; close: () => void };

async function listenForOne(path: string): Promise<One> {
  const accepted = Promise.withResolvers<Socket>();
  const closed = Promise.withResolvers<void>();
  accepted.promise.catch(() => {});
  const server: Server = createServer((socket) => {
    server.close();
    socket.on("error", () => socket.destroy());
    // The reader of an outgoing stream sends nothing, but its end is noticed only if we read.
    socket.resume();
    socket.once("end", () => socket.destroy());
    socket.once("close", () => closed.resolve());
    accepted.resolve(socket);
  });
  server.maxConnections = 1;
  await listening(server, { path });
  const close = (): void => {
    server.close();
    accepted.reject(gone());
    void accepted.promise.then(
      (socket) => socket.destroy(),
      () => closed.resolve(),
    );
  };
  void accepted.promise.then(
    () => unlinkQuietly(path),
    () => unlinkQuietly(path),
  );
  return { socket: accepted.promise, closed: closed.promise, close };
}

function unlinkQuietly(path: string): void {
  // Closing the server may have removed the file already.
  quietly(() => unlinkSync(path));
}

function gone(): Error {
  return new Error("the stream's other end is gone");
}
