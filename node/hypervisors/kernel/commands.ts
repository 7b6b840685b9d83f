/** Runs the system's tools for block devices: dmsetup, losetup, blockdev. */

import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import { promisify } from "node:util";
import { DeviceError } from "./errors.ts";

const UDEV_SOCKET = "/run/udev/control";
const WORDS_CHARS = 400;
const run = promisify(execFile);

/** Runs one of these tools and returns its output. Throws DEVICE_FAILED with the tool's error text. */
export async function command(name: string, ...parameters: readonly string[]): Promise<string> {
  // The tools are in folders that only root's PATH contains. Without udev, dmsetup must be told not to wait for it.
  const env: NodeJS.ProcessEnv = { ...process.env, PATH: `${process.env.PATH ?? ""}:/usr/sbin:/sbin` };
  if (!existsSync(UDEV_SOCKET)) env.DM_DISABLE_UDEV = "1";
  try {
    const { stdout } = await run(name, [...parameters], { env });
    return stdout;
  } catch (cause) {
    const { stderr, message } = cause as { stderr?: string; message: string };
    const said = (stderr === undefined || stderr.trim() === "" ? message : stderr).trim();
    throw new DeviceError(`${name} ${parameters[0]}: ${said.slice(-WORDS_CHARS)}`, { cause });
  }
}
