/** Runs the system's tools for block devices: dmsetup, losetup, blockdev. */

import { existsSync } from "node:fs";
import { messageOf } from "../../../protocol/errors.ts";
import { runProgram, SLOW_MS } from "../../system/run.ts";
import { DeviceError } from "./errors.ts";

const UDEV_SOCKET = "/run/udev/control";
const WORDS_CHARS = 400;

/** Runs one of these tools and returns its output. Throws DEVICE_FAILED with the tool's error text. */
export async function command(name: string, ...parameters: readonly string[]): Promise<string> {
  // Without udev, dmsetup must be told not to wait for it.
  const env = { ...process.env, ...(!existsSync(UDEV_SOCKET) && { DM_DISABLE_UDEV: "1" }) };
  try {
    return await runProgram(name, parameters, { timeoutMs: SLOW_MS, env });
  } catch (cause) {
    throw new DeviceError(`${name} ${parameters[0]}: ${messageOf(cause).slice(-WORDS_CHARS)}`, { cause });
  }
}
