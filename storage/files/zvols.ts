/** Asks ZFS about the dataset below a zvol's device. Written from ZFS's manual and sources, and never run with ZFS. */

import { execFile } from "node:child_process";
import { randomUUID } from "node:crypto";
import { readdirSync, readlinkSync } from "node:fs";
import { basename, join, relative } from "node:path";
import { promisify } from "node:util";
import { quietly } from "../../protocol/errors.ts";
import { withStandardStreamsOnly } from "./inherited-descriptors.ts";

const LINKS = "/dev/zvol";
const COMMAND_MS = 60_000;

/** Per device: its write counter when its pool was last synced. */
const syncedAt = new Map<string, string>();

/** Returns the name of the zvol whose device has this name, such as `zd16`; undefined if udev has no link to it. */
export function zvolNameOf(device: string, links = LINKS): string | undefined {
  const entries = quietly(() => readdirSync(links, { recursive: true, withFileTypes: true })) ?? [];
  const link = entries
    .map(({ parentPath, name }) => join(parentPath, name))
    // Folders are no links, and a link may vanish.
    .find((path) => basename(quietly(() => readlinkSync(path)) ?? "") === device);
  return link && relative(links, link);
}

/**
 * Returns a text that changes when `zfs rollback` or `zfs receive` changes the zvol, but not when a snapshot is taken.
 * If ZFS does not answer, each call returns a new text. `writes`: the device's write counter.
 */
export async function zvolStateOf(device: string, writes: string, links = LINKS): Promise<string> {
  const name = zvolNameOf(device, links);
  if (name === undefined) return randomUUID();
  try {
    // `written` counts a write only when its transaction group is on disk, up to 5 s after a flush.
    if (syncedAt.get(device) !== writes) await run("zpool", "sync", name.split("/")[0]!);
    syncedAt.set(device, writes);
    const options = [
      "-H",
      "-p",
      "-o",
      "name,guid,written",
      "-s",
      "createtxg",
      "-t",
      "volume,snapshot",
      "-d",
      "1",
    ];
    const rows = (await run("zfs", "list", ...options, name)).trim().split("\n");
    // The zvol is older than its snapshots, so it is listed first. Its contents are the newest.
    const [volume = [], ...snapshots] = rows.map((row) => row.split("\t"));
    const states = [...snapshots, volume];
    // Name the contents by their last change: the snapshot before it, and the bytes written since that snapshot.
    const last = states.findLastIndex(([, , written]) => written !== "0");
    return [volume[1], states[last - 1]?.[1], states[last]?.[2]].join();
  } catch {
    return randomUUID();
  }
}

async function run(program: string, ...words: string[]): Promise<string> {
  const env = { ...process.env, PATH: `${process.env.PATH}:/usr/local/sbin:/usr/sbin:/sbin` };
  const options = { env, timeout: COMMAND_MS, killSignal: "SIGKILL", maxBuffer: 16 << 20 } as const;
  return (await promisify(execFile)(...withStandardStreamsOnly(program, words), options)).stdout;
}
