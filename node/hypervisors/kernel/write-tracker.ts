/**
 * Tracks writes to block devices in the kernel: which blocks were written since it began, by any process, at less than a
 * microsecond per write ([writes.bpf.c](tracker/writes.bpf.c)).
 *
 *     <folder>/link            the attached program; removing this file detaches it
 *     <folder>/devices         slot ─▶ device number
 *     <folder>/writes          slot ─▶ bitmap
 *     <folder>/<tracker>-<n>   the bitmap of the tracker's device n
 *     <folder>/<tracker>-misses   how often the kernel had skipped the program when the tracker began
 *
 * The kernel skips the program for a request if it is already running on the same processor. From Linux 7.0 on, that
 * happens whenever it is preempted. The kernel only counts these misses, so one of them ends all trackers of the host.
 *
 * All of this is in the kernel's memory: it outlives the daemon, but not a reboot. So a caller first stores the tracker's
 * name durably. If the tracker is gone later, the caller trusts no bitmap.
 */

import { execFileSync } from "node:child_process";
import { closeSync, existsSync, mkdirSync, readdirSync, readFileSync, rmSync, statSync } from "node:fs";
import { join } from "node:path";
import { nextClearBit, nextSetBit } from "../../../protocol/bit-words.ts";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { blockCountOf } from "../../../protocol/units.ts";
import { deviceNumberOf } from "../../../storage/files/device-number.ts";
import { QUICK_MS } from "../../system/run.ts";
import { libbpf, withPinned } from "./libbpf.ts";
import { TRACKER_PROGRAM_BASE64 } from "./tracker-program.ts";

export const BPF_FOLDER = "/sys/fs/bpf";
const TRACKER_FOLDER = join(BPF_FOLDER, "sojourn");
/** The number of devices that the eBPF program can watch at once. A device's slot is its minor number modulo this. */
const SLOTS = 4096;
const BITMAP_PIN = /^(.+)-\d+$/;
const CHUNK_BYTES = 4096;
const BLOCKS_PER_CHUNK = CHUNK_BYTES * 8;

/**
 * `path`: a device that lies on another one, such as a `linear` device-mapper device or a partition. The kernel
 * reports only writes that it passes on to another device.
 */
export type TrackedDevice = { path: string; sizeBytes: number };

export class WriteTracker {
  /** A unique name without dots, because it becomes a file name in the kernel's bpf folder. */
  readonly id: string;
  readonly #devices: readonly TrackedDevice[];
  readonly #folder: string;

  constructor(id: string, devices: readonly TrackedDevice[], folder = TRACKER_FOLDER) {
    this.id = id;
    this.#devices = devices;
    this.#folder = folder;
  }

  /** Why this host's kernel cannot track writes; undefined if it can. The first call loads the program. */
  static unavailable(folder = TRACKER_FOLDER): string | undefined {
    try {
      attachOnce(folder);
      missesIn(folder);
      return undefined;
    } catch (error) {
      return messageOf(error);
    }
  }

  /** The ids of all trackers that were begun since the last boot and not dropped. */
  static all(folder = TRACKER_FOLDER): readonly string[] {
    if (!existsSync(folder)) return [];
    const bitmaps = readdirSync(folder).flatMap((name) => BITMAP_PIN.exec(name)?.[1] ?? []);
    return [...new Set(bitmaps)];
  }

  /** Ends all tracking of a device that is about to be removed. Its trackers no longer count as recording. */
  static forgetDevice(path: string, folder = TRACKER_FOLDER): void {
    const bitmap = bitmapOf(path, folder);
    if (bitmap === undefined) return;
    unwatch(path, folder);
    for (const name of readdirSync(folder)) {
      const pin = join(folder, name);
      const isIts = BITMAP_PIN.test(name) && withPinned(pin, (fd) => libbpf().idOf(fd)) === bitmap;
      if (!isIts) continue;
      rmSync(pin);
      rmSync(missesPin(folder, BITMAP_PIN.exec(name)![1]!), { force: true });
    }
  }

  /**
   * Starts to record the writes to all devices. Every write that is issued after this returns is recorded. Throws if
   * the kernel refuses.
   */
  begin(): void {
    attachOnce(this.#folder);
    try {
      this.#noteMisses();
      for (const [index, { path, sizeBytes }] of this.#devices.entries()) {
        const entries = Math.ceil(blockCountOf(sizeBytes) / BLOCKS_PER_CHUNK);
        const bitmap = libbpf().createArray("sojourn_bitmap", { valueBytes: CHUNK_BYTES, entries });
        try {
          libbpf().pin(bitmap, this.#pin(index));
          watch(path, bitmap, this.#folder);
        } finally {
          closeSync(bitmap);
        }
      }
    } catch (error) {
      this.drop();
      throw error;
    }
  }

  /** True if every write since `begin` was recorded and tracking still goes on. */
  isRecording(): boolean {
    return this.#untrustedReason() === undefined;
  }

  #untrustedReason(): string | undefined {
    if (!this.#isAttached()) return "the kernel's eBPF write tracker was removed";
    if (missesIn(this.#folder) !== this.#missesAtBegin())
      return "the kernel has skipped its eBPF write tracker";
    return undefined;
  }

  #noteMisses(): void {
    const note = libbpf().createArray("sojourn_misses", { valueBytes: 4, entries: 1 });
    try {
      libbpf().set(note, 0, missesIn(this.#folder));
      libbpf().pin(note, missesPin(this.#folder, this.id));
    } finally {
      closeSync(note);
    }
  }

  /** A tracker of 0.6.0 has no note. It is trusted only if the program was never skipped. */
  #missesAtBegin(): number | undefined {
    const pin = missesPin(this.#folder, this.id);
    return existsSync(pin) ? withPinned(pin, (fd) => valueAt(fd, 0)) : 0;
  }

  #isAttached(): boolean {
    if (!existsSync(join(this.#folder, "link"))) return false;
    return this.#devices.every(({ path }, index) => {
      if (!existsSync(path) || !existsSync(this.#pin(index))) return false;
      const own = withPinned(this.#pin(index), (fd) => libbpf().idOf(fd));
      return bitmapOf(path, this.#folder) === own;
    });
  }

  /**
   * The blocks written since `begin`, per device. Includes writes that are still in flight. Throws unless
   * `isRecording`.
   */
  read(): readonly BlockBitmap[] {
    const untrustedReason = this.#untrustedReason();
    if (untrustedReason !== undefined) throw new Error(untrustedReason);
    return this.#devices.map(({ sizeBytes }, index) =>
      withPinned(this.#pin(index), (fd) => readBitmap(fd, blockCountOf(sizeBytes))),
    );
  }

  /** Ends the tracker and removes its bitmaps. Call it while the devices exist, because the kernel reuses their numbers. */
  drop(): void {
    for (const [index, { path }] of this.#devices.entries()) {
      const pin = this.#pin(index);
      if (!existsSync(pin)) continue;
      const own = withPinned(pin, (fd) => libbpf().idOf(fd));
      // Leave the device alone if another tracker watches it now.
      if (existsSync(path) && bitmapOf(path, this.#folder) === own) unwatch(path, this.#folder);
      rmSync(pin);
    }
    rmSync(missesPin(this.#folder, this.id), { force: true });
  }

  #pin(index: number): string {
    return join(this.#folder, `${this.id}-${index}`);
  }
}

/**
 * Loads the eBPF program into the kernel unless it is there already. If one of its pinned files is missing, all are
 * replaced, and the bitmaps of earlier trackers no longer count.
 */
function attachOnce(folder: string): void {
  mountBpf();
  mkdirSync(folder, { recursive: true, mode: 0o700 });
  const [link, devices, writes] = [join(folder, "link"), ...mapsIn(folder)];
  if ([link, devices, writes].every((path) => existsSync(path))) return;
  for (const path of [link, devices, writes]) rmSync(path, { force: true });
  const maps = { sojourn_devices: devices, sojourn_writes: writes };
  libbpf().attach(Buffer.from(TRACKER_PROGRAM_BASE64, "base64"), "sojourn_remap", { link, maps });
}

/** Mounts the kernel's bpf file system if it is missing. systemd mounts it, but not every host has systemd. */
function mountBpf(): void {
  const mounts = readFileSync("/proc/mounts", "latin1");
  if (mounts.split("\n").some((line) => line.split(" ")[1] === BPF_FOLDER)) return;
  execFileSync("mount", ["-t", "bpf", "bpf", BPF_FOLDER], { stdio: "pipe", timeout: QUICK_MS });
}

/** Returns the low 32 bits of the program's count of misses. */
function missesIn(folder: string): number {
  return withPinned(join(folder, "link"), (fd) => libbpf().missesOf(fd)) % 2 ** 32;
}

function missesPin(folder: string, tracker: string): string {
  return join(folder, `${tracker}-misses`);
}

function mapsIn(folder: string): [devices: string, writes: string] {
  return [join(folder, "devices"), join(folder, "writes")];
}

/**
 * Starts to record the device's writes in `bitmap`. A slot has only one device: if another device had this slot, it
 * is no longer watched.
 */
function watch(path: string, bitmap: number, folder: string): void {
  const { device, slot } = numbersOf(path);
  const [devices, writes] = mapsIn(folder);
  withPinned(devices, (fd) => libbpf().set(fd, slot, device));
  // Set this value last: the call returns only when the eBPF program no longer uses the slot's old bitmap.
  withPinned(writes, (fd) => libbpf().set(fd, slot, bitmap));
}

function unwatch(path: string, folder: string): void {
  const { slot } = numbersOf(path);
  const [devices, writes] = mapsIn(folder);
  withPinned(devices, (fd) => libbpf().set(fd, slot, 0));
  withPinned(writes, (fd) => libbpf().delete(fd, slot));
}

/** The kernel's id of the bitmap in which a device's writes are recorded; undefined if they are not tracked. */
function bitmapOf(path: string, folder: string): number | undefined {
  const maps = mapsIn(folder);
  if (!maps.every((pin) => existsSync(pin))) return undefined;
  const { device, slot } = numbersOf(path);
  const [watched, bitmap] = maps.map((pin) => withPinned(pin, (fd) => valueAt(fd, slot)));
  return watched === device ? bitmap : undefined;
}

function valueAt(fd: number, key: number): number | undefined {
  const value = Buffer.alloc(4);
  return libbpf().get(fd, key, value) ? value.readUInt32LE() : undefined;
}

/** A device's number as in the kernel's memory: 12 bits of major number above 20 bits of minor. */
function numbersOf(path: string): { device: number; slot: number } {
  const { major, minor } = deviceNumberOf(statSync(path).rdev);
  return { device: major * 2 ** 20 + minor, slot: minor % SLOTS };
}

function readBitmap(fd: number, blockCount: number): BlockBitmap {
  const bitmap = new BlockBitmap(blockCount);
  const chunk = Buffer.alloc(CHUNK_BYTES);
  const words = new Uint32Array(chunk.buffer, chunk.byteOffset, CHUNK_BYTES / 4);
  for (let index = 0; index * BLOCKS_PER_CHUNK < blockCount; index++) {
    // The bitmap ends here, because the device has grown since tracking began. No write is missed: the guest was
    // taken off this tracker before it could use the new blocks.
    if (!libbpf().get(fd, index, chunk)) break;
    const first = index * BLOCKS_PER_CHUNK;
    const end = Math.min(BLOCKS_PER_CHUNK, blockCount - first);
    for (let start = nextSetBit(words, 0, end); start < end; ) {
      const stop = nextClearBit(words, start, end);
      bitmap.addRange(first + start, stop - start);
      start = nextSetBit(words, stop, end);
    }
  }
  return bitmap;
}
