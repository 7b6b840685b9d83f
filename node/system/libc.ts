/** Calls functions of the system's C library that Node does not offer. */

import { createRequire } from "node:module";

type Koffi = typeof import("koffi");
type Library = ReturnType<Koffi["load"]>;

/**
 * Returns a lazy loader for the C functions that `declare` describes. The loader returns undefined if the C library
 * cannot be loaded.
 */
export function systemCalls<Calls>(declare: (libc: Library, koffi: Koffi) => Calls): () => Calls | undefined {
  let loaded: { calls: Calls | undefined } | undefined;
  return () => {
    loaded ??= { calls: load(declare) };
    return loaded.calls;
  };
}

function load<Calls>(declare: (libc: Library, koffi: Koffi) => Calls): Calls | undefined {
  if (process.platform !== "linux") return undefined;
  try {
    const koffi = createRequire(import.meta.url)("koffi") as Koffi;
    return declare(koffi.load("libc.so.6"), koffi);
  } catch {
    return undefined;
  }
}

type OptionCalls = {
  control(fd: number, command: number, value: number): number;
  set(fd: number, level: number, name: number, value: ArrayBufferView, length: number): number;
};

/** Returns `fcntl` and `setsockopt`, which set the options of a pipe or a socket. */
export const optionCalls: () => OptionCalls | undefined = systemCalls((libc) => ({
  control: libc.func("int fcntl(int fd, int command, int value)"),
  set: libc.func("int setsockopt(int fd, int level, int name, const void *value, uint32_t length)"),
}));

/** koffi does not keep a call's buffers from the garbage collector. */
const inCalls = new Set<unknown>();

export type NativeCall = { (...values: unknown[]): unknown; async(...values: unknown[]): void };

/** Runs a C function that returns a number on a thread of Node's pool. */
export function onPool(call: NativeCall, ...values: unknown[]): Promise<number> {
  return new Promise((resolve, reject) => {
    call.async(...values, (error: unknown, result: number | bigint) => {
      inCalls.delete(values);
      if (error) reject(error);
      else resolve(Number(result));
    });
    inCalls.add(values);
  });
}
