import { execFileSync, spawnSync } from "node:child_process";
import { createHash, randomBytes } from "node:crypto";
import { mkdtempSync, readdirSync, readFileSync, rmSync, truncateSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { libbpf, withPinned } from "../../../../node/hypervisors/kernel/libbpf.ts";
import { TRACKER_SOURCE_SHA256 } from "../../../../node/hypervisors/kernel/tracker-program.ts";
import { BPF_FOLDER, WriteTracker } from "../../../../node/hypervisors/kernel/write-tracker.ts";
import { loopWithDiscards } from "../../../loop-devices.ts";

const SIZE_BYTES = 300 * 2 ** 20;
/** The partition's first sector on its disk. */
const FIRST_SECTOR = 2048;
/**
 * The folder for the kernel's tracker in these tests. It has a name of its own, so that a daemon on this machine is
 * not disturbed.
 */
const FOLDER = join(BPF_FOLDER, `sojourn-test-${randomBytes(4).toString("hex")}`);
const canTrack =
  spawnSync("losetup", ["--find"]).status === 0 && WriteTracker.unavailable(FOLDER) === undefined;

it("the compiled program of the write tracker belongs to the present source", () => {
  const source = readFileSync(
    new URL("../../../../node/hypervisors/kernel/tracker/writes.bpf.c", import.meta.url),
  );
  expect(createHash("sha256").update(source).digest("hex")).toBe(TRACKER_SOURCE_SHA256);
});

describe.skipIf(!canTrack)("with the kernel's write tracker on partitions", () => {
  let folder: string;
  let disks: string[];
  let devices: { path: string; sizeBytes: number }[];

  beforeEach(() => {
    folder = mkdtempSync(join(tmpdir(), "sojourn-tracker-"));
    disks = ["a", "b"].map((name) => {
      const file = join(folder, name);
      writeFileSync(file, "");
      truncateSync(file, FIRST_SECTOR * 512 + SIZE_BYTES);
      return loopWithDiscards(file, ["--partscan"]);
    });
    devices = disks.map((disk) => {
      execFileSync("addpart", [disk, "1", `${FIRST_SECTOR}`, `${SIZE_BYTES / 512}`]);
      return { path: `${disk}p1`, sizeBytes: SIZE_BYTES };
    });
  });
  afterEach(() => {
    for (const disk of disks) {
      execFileSync("delpart", [disk, "1"]);
      execFileSync("losetup", ["--detach", disk]);
    }
    rmSync(folder, { recursive: true });
    rmSync(FOLDER, { recursive: true, force: true });
  });

  function write(device: number, sector: number, sectors: number): void {
    const { path } = devices[device]!;
    const options = ["if=/dev/zero", "bs=512", "oflag=direct", `seek=${sector}`, `count=${sectors}`];
    execFileSync("dd", [...options, `of=${path}`, "status=none"]);
  }

  function runs(tracker: WriteTracker): number[][][] {
    return tracker.read().map((bitmap) => [...bitmap.runs()].map(({ start, count }) => [start, count]));
  }

  it("the write tracker knows every block that was written, discarded or zeroed, and no other", () => {
    const tracker = new WriteTracker("one", devices, FOLDER);
    tracker.begin();
    write(0, 7, 1);
    write(0, 8 * 9 - 1, 2);
    write(1, 8 * 40_000, 8 * 70);
    execFileSync("blkdiscard", ["-o", `${128 << 20}`, "-l", `${101 << 20}`, devices[1]!.path]);
    execFileSync("blkdiscard", ["-z", "-o", "0", "-l", "8192", devices[1]!.path]);
    execFileSync("dd", [`if=${devices[0]!.path}`, "of=/dev/null", "bs=1M", "iflag=direct", "status=none"]);
    expect(runs(tracker)).toEqual([
      [
        [0, 1],
        [8, 2],
      ],
      [
        [0, 2],
        [32_768, 101 * 256],
      ],
    ]);
    expect(tracker.isRecording()).toBe(true);
    // Another process must be able to find the tracker by its name.
    expect(runs(new WriteTracker("one", devices, FOLDER))).toEqual(runs(tracker));
    expect(WriteTracker.all(FOLDER)).toEqual(["one"]);
    tracker.drop();
    expect(WriteTracker.all(FOLDER)).toEqual([]);
  });

  it("the write tracker is not trusted if the kernel's count of misses has changed since it began", () => {
    const tracker = new WriteTracker("one", devices, FOLDER);
    tracker.begin();
    // No test can make the kernel skip the program at will, so change the count that the tracker has noted.
    withPinned(join(FOLDER, "one-misses"), (fd) => libbpf().set(fd, 0, 2 ** 32 - 1));
    expect(new WriteTracker("one", devices, FOLDER).isRecording()).toBe(false);
    expect(() => tracker.read()).toThrow("the kernel has skipped");
    const next = new WriteTracker("two", devices, FOLDER);
    tracker.drop();
    next.begin();
    expect(next.isRecording()).toBe(true);
    for (const { path } of devices) WriteTracker.forgetDevice(path, FOLDER);
    expect(readdirSync(FOLDER).toSorted()).toEqual(["devices", "link", "writes"]);
  });

  it("the write tracker reports that it no longer records if it was replaced, or lost its program or device", () => {
    const first = new WriteTracker("one", devices, FOLDER);
    first.begin();
    const second = new WriteTracker("two", devices.slice(0, 1), FOLDER);
    second.begin();
    expect([first.isRecording(), second.isRecording()]).toEqual([false, true]);
    first.drop();
    expect(second.isRecording()).toBe(true);
    rmSync(join(FOLDER, "link"));
    expect(second.isRecording()).toBe(false);
    const third = new WriteTracker("three", devices, FOLDER);
    third.begin();
    expect([second.isRecording(), third.isRecording()]).toEqual([false, true]);
    WriteTracker.forgetDevice(devices[1]!.path, FOLDER);
    expect(third.isRecording()).toBe(false);
  });
});
