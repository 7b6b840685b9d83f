/**
 * Linux system calls that Node lacks, by a foreign-function interface: punching holes, allocating space, finding data
 * in sparse files, and querying the page cache.
 *
 * The native library may be missing on some machines. Then `linuxCalls` returns undefined and everything still works:
 * zeroes are written instead of punched, and allocation is unknown.
 */

import { type BigIntStats, constants as modes } from "node:fs";
import { createRequire } from "node:module";
import { constants } from "node:os";
import { quietly } from "../../protocol/errors.ts";

/**
 * Mode of `fallocate` that frees the space of a range, which then reads as zero. Works for files and for devices that
 * support it.
 */
export const FALLOC_PUNCH_HOLE = 0x02 | 0x01;
/**
 * Mode of `fallocate` that fills a range with zeroes but keeps its space reserved. All modes here keep the file's
 * size.
 */
export const FALLOC_ZERO_RANGE = 0x10 | 0x01;
/** Mode of `fallocate` that takes space for the holes of a range and changes no contents. */
export const FALLOC_TAKE = 0x01;
/** Mode like `FALLOC_TAKE` that also copies blocks which the file shares with another one. Only XFS has it. */
export const FALLOC_UNSHARE = 0x40 | 0x01;

const RWF_NOWAIT = 8;
const RWF_DONTCACHE = 0x80;
/** The number of a system call for which the C library has no function yet. Linux has it since 6.5. */
const CACHESTAT = 451;
const PROT_READ = 1;
const MAP_SHARED = 1;
const POSIX_FADV_DONTNEED = 4;
const AT_FDCWD = -100;
const AT_STATX_DONT_SYNC = 0x4000;
const STATX_TYPE_AND_INODE = 0x1 | 0x100;
/** The size of `struct statx`, and the offsets of its fields. */
const STATX = { bytes: 256, mode: 28, ino: 32, rdev: 128, dev: 136 } as const;
const SEEK_END = 2;
const SEEK_DATA = 3;
const SEEK_HOLE = 4;

type FileNumbers = Pick<BigIntStats, "dev" | "ino" | "rdev" | "isBlockDevice">;

export interface LinuxCalls {
  /** The size of a page of memory: 4096 on most machines. */
  readonly pageBytes: number;
  /**
   * Calls `fallocate`, and returns 0 or the number of the error. Blocks the event loop, so use it for at most some
   * MiB.
   */
  fallocate(fd: number, options: { mode: number; offset: number; length: number }): number;
  /** Does the same as `fallocate` on a thread, for long ranges. */
  fallocateLater(fd: number, options: { mode: number; offset: number; length: number }): Promise<number>;
  /** Returns where the first data at or after `offset` begins; undefined if only a hole follows. */
  seekData(fd: number, offset: number): number | undefined;
  /**
   * Does the same as `seekData` on a thread, because ZFS first writes changed data to disk, which may take seconds.
   */
  seekDataLater(fd: number, offset: number): Promise<number | undefined>;
  /**
   * Returns where the first hole at or after `offset` begins; the end of a file counts as a hole. Runs on a thread.
   */
  seekHoleLater(fd: number, offset: number): Promise<number>;
  /** Returns a file's numbers as the kernel remembers them, without asking its server. Undefined for any error. */
  cachedStatLater(path: string): Promise<FileNumbers | undefined>;
  /** Returns where the bytes lie in this process's memory. */
  addressOf(bytes: Uint8Array): bigint;
  /** Returns the size of a file or device. */
  seekEnd(fd: number): number;
  /** Calls `ioctl` on a thread, and returns 0 or the number of the error. The kernel reads and changes `argument`. */
  ioctlLater(fd: number, request: number, argument: Buffer): Promise<number>;
  /**
   * Removes a range from the page cache. Pages that are not on disk yet stay, and so does everything if the kernel
   * cannot do it. A length of 0 reaches to the end. Runs on a thread.
   */
  dropCachedLater(fd: number, options: { offset: number; length: number }): Promise<void>;
  /**
   * Fills `target` as far as the page cache has the data, and returns the number of bytes. Never waits for the disk,
   * but the kernel may begin to load the rest of the range. Undefined if the file system has no such call.
   */
  readCached(fd: number, offset: number, target: Uint8Array): number | undefined;
  /**
   * Reads or writes on a thread, and leaves no new pages in the page cache. Returns the number of bytes, or -1 for any
   * error. Unless `fd` is open for direct I/O, this needs Linux 6.14, and not every file system can do it.
   */
  uncachedLater(
    operation: "read" | "write",
    file: { fd: number; isDirect: boolean },
    offset: number,
    bytes: Uint8Array,
  ): Promise<number>;
  /**
   * Returns a byte for each page of the range: 1 if the page is in the page cache, else 0. `offset` must be
   * page-aligned. Undefined if the kernel refuses the query. For a file that this process may not write to, the kernel
   * reports every page as cached.
   */
  cachedPages(fd: number, options: { offset: number; length: number }): Uint8Array | undefined;
}

/** A failed system call; `code` is the name of its errno, as in Node's own errors. */
export class SystemCallError extends Error {
  override readonly name = "SystemCallError";
  readonly code: string;
  constructor(call: string, errno: number) {
    const code =
      Object.entries(constants.errno).find(([, value]) => value === errno)?.[0] ?? `errno ${errno}`;
    super(`${call}: ${code}`);
    this.code = code;
  }
}

let calls: LinuxCalls | undefined | null = null;

/** Returns the system calls; undefined if the native library does not load. It is loaded at the first call. */
export function linuxCalls(): LinuxCalls | undefined {
  if (calls === null) {
    try {
      calls = load();
    } catch {
      calls = undefined;
    }
  }
  return calls;
}

type Koffi = typeof import("koffi");
type Library = ReturnType<Koffi["load"]>;

function load(): LinuxCalls | undefined {
  if (process.platform !== "linux") return undefined;
  const koffi = createRequire(import.meta.url)("koffi") as Koffi;
  const libc = koffi.load("libc.so.6");
  const fallocate = libc.func("int fallocate(int fd, int mode, int64_t offset, int64_t length)");
  const lseek = libc.func("int64_t lseek(int fd, int64_t offset, int whence)");
  const ioctl = libc.func("int ioctl(int fd, unsigned long request, void *argument)");
  const fadvise = libc.func("int posix_fadvise(int fd, int64_t offset, int64_t length, int advice)");

  const seek = (fd: number, offset: number, whence: number): number => {
    const found = Number(lseek(fd, offset, whence));
    return found < 0 ? -koffi.errno() : found;
  };
  const seekLater = (fd: number, offset: number, whence: number): Promise<number> =>
    new Promise((resolve) => {
      // In this callback, `koffi.errno()` returns the error number of this call.
      lseek.async(fd, offset, whence, (_error: unknown, result: number | bigint) => {
        const found = Number(result);
        resolve(found < 0 ? -koffi.errno() : found);
      });
    });
  return {
    fallocate: (fd, { mode, offset, length }) =>
      fallocate(fd, mode, offset, length) === 0 ? 0 : koffi.errno(),
    fallocateLater: (fd, { mode, offset, length }) =>
      new Promise((resolve) => {
        fallocate.async(fd, mode, offset, length, (_error: unknown, result: number) => {
          resolve(result === 0 ? 0 : koffi.errno());
        });
      }),
    seekData: (fd, offset) => dataAt(seek(fd, offset, SEEK_DATA)),
    seekDataLater: async (fd, offset) => dataAt(await seekLater(fd, offset, SEEK_DATA)),
    seekHoleLater: async (fd, offset) => checked("lseek", await seekLater(fd, offset, SEEK_HOLE)),
    addressOf: (bytes) => koffi.address(bytes),
    seekEnd: (fd) => checked("lseek", seek(fd, 0, SEEK_END)),
    ioctlLater: (fd, request, argument) =>
      new Promise((resolve) => {
        ioctl.async(fd, request, argument, (_error: unknown, result: number) => {
          resolve(result < 0 ? koffi.errno() : 0);
        });
      }),
    dropCachedLater: (fd, { offset, length }) =>
      new Promise((resolve) => {
        fadvise.async(fd, offset, length, POSIX_FADV_DONTNEED, () => resolve());
      }),
    cachedStatLater: cachedStatCall(libc),
    ...cacheCalls(koffi, libc),
  };
}

function cachedStatCall(libc: Library): LinuxCalls["cachedStatLater"] {
  // Not every C library has this function.
  const statx = quietly(() =>
    libc.func("int statx(int folder, const char *path, int flags, unsigned int mask, void *found)"),
  );
  return async (path) => {
    if (statx === undefined) return undefined;
    const found = Buffer.alloc(STATX.bytes);
    const hasFailed = await new Promise((resolve) => {
      const done = (error: unknown, result: number): void => resolve(error || result !== 0);
      statx.async(AT_FDCWD, path, AT_STATX_DONT_SYNC, STATX_TYPE_AND_INODE, found, done);
    });
    if (hasFailed) return undefined;
    return {
      dev: deviceAt(found, STATX.dev),
      rdev: deviceAt(found, STATX.rdev),
      ino: found.readBigUInt64LE(STATX.ino),
      isBlockDevice: () => (found.readUInt16LE(STATX.mode) & modes.S_IFMT) === modes.S_IFBLK,
    };
  };
}

/** Joins a major and a minor number, as `makedev` does. */
function deviceAt(bytes: Buffer, at: number): bigint {
  const [major, minor] = [BigInt(bytes.readUInt32LE(at)), BigInt(bytes.readUInt32LE(at + 4))];
  return ((major & ~0xfffn) << 32n) | ((major & 0xfffn) << 8n) | ((minor & ~0xffn) << 12n) | (minor & 0xffn);
}

function cacheCalls(
  koffi: Koffi,
  libc: Library,
): Pick<LinuxCalls, "pageBytes" | "readCached" | "uncachedLater" | "cachedPages"> {
  const preadv2 = libc.func("int64_t preadv2(int fd, void *vector, int count, int64_t offset, int flags)");
  const pwritev2 = libc.func("int64_t pwritev2(int fd, void *vector, int count, int64_t offset, int flags)");
  const mmap = libc.func(
    "intptr_t mmap(void *address, size_t length, int protection, int flags, int fd, int64_t offset)",
  );
  const munmap = libc.func("int munmap(intptr_t address, size_t length)");
  const mincore = libc.func("int mincore(intptr_t address, size_t length, void *pages)");
  const cachestat = libc.func("long syscall(long number, int fd, void *range, void *counts, int flags)");
  const pageBytes = Number(libc.func("int getpagesize()")());
  /** An `iovec`: an address and a length. */
  const vector = new BigUint64Array(2);
  /** Protects buffers from garbage collection while threads use them. */
  const inCalls = new Set<object>();
  return {
    pageBytes,
    readCached: (fd, offset, target) => {
      vector[0] = koffi.address(target);
      vector[1] = BigInt(target.length);
      const count = Number(preadv2(fd, vector, 1, offset, RWF_NOWAIT));
      if (count >= 0) return count;
      const { EOPNOTSUPP, EINVAL, ENOSYS } = constants.errno;
      return [EOPNOTSUPP, EINVAL, ENOSYS].includes(koffi.errno()) ? undefined : 0;
    },
    uncachedLater: (operation, { fd, isDirect }, offset, bytes) =>
      new Promise((resolve) => {
        const memory = { bytes, vector: new BigUint64Array(new ArrayBuffer(16)) };
        memory.vector.set([koffi.address(bytes), BigInt(bytes.length)]);
        inCalls.add(memory);
        const call = operation === "read" ? preadv2 : pwritev2;
        const flags = isDirect ? 0 : RWF_DONTCACHE;
        call.async(fd, memory.vector, 1, offset, flags, (error: unknown, count: number | bigint) => {
          inCalls.delete(memory);
          resolve(error ? -1 : Number(count));
        });
      }),
    cachedPages: (fd, { offset, length }) => {
      const pages = new Uint8Array(Math.ceil(length / pageBytes));
      // Fast path: if all pages are cached, `cachestat` says so in a twentieth of the time. A lower count is not
      // reliable: on overlayfs it is always 0, because the pages belong to the underlying file.
      const range = BigUint64Array.of(BigInt(offset), BigInt(length));
      const counts = new BigUint64Array(5);
      const isKnown = Number(cachestat(CACHESTAT, fd, range, counts, 0)) === 0;
      if (isKnown && counts[0] === BigInt(pages.length)) return pages.fill(1);
      const address = mmap(null, length, PROT_READ, MAP_SHARED, fd, offset);
      if (Number(address) === -1) return undefined;
      const result = mincore(address, length, pages);
      munmap(address, length);
      return result === 0 ? pages : undefined;
    },
  };
}

function dataAt(found: number): number | undefined {
  return found === -constants.errno.ENXIO ? undefined : checked("lseek", found);
}

function checked(call: string, result: number): number {
  if (result < 0) throw new SystemCallError(call, -result);
  return result;
}
