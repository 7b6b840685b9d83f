import { execFileSync } from "node:child_process";
import { closeSync, mkdtempSync, openSync, readSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { describe, expect, it } from "vitest";
import { isDiskFull, StorageError, storageErrorOf } from "../../storage/errors.ts";
import { writeFully } from "../../storage/files/byte-file.ts";

describe("storage errors", () => {
  it("a write to a full disk fails with STORAGE_FULL", () => {
    // Every write to /dev/full fails because there is no space.
    const fd = openSync("/dev/full", "r+");
    expect(() => writeFully(fd, 0, new Uint8Array(1))).toThrow("STORAGE_FULL");
    closeSync(fd);
  });

  it("a used-up quota, a failed disk and a read-only mount each give the right storage error", () => {
    const errno = (code: string) => Object.assign(new Error(code), { code });
    expect(storageErrorOf(errno("EDQUOT"), "write").code).toBe("STORAGE_FULL");
    expect(storageErrorOf(errno("EFBIG"), "write").code).toBe("STORAGE_FULL");
    expect(storageErrorOf(errno("EROFS"), "write").code).toBe("STORAGE_READ_ONLY");
    expect(storageErrorOf(errno("EIO"), "write").detail).toEqual({
      code: "STORAGE_IO",
      operation: "write",
      reason: "EIO",
    });
  });

  it("isDiskFull also recognizes a full disk as the cause of another error, and nothing else", () => {
    const full = Object.assign(new Error("write"), { code: "ENOSPC" });
    expect(isDiskFull(new Error("the log cannot be written", { cause: full }))).toBe(true);
    expect(isDiskFull(new StorageError({ code: "STORAGE_FULL", operation: "write" }))).toBe(true);
    const broken = new StorageError({ code: "STORAGE_IO", operation: "write", reason: "EIO" });
    for (const other of [broken, new Error("ENOSPC"), "ENOSPC", null, undefined]) {
      expect(isDiskFull(other)).toBe(false);
    }
  });

  it("isDiskFull recognizes LevelDB's error for a full disk", () => {
    const folder = mkdtempSync(join(tmpdir(), "journal-full-"));
    const child = join(import.meta.dirname, "journal-full.child.ts");
    // Limits the size of the process's files, so that no file system has to be filled.
    const limited = `ulimit -f 400 && exec "$0" "$@"`;
    const output = execFileSync("/bin/sh", ["-c", limited, process.execPath, child, folder], {
      encoding: "utf8",
    });
    rmSync(folder, { recursive: true });
    expect(output.trim()).toBe("METADATA_FULL true");
  });

  it("a storage error keeps the failed call's error as its cause, and is not wrapped again", () => {
    let cause: unknown;
    try {
      readSync(-1, new Uint8Array(1));
    } catch (error) {
      cause = error;
    }
    const wrapped = storageErrorOf(cause, "read");
    expect(wrapped.cause).toBe(cause);
    expect(storageErrorOf(wrapped, "other")).toBe(wrapped);
    expect(wrapped).toBeInstanceOf(StorageError);
  });
});
