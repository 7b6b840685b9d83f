/** Feeds a watchdog, which resets the host if the fuse stands still. */

import { closeSync, constants, openSync, readFileSync, realpathSync, writeSync } from "node:fs";
import { basename } from "node:path";
import { ioctl, xen } from "./calls.ts";

const TIMEOUT_SECONDS = 5;
/** After a longer time another host may run the domain already (GUARD.md §23.9). */
const TIMEOUT_SECONDS_MAX = 8;
const WDIOC_SETTIMEOUT = 0xc004_5706;

export class Watchdog {
  /**
   * The id of our timer in Xen's watchdog, or 0. The next fuse must reuse it: timers outlive the fuse, and dom0 has only
   * two.
   */
  xenTimer: number;
  problem: string | undefined;
  #device: { path: string; fd: number; seconds: number } | undefined;

  constructor(xenTimer: number) {
    this.xenTimer = xenTimer;
  }

  /** Feeds the watchdog `name`, a device or "xen". Turns off any other watchdog, also if `name` is undefined. */
  feed(name: string | undefined): void {
    try {
      if (name !== "xen" && this.xenTimer !== 0) {
        xen().watchdog(this.xenTimer, 0);
        this.xenTimer = 0;
      }
      if (this.#device !== undefined && name !== this.#device.path) this.#close(this.#device.fd);
      if (name === "xen") this.#feedXen();
      else if (name !== undefined) this.#feedDevice(name);
      this.problem = undefined;
    } catch (error) {
      this.problem = (error as Error).message;
    }
  }

  #feedXen(): void {
    const result = xen().watchdog(this.xenTimer, TIMEOUT_SECONDS);
    if (result < 0) throw new Error("Xen has no free timer for dom0");
    this.xenTimer ||= result;
  }

  #feedDevice(path: string): void {
    if (this.#device === undefined) {
      if (settingOf(path, "nowayout") === 1)
        throw new Error(
          `${path} cannot be turned off, so it would reset the host after the last guarded guest; load its module with nowayout=0`,
        );
      const fd = openSync(path, constants.O_WRONLY | constants.O_NONBLOCK);
      // Ignore the result: a device with a fixed timeout refuses to set another one.
      ioctl(fd, WDIOC_SETTIMEOUT, new Int32Array([TIMEOUT_SECONDS]));
      this.#device = { path, fd, seconds: settingOf(path, "timeout") };
    }
    const { fd, seconds } = this.#device;
    writeSync(fd, ".");
    if (seconds > TIMEOUT_SECONDS_MAX)
      throw new Error(
        `${path} waits for ${seconds} s, which is too long; \`modprobe softdog\` makes another one, for restart.watchdogDevice`,
      );
  }

  /** Turns the device off. If it were closed without the letter "V", it would reset the host. */
  #close(fd: number): void {
    this.#device = undefined;
    try {
      writeSync(fd, "V");
    } finally {
      closeSync(fd);
    }
  }
}

/** Reads a setting of the device without opening it, which would start it. Returns 0 if the kernel does not tell. */
function settingOf(device: string, name: string): number {
  try {
    const folder = basename(realpathSync(device)).replace(/^watchdog$/, "watchdog0");
    return Number(readFileSync(`/sys/class/watchdog/${folder}/${name}`, "latin1"));
  } catch {
    return 0;
  }
}
