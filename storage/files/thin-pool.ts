/** Asks the device mapper whether a thin pool zeroes a chunk before a volume gets it. Sysfs does not show that. */

import { open } from "node:fs/promises";
import { listSysfs, readSysfs } from "./device-number.ts";
import { linuxCalls } from "./linux.ts";

const CONTROL = "/dev/mapper/control";
const DM_TABLE_STATUS = 0xc138fd0c;
const DM_STATUS_TABLE_FLAG = 1 << 4;
const VERSION = 4;
/** Offsets in the kernel's `struct dm_ioctl`. */
const REQUEST = { dataSize: 12, dataStart: 16, targetCount: 20, flags: 28, name: 48, end: 312 } as const;
/** Offsets in `struct dm_target_spec`, which its parameters follow as text. */
const TARGET = { type: 24, parameters: 40 } as const;
const NAME_BYTES_MAX = 127;
const ANSWER_BYTES = 4096;

/** `sysfs`: the folder of a thin volume. Undefined if the kernel does not tell, as it does only to root. */
export async function poolZeroes(sysfs: string): Promise<boolean | undefined> {
  const name = readSysfs(`${sysfs}/slaves/${listSysfs(`${sysfs}/slaves`)[0]}/dm/name`);
  if (name === undefined) return undefined;
  const request = Buffer.alloc(ANSWER_BYTES);
  request.writeUInt32LE(VERSION);
  request.writeUInt32LE(ANSWER_BYTES, REQUEST.dataSize);
  request.writeUInt32LE(REQUEST.end, REQUEST.dataStart);
  request.writeUInt32LE(DM_STATUS_TABLE_FLAG, REQUEST.flags);
  request.write(name, REQUEST.name, NAME_BYTES_MAX);
  // Ignore the error: the caller decides what to do if the answer is unknown.
  const control = await open(CONTROL, "r+").catch(() => undefined);
  if (control === undefined) return undefined;
  try {
    const error = await linuxCalls()?.ioctlLater(control.fd, DM_TABLE_STATUS, request);
    return error === 0 ? zeroesByTable(request) : undefined;
  } finally {
    await control.close();
  }
}

/** Reads the kernel's answer. Undefined unless it is the table of a thin pool. */
export function zeroesByTable(answer: Buffer): boolean | undefined {
  const start = answer.readUInt32LE(REQUEST.dataStart);
  const textAt = (offset: number): string => answer.toString("latin1", start + offset).split("\0", 1)[0]!;
  if (answer.readUInt32LE(REQUEST.targetCount) !== 1 || textAt(TARGET.type) !== "thin-pool") return undefined;
  return !textAt(TARGET.parameters).split(" ").includes("skip_block_zeroing");
}
