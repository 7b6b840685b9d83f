/**
 * libvirt gives a guest's files another owner when it starts the guest. That changes their ctime, which otherwise shows
 * every write, also one that has restored the mtime. So libvirt's hook notes each file's ctime just before.
 * It notes the mtime too, which tells an overwritten file from one that an earlier start has only given another owner.
 *
 *     /run/libvirt/sojourn-starts/<the VM's UUID>
 *       <inode> <ctime> <mtime>          in seconds, with nine decimals; the hook of 0.6.0 notes no mtime
 */

import { readFile } from "node:fs/promises";
import { join } from "node:path";
import type { TimesBeforeStart } from "../hypervisor.ts";

const FOLDER = "sojourn-starts";

/** The hook's lines, which need `xml` and `uuid`. They never fail: without a note, the disks are compared. */
export const NOTING_LINES = `[ "$2" != prepare ] || (
  [ -d /run/libvirt/${FOLDER} ] || mkdir -m 700 /run/libvirt/${FOLDER} || exit
  printf '%s\\n' "$xml" | sed -n "s/.*<source file='\\([^']*\\)'.*/\\1/p" | while read -r disk; do
    stat -L -c '%i %.9Z %.9Y' -- "$disk"
  done >"/run/libvirt/${FOLDER}/$uuid"
) >/dev/null 2>&1`;

export function startsFolder(socketFolder: string): string {
  return join(socketFolder, FOLDER);
}

export async function timesBeforeStart(socketFolder: string, uuid: string): Promise<TimesBeforeStart> {
  // Without a note, a file with another ctime counts as written.
  const text = await readFile(join(startsFolder(socketFolder), uuid), "utf8").catch(() => "");
  const lines = [...text.matchAll(/^(\d+) (\d+\.\d{9})(?: (-?\d+\.\d{9}))?$/gm)];
  return new Map(
    lines.map(([, inode, ctime, mtime]) => [
      inode!,
      { ctimeNs: nanosecondsOf(ctime!), mtimeNs: mtime === undefined ? undefined : nanosecondsOf(mtime) },
    ]),
  );
}

function nanosecondsOf(seconds: string): bigint {
  return BigInt(seconds.replace(".", ""));
}
