/**
 * Loop devices on the files of disks. They refuse discards: a discard would free space that the file needs again at the
 * guest's next write, and by then the host's storage may be full. The guest's kernel takes the refusal as "not
 * supported".
 */

import { closeSync, existsSync, mkdirSync, openSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { basename, join } from "node:path";
import { sysfsOf } from "../../../storage/files/device-number.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import { systemCalls } from "../../system/libc.ts";
import { command } from "./commands.ts";
import { MARKED_LOOPS_FOLDER } from "./udev-rules.ts";

const LOOP_CTL_REMOVE = 0x4c81;
/** How often to try another loop device if a different process takes the free one first. */
const ATTACH_TRIES = 20;
/** Files are attached one at a time, because two calls at once would find the same free device. */
const attachments = new SerialQueue();

const calls = systemCalls((libc) => ({
  ioctl: libc.func("int ioctl(int fd, unsigned long request, long value)") as (
    fd: number,
    request: number,
    value: number,
  ) => number,
}));

/**
 * Attaches the file at `path` to a free loop device, and returns the device's path. Call `detachLoop` as soon as
 * another device uses it: the loop device then disappears when no process has it open any more.
 */
export async function attachLoop(path: string): Promise<string> {
  const device = await attachments.run(() => attachMarked(path));
  try {
    writeFileSync(discardLimitOf(device), "0");
    return device;
  } catch (error) {
    await detachLoop(device);
    throw error;
  }
}

/** Marks a free loop device as a guest's disk (see udev-rules.ts), then attaches the file to it. */
async function attachMarked(path: string): Promise<string> {
  for (let left = ATTACH_TRIES; ; left--) {
    const device = (await command("losetup", "--find")).trim();
    mkdirSync(MARKED_LOOPS_FOLDER, { recursive: true });
    writeFileSync(markOf(device), "");
    try {
      await command("losetup", device, path);
      return device;
    } catch (error) {
      rmSync(markOf(device), { force: true });
      // If a file is attached to the device now, another process took the device first: try the next free one.
      if (!hasFile(device) || left === 0) throw error;
    }
  }
}

export async function detachLoop(device: string): Promise<void> {
  await command("losetup", "--detach", device);
  if (!hasFile(device)) rmSync(markOf(device), { force: true });
}

export function refusesDiscards(device: string): boolean {
  return readFileSync(discardLimitOf(device), "utf8").trim() === "0";
}

/**
 * Removes an unused loop device. Otherwise newer kernels would keep discards disabled for the next file attached to it.
 * The kernel does not remove a device that is in use again. Never fails.
 */
export function forgetLoop(device: string): void {
  const number = /^\/dev\/loop(\d+)$/.exec(device)?.[1];
  if (number === undefined) return;
  try {
    rmSync(markOf(device), { force: true });
    const control = openSync("/dev/loop-control", "r+");
    calls()?.ioctl(control, LOOP_CTL_REMOVE, Number(number));
    closeSync(control);
  } catch {
    // The device could not be removed. On a newer kernel, discards then fail for the next file on this device too.
  }
}

function markOf(device: string): string {
  return join(MARKED_LOOPS_FOLDER, basename(device));
}

/** Whether a file is attached to the loop device. */
function hasFile(device: string): boolean {
  return existsSync(join(sysfsOf(device), "loop"));
}

function discardLimitOf(device: string): string {
  return join(sysfsOf(device), "queue", "discard_max_bytes");
}
