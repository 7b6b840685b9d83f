/**
 * Lets a received VM run without delay. Its guest is frozen, and starting `xl` takes long on a busy dom0. So the VM is
 * looked up while its memory still arrives, and Xen is called from this process.
 */

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import type { XenConfig } from "./config.ts";
import type { Xl } from "./xl.ts";
import { INCOMING_SUFFIX } from "./xl-handshake.ts";
import type { XenDomain } from "./xl-list.ts";

type Koffi = typeof import("koffi");

type Calls = { unpause(domid: number): unknown };

let calls: Calls | undefined;

export class Arrivals {
  readonly #xl: Pick<Xl, "list" | "unpause">;
  readonly #found = new Map<string, Promise<XenDomain | undefined>>();

  constructor(xl: Pick<Xl, "list" | "unpause">) {
    this.#xl = xl;
  }

  /** Looks up the arriving VM in Xen, for `letRun`. Call this once xl has created it and is receiving its memory. */
  look(id: string): void {
    const isArriving = ({ uuid, name }: XenDomain): boolean => uuid === id && name.endsWith(INCOMING_SUFFIX);
    const found = this.#xl.list().then((domains) => domains.find(isArriving));
    this.#found.set(
      id,
      found.catch(() => undefined),
    );
    prepareXenCalls();
  }

  forget(id: string): void {
    this.#found.delete(id);
  }

  /**
   * Unpauses the VM that `look` has found, and returns it. Returns undefined if that failed: the caller then has to ask
   * xl for the VM's state.
   */
  async letRun(id: string, { type }: Pick<XenConfig, "type">): Promise<XenDomain | undefined> {
    const domain = await this.#found.get(id);
    this.forget(id);
    if (domain === undefined) return undefined;
    try {
      if (type === "hvm") await this.#xl.unpause(domain.domid);
      else unpauseDomain(domain.domid);
      return domain;
    } catch {
      return undefined;
    }
  }
}

/** Loads Xen's library ahead of the first call, because that takes a moment. */
function prepareXenCalls(): void {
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
function unpauseDomain(domid: number): void {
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
