/**
 * Tests the kernel's write tracker on devices whose numbers the test can choose. `npm run test:kernel` runs this
 * file.
 */

import { execFile, execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, truncateSync, writeFileSync } from "node:fs";
import { release, tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { WriteTracker } from "../../node/hypervisors/kernel/write-tracker.ts";

const SIZE_BYTES = 1 << 20;
/**
 * The number of slots in the tracker. A device's slot is its minor number modulo this number. So two devices whose
 * numbers differ by 4096 use the same slot.
 */
const SLOTS = 4096;
const MINOR = 77;
const ROUNDS = 40;

describe("the kernel's write tracker, with two devices", () => {
  let folder: string;
  let disk: string;

  beforeEach(() => {
    folder = mkdtempSync(join(tmpdir(), "sojourn-tracker-"));
    writeFileSync(join(folder, "disk"), "");
    truncateSync(join(folder, "disk"), SIZE_BYTES);
    disk = execFileSync("losetup", ["--find", "--show", join(folder, "disk")], { encoding: "utf8" }).trim();
  });
  afterEach(() => {
    for (const name of ["near", "far"]) execFileSync("dmsetup", ["remove", `tracker-${name}`]);
    execFileSync("losetup", ["--detach", disk]);
    rmSync(folder, { recursive: true });
  });

  function device(name: string, minor: number): { path: string; sizeBytes: number } {
    const major = /(\d+) device-mapper/.exec(readFileSync("/proc/devices", "latin1"))![1]!;
    const number = ["--major", major, "--minor", `${minor}`];
    const table = `0 ${SIZE_BYTES / 512} linear ${disk} 0`;
    execFileSync("dmsetup", ["create", `tracker-${name}`, ...number, "--table", table]);
    // `dmsetup create` does not make the device's file if it was told which device number to use. So make the file
    // here.
    execFileSync("dmsetup", ["mknodes", `tracker-${name}`]);
    return { path: `/dev/mapper/tracker-${name}`, sizeBytes: SIZE_BYTES };
  }

  function write({ path }: { path: string }, block: number): void {
    const place = ["bs=4096", `seek=${block}`, "count=1"];
    execFileSync("dd", ["if=/dev/zero", `of=${path}`, "oflag=direct", "status=none", ...place]);
  }

  function blocks(tracker: WriteTracker): number[] {
    return [...tracker.read()[0]!.runs()].map(({ start }) => start);
  }

  test("writes to one device of a slot are never recorded for the other, and each tracker knows whether it still records", () => {
    const [near, far] = [device("near", MINOR), device("far", MINOR + SLOTS)];
    const first = new WriteTracker("one", [near]);
    first.begin();
    write(far, 0);
    expect([blocks(first), first.isRecording()]).toEqual([[], true]);
    const second = new WriteTracker("two", [far]);
    second.begin();
    write(near, 0);
    expect([blocks(second), second.isRecording(), first.isRecording()]).toEqual([[], true, false]);
    first.drop();
    write(far, 1);
    expect([blocks(second), second.isRecording()]).toEqual([[1], true]);
    second.drop();
  });

  test("a writer that preempts another one leaves no write unmarked in a tracker that claims to be whole", async () => {
    const [near, far] = [device("near", MINOR), device("far", MINOR + 1)];
    const blockCount = SIZE_BYTES / 4096;
    const dd = ({ path }: { path: string }): string[] => [
      ...["dd", "if=/dev/zero", `of=${path}`, "oflag=direct", "bs=4096", `count=${blockCount}`],
    ];
    const onFirstProcessor = (command: string[]) => promisify(execFile)("taskset", ["-c", "0", ...command]);
    let skipped = 0;
    for (let round = 0; round < ROUNDS; round++) {
      const tracker = new WriteTracker(`round${round}`, [near, far]);
      tracker.begin();
      await Promise.all([onFirstProcessor(dd(near)), onFirstProcessor(["chrt", "--fifo", "1", ...dd(far)])]);
      if (!tracker.isRecording()) skipped++;
      else expect(tracker.read().map(({ population }) => population)).toEqual([blockCount, blockCount]);
      tracker.drop();
    }
    console.info(`Linux ${release()} has skipped the tracker in ${skipped} of ${ROUNDS} rounds`);
  });
});
