/**
 * Holds parts of a file in the page cache. The kernel may take other clean pages away at any time, also while memory is
 * plentiful, so a test cannot count on what it has only read.
 */
import { createRequire } from "node:module";

const PROT_READ = 1;
const MAP_SHARED = 1;
const MADV_RANDOM = 1;

const koffi = createRequire(import.meta.url)("koffi") as typeof import("koffi");
const libc = koffi.load("libc.so.6");
const mmap = libc.func(
  "intptr_t mmap(void *address, size_t length, int protection, int flags, int fd, int64_t offset)",
);
const madvise = libc.func("int madvise(intptr_t address, size_t length, int advice)");
const mlock = libc.func("int mlock(intptr_t address, size_t length)");
const munmap = libc.func("int munmap(intptr_t address, size_t length)");

/**
 * Loads the pages of a range and no others, and holds them until the returned function is called. `offset` must be
 * page-aligned. Returns undefined if this process may not lock so much memory; a user's limit is mostly 8 MiB.
 *
 * The kernel ignores a request to drop held pages. So a test must check the product's requests, not the cache.
 */
export function holdPages(fd: number, offset: number, length: number): (() => void) | undefined {
  const address = mmap(null, length, PROT_READ, MAP_SHARED, fd, offset);
  if (Number(address) === -1) throw new Error(`mmap: errno ${koffi.errno()}`);
  // Without this, the kernel would read ahead.
  madvise(address, length, MADV_RANDOM);
  const release = (): void => void munmap(address, length);
  if (mlock(address, length) === 0) return release;
  release();
  return undefined;
}
