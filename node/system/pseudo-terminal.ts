/** A pseudo-terminal, for a program that refuses to run on pipes. */

import { constants } from "node:fs";
import { Writable } from "node:stream";
import { ReadStream } from "node:tty";
import { systemCalls } from "./libc.ts";

const O_CLOEXEC = 0o2000000;
/** How long keys wait while the program does not read. */
const RETRY_MS = 20;

const calls = systemCalls((libc) => ({
  open: libc.func("int posix_openpt(int flags)") as (flags: number) => number,
  unlock: libc.func("int unlockpt(int fd)") as (fd: number) => number,
  path: libc.func("const char *ptsname(int fd)") as (fd: number) => string,
  write: libc.func("long write(int fd, const void *bytes, size_t count)") as (
    fd: number,
    bytes: Buffer,
    count: number,
  ) => number,
}));

/** The program opens `path`. It gets SIGHUP when `output` is destroyed, or this process ends. */
export type PseudoTerminal = { path: string; output: ReadStream; keys: Writable };

/** Returns undefined if the system has no free terminal. */
export function openPseudoTerminal(): PseudoTerminal | undefined {
  const libc = calls();
  const fd = libc?.open(constants.O_RDWR | constants.O_NOCTTY | constants.O_NONBLOCK | O_CLOEXEC) ?? -1;
  if (libc === undefined || fd < 0) return undefined;
  libc.unlock(fd);
  const path = libc.path(fd);
  const output = new ReadStream(fd);
  // Node's own writes to a terminal would block this process while the program does not read.
  const type = (bytes: Buffer, done: () => void): void => {
    const rest = output.destroyed
      ? undefined
      : bytes.subarray(Math.max(0, Number(libc.write(fd, bytes, bytes.length))));
    if (rest?.length) setTimeout(type, RETRY_MS, rest, done);
    else done();
  };
  return { path, output, keys: new Writable({ write: (bytes: Buffer, _, done) => type(bytes, done) }) };
}
