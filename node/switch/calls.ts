/** The calls of the C library that the switch process needs and Node does not offer. */

import { createRequire } from "node:module";

const koffi = createRequire(import.meta.url)("koffi") as typeof import("koffi");
const libc = koffi.load("libc.so.6");

export const flock: (fd: number, operation: number) => number = libc.func("int flock(int, int)");
export const prctl: (option: number, a: number, b: number, c: number, d: number) => number = libc.func(
  "int prctl(int, unsigned long, unsigned long, unsigned long, unsigned long)",
);
export const ioctl: (fd: number, request: number, argument: Int32Array) => number = libc.func(
  "int ioctl(int, unsigned long, void *)",
);
/** Node's `readSync` and `writeSync` report an empty or a stopped tap with an exception, which takes far longer. */
export const read: (fd: number, target: Buffer, size: number) => number = libc.func(
  "long read(int, void *, size_t)",
);
export const write: (fd: number, source: Buffer, size: number) => number = libc.func(
  "long write(int, const void *, size_t)",
);

export type Watch = { close(): void };

/**
 * Calls `listener` whenever the descriptor is readable or has failed (`isBroken`). Keep a reference to the result:
 * polling stops when it is garbage-collected.
 */
export function watchReadable(fd: number, listener: (isBroken: boolean) => void): Watch {
  // The first argument is libuv's status, although koffi's types say otherwise.
  return koffi.node.poll(fd, { readable: true }, (status: unknown) => listener(Number(status) < 0));
}
