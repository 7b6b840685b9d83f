/**
 * Is loaded into the daemons of a week, of any version, and logs their reads of files for read-log.ts. The kernel's
 * counters would not do: they include sockets, code, and the check that follows each move.
 */

import fs from "node:fs";
import { syncBuiltinESMExports } from "node:module";

const { WEEK_READ_LOG: log = "" } = process.env;
/** The descriptors of the reader that checks a copy, or makes its checksums. */
const ofChecks = new Set<number>();

function logged<Read extends (...args: never[]) => unknown>(read: Read): Read {
  return new Proxy(read, {
    apply(target, self, args) {
      const [fd, , , length, offset] = args;
      if (typeof offset === "number" && offset >= 0) note(fd, offset, length);
      return Reflect.apply(target, self, args);
    },
  });
}

function note(fd: number, offset: number, length: number): void {
  try {
    const path = fs.readlinkSync(`/proc/self/fd/${fd}`);
    if (path.endsWith(".raw"))
      fs.appendFileSync(log, `${JSON.stringify({ path, offset, length, isCheck: ofChecks.has(fd) })}\n`);
  } catch {
    // The descriptor is bad, which the read itself reports, or the site is being removed.
  }
}

const { openSync, closeSync } = fs;
fs.openSync = (...args) => {
  const fd = openSync(...args);
  if (String(args[0]).endsWith(".raw") && new Error().stack?.includes("new SumReader")) ofChecks.add(fd);
  return fd;
};
fs.closeSync = (fd) => {
  ofChecks.delete(fd);
  closeSync(fd);
};
fs.read = logged(fs.read);
fs.readSync = logged(fs.readSync);
syncBuiltinESMExports();
