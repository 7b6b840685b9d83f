/** The fencing process's calls into the kernel and into Xen, for which Node has no functions. */

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";

type Koffi = typeof import("koffi");
type Library = ReturnType<Koffi["load"]>;
type Call = ReturnType<Library["func"]>;

let libc: Library | undefined;

function load(library: string): Library {
  return (createRequire(import.meta.url)("koffi") as Koffi).load(library);
}

/** The data process imports this file too, and must start on a system without glibc. Such a system makes this throw. */
export function loadLibc(): Library {
  libc ??= load("libc.so.6");
  return libc;
}

function ofLibc(signature: string): (...args: Parameters<Call>) => ReturnType<Call> {
  let call: Call | undefined;
  return (...args) => {
    call ??= loadLibc().func(signature);
    return call(...args);
  };
}

export const flock = ofLibc("int flock(int fd, int operation)");
export const ioctl = ofLibc("int ioctl(int fd, unsigned long request, void *argument)");
export const mlock = ofLibc("int mlock(uintptr_t address, size_t bytes)");
export const setScheduler = ofLibc("int sched_setscheduler(int pid, int policy, void *priority)");
export const syscall = ofLibc("long syscall(long number, long a, long b, long c, long d)");

export type Xen = {
  /**
   * Writes the description of the first Xen domain whose id is at least `domid` into `facts`. Returns 1, or 0 if there
   * is none.
   */
  next(domid: number, facts: Buffer): number;
  pause(domid: number): number;
  /** Sets a timer. If `timer` is 0, creates one and returns its id. If `seconds` is 0, removes the timer. */
  watchdog(timer: number, seconds: number): number;
};

let opened: Xen | undefined;

/** Throws if Xen's library is missing, or does not reach the hypervisor. */
export function xen(): Xen {
  if (opened !== undefined) return opened;
  const part = (name: string): string => readFileSync(`/sys/hypervisor/version/${name}`, "utf8").trim();
  const library = load(`libxenctrl.so.${part("major")}.${part("minor")}`);
  const handle: unknown = library.func("void *xc_interface_open(void *, void *, unsigned int)")(
    null,
    null,
    0,
  );
  if (handle === null) throw new Error("xc_interface_open failed");
  const list = library.func("int xc_domain_getinfolist(void *, uint32_t, unsigned int, void *)");
  const pause = library.func("int xc_domain_pause(void *, uint32_t)");
  const watchdog = library.func("int xc_watchdog(void *, uint32_t, uint32_t)");
  opened = {
    next: (domid, facts) => list(handle, domid, 1, facts),
    pause: (domid) => pause(handle, domid),
    watchdog: (timer, seconds) => watchdog(handle, timer, seconds),
  };
  return opened;
}
