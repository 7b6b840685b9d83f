/**
 * The named pipe from which libvirt restores a VM. Its contents are those of a file with saved memory: a header, the
 * machine's XML, and QEMU's stream.
 *
 * libvirt 9.0 opens the file once. libvirt 11 opens it twice, and reads the header and the XML each time. Distributions
 * backport such changes, so the version does not say which it is. Therefore each open finds a new pipe under the same
 * name, and the pipe that libvirt has opened last gets the stream.
 */

import { closeSync, constants, openSync } from "node:fs";
import { rename, rm } from "node:fs/promises";
import { Socket } from "node:net";
import { setTimeout as pause } from "node:timers/promises";
import { QUICK_MS, runProgram } from "../../system/run.ts";
import { enlargeWriteBuffer } from "../../system/write-buffer.ts";

const MAGIC = "LibvirtQemudSave";
const HEADER_BYTES = 92;
const FORMAT_VERSION = 2;
const WAS_RUNNING = 1;
/** Linux does not report that a pipe was opened, so this is the interval for checking. */
const READER_POLL_MS = 10;

/** Creates the pipe. Call this before libvirt is told the path. */
export async function createPipe(path: string): Promise<void> {
  await rm(path, { force: true });
  await runProgram("mkfifo", ["-m", "600", path], { timeoutMs: QUICK_MS });
}

export async function removePipe(path: string): Promise<void> {
  await Promise.all([path, openedPath(path)].map((each) => rm(each, { force: true })));
}

/**
 * Writes the header and the XML whenever libvirt opens the pipe, until `opened` settles. Returns the pipe for QEMU's stream.
 * Rejects if `opened` does.
 */
export async function servePipe(path: string, xml: string, opened: Promise<unknown>): Promise<Socket> {
  let isOpened = false;
  const end = (): void => {
    isOpened = true;
  };
  opened.then(end, end);
  let pipe: Socket | undefined;
  try {
    for (; !isOpened; await pause(READER_POLL_MS)) {
      const next = openIfRead(path);
      if (next === undefined) continue;
      pipe?.destroy();
      pipe = next;
      // libvirt waits for the header, so it cannot open the path again before the new pipe is there. Keep a name for the
      // opened pipe: AppArmor allows QEMU to read it by that name.
      await rename(path, openedPath(path));
      await createPipe(path);
      pipe.write(headOf(xml));
    }
    await opened;
    if (pipe === undefined) throw new Error(`libvirt has not opened ${path}`);
    enlargeWriteBuffer(pipe);
    return pipe;
  } catch (error) {
    pipe?.destroy();
    throw error;
  }
}

function openedPath(path: string): string {
  return `${path}.opened`;
}

/** Opens the pipe for writing if another process has opened it for reading. */
function openIfRead(path: string): Socket | undefined {
  let probe: number;
  try {
    probe = openSync(path, constants.O_WRONLY | constants.O_NONBLOCK);
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === "ENXIO") return undefined;
    throw error;
  }
  try {
    // Open it for reading too. A write then does not fail when QEMU has ended, and the caller reports libvirt's reason.
    const fd = openSync(path, constants.O_RDWR | constants.O_NONBLOCK);
    // Ignore the error: each write reports it.
    return new Socket({ fd, readable: false, writable: true }).on("error", () => undefined);
  } finally {
    closeSync(probe);
  }
}

function headOf(xml: string): Buffer {
  const text = Buffer.from(`${xml}\0`);
  const header = Buffer.alloc(HEADER_BYTES);
  header.write(MAGIC, 0, "latin1");
  header.writeUInt32LE(FORMAT_VERSION, 16);
  header.writeUInt32LE(text.length, 20);
  header.writeUInt32LE(WAS_RUNNING, 24);
  return Buffer.concat([header, text]);
}
