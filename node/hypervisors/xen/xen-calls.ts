/** Unpauses a VM by calling Xen's library directly, because starting `xl` takes too long. */

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";

type Koffi = typeof import("koffi");

type Calls = { unpause(domid: number): unknown };

let calls: Calls | undefined;

/** Loads Xen's library ahead of the first call, because that takes a moment. */
export function prepareXenCalls(): void {
  try {
    calls ??= load();
  } catch {
    // Ignore the error: `unpauseDomain` tries again to load the library, and throws then.
  }
}

/**
 * Lets a paused PVH or PV VM run. Throws if Xen refuses, or if its library is not there. (An HVM VM also has a QEMU
 * that is paused. Only libxl lets both run.)
 */
export function unpauseDomain(domid: number): void {
  calls ??= load();
  const result = Number(calls.unpause(domid));
  if (result !== 0) throw new Error(`xc_domain_unpause: ${result}`);
}

function load(): Calls {
  const koffi = createRequire(import.meta.url)("koffi") as Koffi;
  const [major, minor] = ["major", "minor"].map((part) =>
    readFileSync(`/sys/hypervisor/version/${part}`, "utf8").trim(),
  );
  const library = koffi.load(`libxenctrl.so.${major}.${minor}`);
  const open = library.func("void *xc_interface_open(void *log, void *builderLog, unsigned int flags)");
  const unpause = library.func("int xc_domain_unpause(void *xen, uint32_t domid)");
  const xen: unknown = open(null, null, 0);
  if (xen === null) throw new Error("xc_interface_open failed");
  return { unpause: (domid) => unpause(xen, domid) };
}
