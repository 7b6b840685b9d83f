/** Loop devices for tests. They need root, and a kernel that has them. */

import { execFileSync, spawnSync } from "node:child_process";
import { forgetLoop, refusesDiscards } from "../node/hypervisors/kernel/loop-device.ts";

export function hasLoopDevices(): boolean {
  return process.getuid?.() === 0 && spawnSync("losetup", ["--find"]).status === 0;
}

export function loopDeviceOn(file: string, ...options: string[]): { path: string } & Disposable {
  const path = execFileSync("losetup", ["--find", "--show", ...options, file], { encoding: "utf8" }).trim();
  return { path, [Symbol.dispose]: () => void execFileSync("losetup", ["--detach", path]) };
}

/** Passes over free devices on which another test has switched discards off: some kernels keep that for good. */
export function loopWithDiscards(file: string, options: string[] = [], triesLeft = 16): string {
  const device = loopDeviceOn(file, ...options);
  if (!refusesDiscards(device.path) || triesLeft === 0) return device.path;
  try {
    return loopWithDiscards(file, options, triesLeft - 1);
  } finally {
    device[Symbol.dispose]();
    forgetLoop(device.path);
  }
}
