/** Damages files as a failing disk does: they keep their inode, mode and modification time. */

import { execFileSync } from "node:child_process";
import { chmodSync, closeSync, openSync, readSync, statSync, writeSync } from "node:fs";

export function silently(path: string, harm: (fd: number) => void): void {
  const { mode, mtimeNs } = statSync(path, { bigint: true });
  chmodSync(path, 0o600);
  const fd = openSync(path, "r+");
  harm(fd);
  closeSync(fd);
  chmodSync(path, Number(mode));
  // Node cannot set nanoseconds.
  execFileSync("touch", ["-d", `@${String(mtimeNs).replace(/\d{9}$/, ".$&")}`, path]);
}

export function flipBit(path: string, offset: number, bit = 0): void {
  silently(path, (fd) => {
    const byte = Buffer.alloc(1);
    readSync(fd, byte, 0, 1, offset);
    writeSync(fd, Buffer.of(byte[0]! ^ (1 << bit)), 0, 1, offset);
  });
}
