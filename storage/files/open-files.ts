/** Lists the files that other processes have open for writing. */

import { constants, lstatSync, readlinkSync } from "node:fs";
import { readdir } from "node:fs/promises";
import { setImmediate as nextTurn } from "node:timers/promises";
import { listSysfs } from "./device-number.ts";
import { SharedSync } from "./shared-sync.ts";

/** `link`: the descriptor's link in /proc. */
type OpenFile = { pid: number; link: string };

/** The scan of /proc yields to the event loop after this many processes and descriptors. */
const STEPS_PER_TURN = 64;

const scans = new SharedSync(scan);

/**
 * Returns the result of a scan that begins after this call: the running one may have passed a file that was opened since.
 * Calls share that scan, because a drain asks about every disk of the host.
 */
export function filesOpenForWriting(): Promise<readonly OpenFile[]> {
  return scans.request();
}

/**
 * A host has thousands of descriptors, so they are read synchronously: /proc waits for no disk, and a call through Node's
 * threads costs far more.
 */
async function scan(): Promise<OpenFile[]> {
  const files: OpenFile[] = [];
  let steps = 0;
  for (const pid of (await readdir("/proc")).map(Number)) {
    if (!Number.isInteger(pid) || pid === process.pid) continue;
    if (++steps % STEPS_PER_TURN === 0) await nextTurn();
    for (const fd of listSysfs(`/proc/${pid}/fd`)) {
      const link = `/proc/${pid}/fd/${fd}`;
      if (isWritableFile(link)) files.push({ pid, link });
      if (++steps % STEPS_PER_TURN === 0) await nextTurn();
    }
  }
  return files;
}

function isWritableFile(link: string): boolean {
  try {
    const target = readlinkSync(link);
    // The link's own permissions show the mode in which the file was opened.
    return (
      target.startsWith("/") && target !== "/dev/null" && (lstatSync(link).mode & constants.S_IWUSR) !== 0
    );
  } catch {
    // The process has closed the file, or denies us access.
    return false;
  }
}
