/**
 * The monitor is the process of xl that stays after it has created or received a VM. It waits for the VM's end, and
 * creates it anew after a reboot. It is found by its log file, because its arguments do not name a received VM.
 */

import { existsSync, readdirSync, readFileSync, readlinkSync, renameSync } from "node:fs";
import { basename, dirname, join } from "node:path";
import { quietly } from "../../../protocol/errors.ts";
import { INCOMING_SUFFIX } from "./xl-handshake.ts";

/** `name` is the VM's name when the monitor began its `log`. */
type Monitor = { pid: number; name: string; log: string };

/** Also matches `.log.1`: when another xl begins a log with the same name, the older log is renamed. */
const LOG_NAME = /^xl-(.+)\.log(?:\.\d+)?(?: \(deleted\))?$/;

/** True if the monitor of the VM `name` still runs. */
export function hasItsXl(name: string): boolean {
  return monitorsOf(name).length > 0;
}

/**
 * Call this when a running VM has got another name: renames the log of its xl, so that `hasItsXl` finds that process by
 * the new name.
 */
export function renameLogOfXl(before: string, name: string): void {
  for (const { log } of monitorsOf(before).filter(({ log }) => existsSync(log))) {
    const wanted = join(dirname(log), `xl-${name}.log`);
    let path = wanted;
    for (let number = 1; existsSync(path); number++) path = `${wanted}.${number}`;
    renameSync(log, path);
  }
}

/** Sends a signal to a domain's monitor, if it has one whose log is below `logFolder`. */
export function signalMonitor(domid: number, signal: NodeJS.Signals, logFolder = "/"): void {
  for (const { pid } of monitors().filter(({ log }) => log.startsWith(logFolder))) {
    // Ignore errors: the process has ended meanwhile.
    quietly(() => {
      const log = readFileSync(`/proc/${pid}/fd/1`, "latin1");
      const waitsFor = [...log.matchAll(/\(domid (\d+)\) to die \[pid (\d+)\]/g)].at(-1);
      if (Number(waitsFor?.[1]) === domid && Number(waitsFor?.[2]) === pid) process.kill(pid, signal);
    });
  }
}

function monitorsOf(name: string): Monitor[] {
  return monitors().filter((monitor) => [name, `${name}${INCOMING_SUFFIX}`].includes(monitor.name));
}

function monitors(): Monitor[] {
  return readdirSync("/proc").flatMap((pid) => {
    if (!/^\d+$/.test(pid)) return [];
    const log = quietly(() => readlinkSync(`/proc/${pid}/fd/1`)) ?? "";
    const [, name] = LOG_NAME.exec(basename(log)) ?? [];
    return name === undefined ? [] : [{ pid: Number(pid), name, log }];
  });
}
