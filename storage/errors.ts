/**
 * Storage failures that a correct program must expect: full disks, lost cables, closed stores, foreign files. Callers
 * match on `code`, never on the text. To add a failure, add a commented line to the union.
 */

import { CodedError, messageOf } from "../protocol/errors.ts";

/** A used-up quota (EDQUOT), or the largest size that a file may have (EFBIG). */
export type SpaceLimit = "EDQUOT" | "EFBIG";

export type StorageErrorDetail =
  /** The range does not lie inside the store. Nothing was done. */
  | { code: "STORAGE_OUT_OF_RANGE"; offset: number; length: number; sizeBytes: number }
  /**
   * The disk is full (see `isDiskFull`). The operation may succeed once there is space. `limit` is set if the cause is
   * a quota or a file size limit, and not the disk itself.
   */
  | { code: "STORAGE_FULL"; operation: string; limit?: SpaceLimit }
  /**
   * A write waited for space on a full disk until the store was closed. The client gets no answer, so that it can
   * connect again and repeat the write.
   */
  | { code: "STORAGE_LEFT_WAITING" }
  /** The disk or the kernel failed. The write may have been done in part. */
  | { code: "STORAGE_IO"; operation: string; reason: string }
  /** A write to a store that is open for reading only. */
  | { code: "STORAGE_READ_ONLY"; operation: string }
  /** The store was closed before this operation. */
  | { code: "STORAGE_CLOSED"; operation: string }
  /** The virtual disk is frozen: writes are refused until it is thawed, and for ever after a handover. */
  | { code: "STORAGE_FENCED"; operation: string }
  /** A read or write waited for blocks from the source, and the store was closed before they arrived. */
  | { code: "STORAGE_PULL_FAILED"; operation: string; reason: string }
  /** Received blocks do not fit the disk, or do not match the data that came with them. Nothing was stored. */
  | { code: "STORAGE_BAD_ARRIVAL"; reason: string }
  /** A snapshot (`Cut`) had to save more overwritten blocks than its file may hold. It cannot be read any more. */
  | { code: "STORAGE_CUT_FULL"; maxBytes: number }
  /** There is no such file or device. */
  | { code: "STORAGE_NOT_FOUND"; path: string }
  /** The path is neither a file nor a block device. */
  | { code: "STORAGE_WRONG_KIND"; path: string }
  /** A file of that name exists already and was left alone. */
  | { code: "STORAGE_EXISTS"; path: string }
  /** Another process writes to the file, or may at any time. */
  | { code: "STORAGE_BUSY"; path: string; holder: string }
  /** The file's size differs from the disk's: it is not the disk's copy, or it was resized. */
  | { code: "STORAGE_SIZE_MISMATCH"; path: string; sizeBytes: number; expectedBytes: number }
  /** Blocks failed their checksums when read. `offset` is the first damaged block's. */
  | { code: "STORAGE_DAMAGED"; what: string; offset: number; blocks: number }
  /** A durable record is damaged, foreign, or of another version. */
  | { code: "STORAGE_CORRUPT"; what: string; reason: string };

export class StorageError extends CodedError<StorageErrorDetail> {
  constructor(detail: StorageErrorDetail, options?: ErrorOptions) {
    super(detail, sentenceOf(detail), options);
    this.name = "StorageError";
  }
}

function sentenceOf(detail: StorageErrorDetail): string {
  switch (detail.code) {
    case "STORAGE_OUT_OF_RANGE":
      return `${detail.length} bytes at offset ${detail.offset} lie outside the disk of ${detail.sizeBytes} bytes`;
    case "STORAGE_FULL":
      return `${detail.operation} failed: no space is left`;
    case "STORAGE_LEFT_WAITING":
      return "the disk was closed while a write waited for space";
    case "STORAGE_IO":
      return `${detail.operation} failed: ${detail.reason}`;
    case "STORAGE_READ_ONLY":
      return `${detail.operation} failed: the disk is open for reading only`;
    case "STORAGE_CLOSED":
      return `${detail.operation} failed: the disk is closed`;
    case "STORAGE_FENCED":
      return `${detail.operation} failed: the disk is frozen for a migration`;
    case "STORAGE_PULL_FAILED":
      return `${detail.operation} failed, because its blocks have not arrived: ${detail.reason}`;
    case "STORAGE_BAD_ARRIVAL":
      return `the received blocks do not fit the disk: ${detail.reason}`;
    case "STORAGE_CUT_FULL":
      return `the guest has overwritten more than the ${detail.maxBytes} bytes that the snapshot can keep`;
    case "STORAGE_NOT_FOUND":
      return `there is no file or device ${detail.path}`;
    case "STORAGE_WRONG_KIND":
      return `${detail.path} is neither a file nor a block device`;
    case "STORAGE_EXISTS":
      return `${detail.path} exists already`;
    case "STORAGE_BUSY":
      return `${detail.path} is in use by ${detail.holder}`;
    case "STORAGE_SIZE_MISMATCH":
      return `${detail.path} has ${detail.sizeBytes} bytes, and should have ${detail.expectedBytes}`;
    case "STORAGE_DAMAGED":
      return `${detail.what} is damaged: the data at byte ${detail.offset} differs from its checksum`;
    case "STORAGE_CORRUPT":
      return `${detail.what} is damaged: ${detail.reason}`;
  }
}

/**
 * Error codes that mean a full disk: no space left, an exhausted quota, or a file at the size limit of its file
 * system or process.
 */
const FULL_CODES: readonly unknown[] = ["STORAGE_FULL", "METADATA_FULL", "ENOSPC", "EDQUOT", "EFBIG"];
/** How LevelDB reports a full disk: it passes on only the text of the system's error. */
const FULL_TEXT = /: (No space left on device|Disk quota exceeded|File too large)$/;

/** Whether the error or one of its causes means a full disk. A retry may succeed once there is space. */
export function isDiskFull(error: unknown): boolean {
  if (typeof error !== "object" || error === null) return false;
  const { code, message, cause } = error as { code?: unknown; message?: unknown; cause?: unknown };
  if (FULL_CODES.includes(code)) return true;
  if (code === "LEVEL_IO_ERROR" && FULL_TEXT.test(String(message))) return true;
  return isDiskFull(cause);
}

/** Returns which limit made a write fail: a quota, or the largest file size. Undefined if neither did. */
export function spaceLimitOf(error: unknown): SpaceLimit | undefined {
  if (typeof error !== "object" || error === null) return undefined;
  const { code, detail, cause } = error as {
    code?: unknown;
    detail?: { limit?: SpaceLimit };
    cause?: unknown;
  };
  if (code === "EDQUOT" || code === "EFBIG") return code;
  return detail?.limit ?? spaceLimitOf(cause);
}

/** Turns the error of a failed system call into a `StorageError`. Returns a `StorageError` unchanged. */
export function storageErrorOf(cause: unknown, operation: string): StorageError {
  if (cause instanceof StorageError) return cause;
  if (isDiskFull(cause)) {
    const limit = spaceLimitOf(cause);
    return new StorageError({ code: "STORAGE_FULL", operation, ...(limit && { limit }) }, { cause });
  }
  const errno = errnoOf(cause);
  switch (errno) {
    case "EROFS":
      return new StorageError({ code: "STORAGE_READ_ONLY", operation }, { cause });
    default: {
      const reason = errno ?? messageOf(cause);
      return new StorageError({ code: "STORAGE_IO", operation, reason }, { cause });
    }
  }
}

/** Returns the name of a failed system call's error, such as "ENOENT"; undefined if it has none. */
export function errnoOf(error: unknown): string | undefined {
  if (!(error instanceof Error) || !("code" in error)) return undefined;
  return typeof error.code === "string" ? error.code : undefined;
}

/** How file systems report a block that they cannot read, or that fails their own checksum. */
const UNREADABLE: readonly unknown[] = ["EIO", "EBADMSG", "ENODATA", "EILSEQ"];

/** Whether a read has failed with this error because of the blocks that it asked for. */
export function isUnreadable(error: unknown): boolean {
  return UNREADABLE.includes(errnoOf(error instanceof StorageError ? error.cause : error));
}
