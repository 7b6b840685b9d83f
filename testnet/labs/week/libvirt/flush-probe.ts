/**
 * Is loaded into the daemons of a week, of any version, and makes a disk slow. If a file `DISK.hold` exists, the first
 * flush of DISK after the guest's end renames it to `DISK.held`, and waits until that is removed.
 */

import fs from "node:fs";
import { syncBuiltinESMExports } from "node:module";

const { WEEK_GUEST_PID_FILE: pidFile = "" } = process.env;
const POLL_MS = 20;

function heldFileOf(fd: number): string | undefined {
  try {
    const disk = fs.readlinkSync(`/proc/self/fd/${fd}`);
    if (!fs.existsSync(`${disk}.hold`) || fs.existsSync(pidFile)) return undefined;
    fs.renameSync(`${disk}.hold`, `${disk}.held`);
    return `${disk}.held`;
  } catch {
    // The descriptor is bad, which the flush itself reports, or the week no longer wants to hold it.
    return undefined;
  }
}

fs.fdatasync = new Proxy(fs.fdatasync, {
  apply(target, self, args) {
    const held = heldFileOf(args[0]);
    const flush = (): void =>
      void (held !== undefined && fs.existsSync(held)
        ? setTimeout(flush, POLL_MS)
        : Reflect.apply(target, self, args));
    flush();
  },
});
syncBuiltinESMExports();
