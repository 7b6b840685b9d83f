/** Feeds a watchdog, which resets the host if the fencing process hangs. */

import { closeSync, constants, existsSync, openSync, readFileSync, realpathSync, writeSync } from "node:fs";
import { basename } from "node:path";
import { ioctl, xen } from "./calls.ts";
import { isSoftdog, softdogNoWayOut } from "./softdog.ts";

const TIMEOUT_SECONDS = 5;
/** The longest watchdog timeout that is safe. After a longer time another host may run the VM already (FAILOVER.md §23.9). */
const TIMEOUT_SECONDS_MAX = 8;
const WDIOC_SETTIMEOUT = 0xc004_5706;
const WDIOC_GETTIMEOUT = 0x8004_5707;
const CLASS = "/sys/class/watchdog";
const IPMI_PARAMETERS = "/sys/module/ipmi_watchdog/parameters";
const USE_SOFTDOG = "`modprobe softdog` adds a software watchdog; name it in restart.watchdogDevice";
const SAY_SO = "put `options softdog nowayout=0` into /etc/modprobe.d/softdog.conf, and load softdog again";

/** An open watchdog device. `seconds`: the device's timeout; undefined if it does not tell. */
type Device = { path: string; fd: number; seconds: number | undefined };

export class Watchdog {
  /**
   * The id of our timer in Xen's watchdog, or 0. The next fencing process must reuse it: timers outlive the process,
   * and dom0 has only two.
   */
  xenTimer: number;
  problem: string | undefined;
  #device: Device | undefined;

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
    if (result < 0) throw new Error("Xen has no free watchdog timer for dom0");
    this.xenTimer ||= result;
  }

  #feedDevice(path: string): void {
    this.#device ??= openDevice(path);
    const { fd, seconds } = this.#device;
    writeSync(fd, ".");
    if (seconds === undefined) throw new Error(`${path} does not report its timeout; ${USE_SOFTDOG}`);
    if (seconds > TIMEOUT_SECONDS_MAX)
      throw new Error(`${path} has a timeout of ${seconds} s, which is too long; ${USE_SOFTDOG}`);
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

/** Opens the device, which starts it. Throws instead if it could not be turned off again, or would reset nothing. */
function openDevice(path: string): Device {
  const setting = settingsOf(path);
  const isSoft = isSoftdog(nameOf(path).replace(/^watchdog$/, "watchdog0"));
  const noWayOut = setting("nowayout") ?? (isSoft ? softdogNoWayOut() : undefined);
  if (noWayOut === undefined)
    throw new Error(
      `the kernel does not tell whether ${path} can be turned off again; ${isSoft ? SAY_SO : USE_SOFTDOG}`,
    );
  if (noWayOut !== "0" && noWayOut !== "N")
    throw new Error(
      `${path} cannot be turned off, so it would reset the host when the last VM with failover has stopped; load its module with nowayout=0`,
    );
  if (setting("action") === "none")
    throw new Error(`${path} does nothing when it times out; load ipmi_watchdog with action=reset`);
  const fd = openSync(path, constants.O_WRONLY | constants.O_NONBLOCK);
  // Ignore the result: a device with a fixed timeout refuses to set another one.
  ioctl(fd, WDIOC_SETTIMEOUT, new Int32Array([TIMEOUT_SECONDS]));
  const told = new Int32Array(1);
  const seconds = ioctl(fd, WDIOC_GETTIMEOUT, told) === 0 ? told[0]! : Number(setting("timeout"));
  return { path, fd, seconds: seconds > 0 ? seconds : undefined };
}

/**
 * Returns a function that reads a setting of the device without opening it; undefined if the kernel does not tell.
 * `/dev/watchdog` is another name of `watchdog0`, unless a driver outside the kernel's watchdog class has taken it.
 * IPMI's driver is such a one: there is no `watchdog0` then, and the settings are the module's parameters.
 */
function settingsOf(device: string): (name: string) => string | undefined {
  const name = nameOf(device);
  const folders = name === "watchdog" ? [`${CLASS}/watchdog0`, IPMI_PARAMETERS] : [`${CLASS}/${name}`];
  const folder = folders.find((each) => existsSync(each));
  return (setting) => {
    const path = `${folder}/${setting}`;
    return folder !== undefined && existsSync(path) ? readFileSync(path, "latin1").trim() : undefined;
  };
}

function nameOf(device: string): string {
  return basename(realpathSync(device));
}
