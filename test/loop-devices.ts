/** Loop devices for tests. They need root, and a kernel that has them. */

import { execFileSync, spawnSync } from "node:child_process";

export function hasLoopDevices(): boolean {
  return process.getuid?.() === 0 && spawnSync("losetup", ["--find"]).status === 0;
}

export function loopDeviceOn(file: string, ...options: string[]): { path: string } & Disposable {
  const path = execFileSync("losetup", ["--find", "--show", ...options, file], { encoding: "utf8" }).trim();
  return { path, [Symbol.dispose]: () => void execFileSync("losetup", ["--detach", path]) };
}
