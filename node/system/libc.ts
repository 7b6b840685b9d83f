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
