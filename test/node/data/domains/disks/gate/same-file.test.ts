/** Tests by which signs a file or device outside the data folder counts as the same, as written, or as foreign. */

import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import {
  closeSync,
  mkdtempSync,
  openSync,
  renameSync,
  rmSync,
  truncateSync,
  writeFileSync,
  writeSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { hostPaths, makeDomainFolder } from "../../../../../../node/config/host-paths.ts";
import { identified } from "../../../../../../node/data/domains/disks/vbd-identity.ts";
import { MemoryMetadata } from "../../../../../storage/metadata/memory-metadata.ts";
import { withGate } from "./lone-gate.ts";

const BLOCK = 4096;
const SIZE_BYTES = 1024 * BLOCK;

function write(path: string, offset: number, bytes: Uint8Array): void {
  const fd = openSync(path, "r+");
  writeSync(fd, bytes, 0, bytes.length, offset);
  closeSync(fd);
}

/** Writes the magic number and a new UUID of ext4. */
function format(path: string): void {
  write(path, 1080, Buffer.of(0x53, 0xef));
  write(path, 1128, randomBytes(16));
}

/** Makes a user's disk that this host has closed. Only its first `dataBytes` have data. */
async function closedDisk({ dataBytes = SIZE_BYTES, isLink = false } = {}) {
  const folder = mkdtempSync(join(tmpdir(), "sj-same-"));
  onTestFinished(() => rmSync(folder, { recursive: true }));
  const paths = hostPaths(join(folder, "data"));
  const file = join(folder, "disk.img");
  writeFileSync(file, Buffer.concat([Buffer.alloc(BLOCK), randomBytes(dataBytes - BLOCK)]));
  truncateSync(file, SIZE_BYTES);
  format(file);
  makeDomainFolder(paths, "d");
  const path = isLink ? paths.vbdFile("d", "root") : file;
  if (isLink) execFileSync("ln", ["-s", file, path]);
  const { gate } = withGate({ self: "A", metadata: new MemoryMetadata(), paths }).domains.vbds;
  const vbd = await identified({ domain: "d", name: "root", path, sizeBytes: SIZE_BYTES, exportToken: "t" });
  await gate.accept([vbd]);
  // Let the file's times differ from the noted ones, however coarse the clock is.
  const examine = async () => {
    execFileSync("sh", [
      "-c",
      'before=$(stat -Lc %z "$0"); while [ "$(stat -Lc %z "$0")" = "$before" ]; do chmod 600 "$0"; done',
      path,
    ]);
    return gate.examine(vbd);
  };
  return { gate, vbd, path, examine };
}

function copyOver(path: string, ...options: string[]): void {
  execFileSync("cp", [...options, path, `${path}.copy`]);
  renameSync(`${path}.copy`, path);
}

test.each<[string, (path: string) => void, RegExp | "same" | "written"]>([
  ["a damaged block", (path) => write(path, 5 * BLOCK, randomBytes(BLOCK)), "same"],
  ["a damaged label", (path) => write(path, 0, Buffer.alloc(BLOCK)), "same"],
  ["an exact copy", (path) => copyOver(path, "-a"), "same"],
  ["a lost end", (path) => truncateSync(path, SIZE_BYTES / 4), "same"],
  ["writes to a third", (path) => write(path, BLOCK, randomBytes(320 * BLOCK)), "written"],
  ["other data", (path) => write(path, BLOCK, randomBytes(SIZE_BYTES - BLOCK)), /other data/],
  ["a new file system on the old blocks", format, /formatted anew/],
  ["a clone", (path) => [copyOver(path), execFileSync("touch", ["-d", "@1", path])], /another file/],
])("after %s", async (_, change, expected) => {
  const { path, examine, gate, vbd } = await closedDisk();
  change(path);
  const { foreign, isWritten } = await examine();
  expect(foreign ?? (isWritten ? "written" : "same")).toMatch(expected);
  const mended = await gate.writing(vbd, async () => true, { isMend: true }).catch(() => false);
  expect(mended).toBe(expected === "same");
});

test("other data beside the few blocks of a sparse disk is noticed", async () => {
  const { path, examine } = await closedDisk({ dataBytes: 4 * BLOCK });
  write(path, 4 * BLOCK, randomBytes(SIZE_BYTES - 4 * BLOCK));
  expect((await examine()).foreign).toMatch(/other data/);
});

test("other data in place of the few blocks of a sparse disk is noticed", async () => {
  const { path, examine } = await closedDisk({ dataBytes: 8 * BLOCK });
  write(path, BLOCK, randomBytes(7 * BLOCK));
  expect((await examine()).foreign).toMatch(/other data/);
});

test("a link in the VM's folder is judged by what it leads to", async () => {
  const { path, examine } = await closedDisk({ isLink: true });
  writeFileSync(path, randomBytes(SIZE_BYTES));
  expect((await examine()).foreign).toBeDefined();
});

test("a disk that was open at a crash is recognised by the blocks that its guest has left alone", async () => {
  const { path, gate, vbd } = await closedDisk();
  const { identity: _identity, ...open } = vbd;
  write(path, 0, randomBytes(640 * BLOCK));
  expect((await gate.examine(open)).foreign).toBeUndefined();
  write(path, 0, randomBytes(SIZE_BYTES));
  expect((await gate.examine(open)).foreign).toMatch(/other data/);
});

test("a new file system is noticed on a disk that was open at a crash", async () => {
  const { path, gate, vbd, examine } = await closedDisk();
  const { identity: _identity, ...open } = vbd;
  format(path);
  await examine();
  expect((await gate.examine(open)).foreign).toMatch(/formatted anew/);
});

test("another blank file is not the same disk, even if it has the same time", async () => {
  const { path, gate, vbd } = await closedDisk();
  truncateSync(path, 0);
  truncateSync(path, SIZE_BYTES);
  const blank = await identified(vbd);
  await gate.accept([blank]);
  copyOver(path, "-a");
  expect((await gate.examine(blank)).foreign).toMatch(/another file/);
});

test("a user's file is never deleted", async () => {
  const { gate, vbd } = await closedDisk();
  expect(await gate.remove(vbd)).toBe(false);
});
