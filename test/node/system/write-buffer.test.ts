import { execFileSync } from "node:child_process";
import { closeSync, constants, mkdtempSync, openSync, rmSync, writeSync } from "node:fs";
import { Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, it, onTestFinished } from "vitest";
import { descriptorCalls } from "../../../node/system/descriptors.ts";
import { enlargeWriteBuffer } from "../../../node/system/write-buffer.ts";
import { MEMORY_CHUNK_SIZE_MAX } from "../../../protocol/limits.ts";

function unreadPipe(): number {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-pipe-"));
  onTestFinished(() => rmSync(folder, { recursive: true }));
  execFileSync("mkfifo", [join(folder, "pipe")]);
  return openSync(join(folder, "pipe"), constants.O_RDWR | constants.O_NONBLOCK);
}

function unreadSocket(): number {
  const [ours, theirs] = descriptorCalls()!.pair();
  onTestFinished(() => closeSync(theirs));
  return ours;
}

it.each([
  ["pipe", unreadPipe],
  ["socket", unreadSocket],
])("an enlarged %s takes a whole chunk of memory before its reader reads", (_name, open) => {
  const fd = open();
  const socket = new Socket({ fd, readable: false, writable: true });
  onTestFinished(() => void socket.destroy());
  enlargeWriteBuffer(socket);
  expect(writeSync(fd, Buffer.alloc(MEMORY_CHUNK_SIZE_MAX))).toBe(MEMORY_CHUNK_SIZE_MAX);
});
