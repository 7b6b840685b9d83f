/** Enlarges the kernel's buffer of a local socket or pipe, through which a hypervisor gives or takes a VM's memory. */

import type { Socket } from "node:net";
import { descriptorOf } from "./descriptors.ts";
import { optionCalls } from "./libc.ts";

const SOL_SOCKET = 1;
const SO_SNDBUF = 7;
const SO_SNDBUFFORCE = 32;
const F_SETPIPE_SZ = 1031;
/** Any user may make a pipe this large. A hypervisor empties it in about a millisecond. */
const BUFFER_BYTES = 1 << 20;

/**
 * By default, a pipe holds 64 KiB and a socket 208 KiB: less than one chunk of the memory stream. The writer and the reader
 * would take turns, and wake each other several times for each chunk. Does nothing if the system refuses.
 */
export function enlargeWriteBuffer(socket: Socket, bytes = BUFFER_BYTES): void {
  const calls = optionCalls();
  const fd = descriptorOf(socket);
  if (calls === undefined || calls.control(fd, F_SETPIPE_SZ, bytes) >= 0) return;
  const value = Int32Array.of(bytes);
  // Only root may exceed `net.core.wmem_max`.
  if (calls.set(fd, SOL_SOCKET, SO_SNDBUFFORCE, value, value.byteLength) !== 0)
    calls.set(fd, SOL_SOCKET, SO_SNDBUF, value, value.byteLength);
}
