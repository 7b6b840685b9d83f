/** Feeds a watchdog, which resets the host if the fuse stands still. */

import { closeSync, constants, openSync, writeSync } from "node:fs";
import { ioctl, xen } from "./calls.ts";

const TIMEOUT_SECONDS = 5;
const WDIOC_SETTIMEOUT = 0xc004_5706;

export class Watchdog {
  /**
   * The id of our timer in Xen's watchdog, or 0. The next fuse must reuse it: timers outlive the fuse, and dom0 has only
   * two.
   */
  xenTimer: number;
  problem: string | undefined;
  #device: { path: string; fd: number } | undefined;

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
      this.#device = { path, fd: openSync(path, constants.O_WRONLY | constants.O_NONBLOCK) };
      // Ignore the result: a device with a fixed timeout refuses to set another one.
      ioctl(this.#device.fd, WDIOC_SETTIMEOUT, new Int32Array([TIMEOUT_SECONDS]));
    }
    writeSync(this.#device.fd, ".");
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
