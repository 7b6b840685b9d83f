/**
 * Tells whether the kernel's `softdog` can be turned off, on a kernel without CONFIG_WATCHDOG_SYSFS. The module does not
 * show its parameters, and opening the device to ask it would start it.
 */

import { existsSync, readdirSync, readFileSync } from "node:fs";
import { release } from "node:os";
import { join } from "node:path";
import { gunzipSync } from "node:zlib";
import { kernelLog } from "../system/kernel-log.ts";

/** The sysfs folder of software watchdogs. */
const VIRTUAL = "/sys/devices/virtual/watchdog";
const MODPROBE_FOLDERS = ["/etc", "/run", "/usr/local/lib", "/usr/lib", "/lib"];

/** True if the watchdog with this name, such as `watchdog0`, is softdog. */
export function isSoftdog(name: string): boolean {
  return existsSync("/sys/module/softdog") && namesIn(VIRTUAL).join() === name;
}

/** Returns softdog's parameter `nowayout` as "0" or "1"; undefined if nothing tells it. */
export function softdogNoWayOut(): string | undefined {
  const logged = [
    ...kernelLog()
      .join("")
      .matchAll(/softdog: initialized\..*\(nowayout=(\d)\)/g),
  ].at(-1);
  // The log has lost that line if the module was loaded long ago. It was then loaded with its configured options.
  return logged?.[1] ?? optionOf() ?? defaultOf();
}

/** Returns "1" if any option turns `nowayout` on. */
function optionOf(): string | undefined {
  const files = MODPROBE_FOLDERS.map((folder) => join(folder, "modprobe.d")).flatMap((folder) =>
    namesIn(folder).flatMap((name) => (name.endsWith(".conf") ? join(folder, name) : [])),
  );
  const lines = files.map(textOf).join("\n").replaceAll("\\\n", " ");
  const options = [
    ...lines.matchAll(/^\s*options\s+softdog\s.*?\bnowayout\b(=\S+)?/gm),
    ...textOf("/proc/cmdline").matchAll(/\bsoftdog\.nowayout\b(=\S+)?/g),
  ];
  if (options.length === 0) return undefined;
  return options.every(([, value = ""]) => /^=(?:[0nNfF]|off)/.test(value)) ? "0" : "1";
}

function defaultOf(): string | undefined {
  const packed = "/proc/config.gz";
  const config = existsSync(packed)
    ? String(gunzipSync(readFileSync(packed)))
    : textOf(`/boot/config-${release()}`);
  if (config === "") return undefined;
  return /^CONFIG_WATCHDOG_NOWAYOUT=y/m.test(config) ? "1" : "0";
}

function namesIn(folder: string): string[] {
  return existsSync(folder) ? readdirSync(folder) : [];
}

function textOf(path: string): string {
  return existsSync(path) ? readFileSync(path, "latin1") : "";
}
