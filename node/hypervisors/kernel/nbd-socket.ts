/**
 * Opens connections for the kernel's NBD client: to one of our exports, or to a placeholder while the export does not
 * exist yet.
 */

import { once } from "node:events";
import { rm } from "node:fs/promises";
import { createServer, type Socket } from "node:net";
import { ByteReader, negotiate } from "../../../storage/nbd/client-handshake.ts";
import {
  NBD_CMD,
  NBD_ERRNO,
  NBD_FLAG,
  NBD_REQUEST_MAGIC,
  NBD_SIMPLE_REPLY_MAGIC,
  REQUEST_SIZE_BYTES,
  SIMPLE_REPLY_SIZE_BYTES,
} from "../../../storage/nbd/constants.ts";
import { connectUnix } from "../../system/connect-unix.ts";
import { listening } from "../../system/listening.ts";
import { DeviceError } from "./errors.ts";

/** How to reach one of our exports. */
export type ExportPlace = { socketPath: string; exportName: string; sizeBytes: number };

/** A connected socket for the kernel's NBD client. The kernel takes its own reference to it. */
export type KernelSocket = {
  fd: number;
  sizeBytes: number;
  flags: number;
  /** Closes this process's reference. The kernel's own reference stays. */
  release(): void;
};

/** The NBD features that we offer to the kernel. They must be the same on every connection of a device. */
const DEVICE_FLAGS = NBD_FLAG.HAS_FLAGS | NBD_FLAG.SEND_FLUSH | NBD_FLAG.SEND_FUA | NBD_FLAG.SEND_TRIM;

/** Connects to one of our exports. Rejects while the export does not exist. */
export async function exportSocket({
  socketPath,
  exportName,
  sizeBytes,
}: ExportPlace): Promise<KernelSocket> {
  const socket = await connectUnix(socketPath);
  try {
    const reader = new ByteReader(socket);
    const info = await negotiate({ socket, reader }, { exportName, contexts: [], structuredReplies: false });
    reader.release();
    // Accept a larger export: the disk may have grown since its guest started.
    if (info.sizeBytes < sizeBytes) {
      throw new DeviceError(`export ${exportName} has ${info.sizeBytes} bytes, not ${sizeBytes}`);
    }
    return kernelSocket(socket, sizeBytes);
  } catch (error) {
    socket.destroy();
    throw error;
  }
}

/**
 * Connects to a placeholder. When a VM arrives, its disks need a device before their exports exist. Reads return zeroes
 * (the kernel may look for partitions), and writes fail. The socket at `path` exists only during this call.
 */
export async function placeholderSocket(
  path: string,
  { sizeBytes }: { sizeBytes: number },
): Promise<{ socket: KernelSocket; end(): Promise<void> }> {
  const accepted = Promise.withResolvers<Socket>();
  const server = createServer((socket) => accepted.resolve(socket));
  await rm(path, { force: true });
  await listening(server, { path });
  try {
    const socket = await connectUnix(path);
    socket.pause();
    const other = await accepted.promise;
    answerZeroes(other);
    return { socket: kernelSocket(socket, sizeBytes), end: () => ended(other) };
  } finally {
    server.close();
    await rm(path, { force: true });
  }
}

/**
 * Closes the placeholder's socket, and resolves when it is closed. Later requests of the kernel then fail instead of
 * being lost in a buffer.
 */
async function ended(socket: Socket): Promise<void> {
  if (socket.closed) return;
  const closed = once(socket, "close");
  socket.destroy();
  await closed;
}

function answerZeroes(socket: Socket): void {
  socket.on("error", () => {});
  // The connection must not keep the daemon's process alive.
  socket.unref();
  let rest: Buffer = Buffer.alloc(0);
  socket.on("data", (data: Buffer) => {
    rest = rest.length === 0 ? data : Buffer.concat([rest, data]);
    while (rest.length >= REQUEST_SIZE_BYTES) {
      const taken = answerOne(socket, rest);
      if (taken === 0) return;
      rest = rest.subarray(taken);
    }
  });
}

/**
 * Answers the first request in `bytes`. Returns how many bytes the request has, so that the caller can go on with the
 * next one; 0 if the request is not complete yet.
 */
function answerOne(socket: Socket, bytes: Buffer): number {
  const command = bytes.readUInt16BE(6);
  const length = bytes.readUInt32BE(24);
  const payload = command === NBD_CMD.WRITE ? length : 0;
  if (bytes.readUInt32BE(0) !== NBD_REQUEST_MAGIC || command === NBD_CMD.DISC) {
    socket.destroy();
    return 0;
  }
  if (bytes.length < REQUEST_SIZE_BYTES + payload) return 0;
  const isAnswered = command === NBD_CMD.READ || command === NBD_CMD.FLUSH;
  const reply = Buffer.alloc(SIMPLE_REPLY_SIZE_BYTES + (command === NBD_CMD.READ ? length : 0));
  reply.writeUInt32BE(NBD_SIMPLE_REPLY_MAGIC, 0);
  reply.writeUInt32BE(isAnswered ? 0 : NBD_ERRNO.EPERM, 4);
  bytes.copy(reply, 8, 8, 16);
  socket.write(reply);
  return REQUEST_SIZE_BYTES + payload;
}

function kernelSocket(socket: Socket, sizeBytes: number): KernelSocket {
  // `_handle` is not public, but Node offers no other way to a connection's descriptor.
  const handle = (socket as unknown as { _handle?: { fd: number; readStop(): void } })._handle;
  if (handle === undefined || handle.fd < 0) {
    socket.destroy();
    throw new DeviceError("the NBD connection has no file descriptor");
  }
  // Even for a paused socket, Node reads until its buffer is full. It could take an answer that the kernel waits for, and
  // that request would never end.
  handle.readStop();
  return { fd: handle.fd, sizeBytes, flags: DEVICE_FLAGS, release: () => socket.destroy() };
}
