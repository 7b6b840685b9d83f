/**
 * Reads a unix socket in large pieces, on a thread of Node's pool. The kernel gathers the peer's writes, so the event loop
 * runs once for each buffer, not once for each write, and copies nothing.
 */

import { closeSync, read } from "node:fs";
import type { Socket } from "node:net";
import { descriptorOf } from "./descriptors.ts";
import { optionCalls } from "./libc.ts";

const SOL_SOCKET = 1;
const SO_RCVLOWAT = 18;
const SO_RCVTIMEO = 20;
const F_SETFL = 4;
const F_DUPFD_CLOEXEC = 1030;
const O_NONBLOCK = 0o4000;

/**
 * Fills `room` from a socket that Node neither reads nor writes meanwhile, and returns the number of bytes. Waits for the
 * peer at most `waitMs` in all, which must be from 1 to 999. Returns 0 after a silence, at the end, after an error, and if the
 * system cannot do this: Node's own reading then finds out which it was. The socket may be destroyed at any time.
 */
export async function pump(socket: Socket, room: Uint8Array, waitMs: number): Promise<number> {
  const calls = optionCalls();
  // Use a second descriptor: the number of a destroyed socket may belong to another file before the thread reads.
  const fd = calls?.control(descriptorOf(socket), F_DUPFD_CLOEXEC, 0) ?? -1;
  if (calls === undefined || fd < 0) return 0;
  const set = (name: number, value: ArrayBufferView): boolean =>
    calls.set(fd, SOL_SOCKET, name, value, value.byteLength) === 0;
  try {
    if (!set(SO_RCVTIMEO, BigInt64Array.of(0n, BigInt(1000 * waitMs)))) return 0;
    set(SO_RCVLOWAT, Int32Array.of(room.length));
    calls.control(fd, F_SETFL, 0);
    return await new Promise((resolve) =>
      read(fd, room, 0, room.length, null, (error, length) => resolve(error ? 0 : length)),
    );
  } finally {
    calls.control(fd, F_SETFL, O_NONBLOCK);
    set(SO_RCVLOWAT, Int32Array.of(1));
    closeSync(fd);
  }
}
