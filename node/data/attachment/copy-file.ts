/** Copies a file or a device to a new sparse file on this host. */

import { constants, copyFile, open, stat } from "node:fs/promises";
import { setImmediate } from "node:timers/promises";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { type BlockIndex, blockCountOf } from "../../../protocol/units.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { SalvagingStore } from "../../../storage/blocks/unreadable.ts";
import { errnoOf } from "../../../storage/errors.ts";
import { sizeOfPath } from "../../../storage/files/path-size.ts";
import { changedBlocks, PointView } from "../../../storage/logs/point-view.ts";
import type { UndoSegment } from "../../../storage/logs/undo-log.ts";
import { closing } from "../../system/closing.ts";
import { copyBlocks } from "../transfer/copy.ts";
import { CopyAttachment, type CopyFile, openCopy, openUngated } from "./copy-attachment.ts";

/** A copy is flushed after this much, so that it leaves the page cache to this host's guests. */
const FLUSH_BYTES = 64 << 20;

export type CopyOptions = {
  /** Set this to false if a later write to either file must not need new space. */
  mayClone?: boolean;
  /** Called before `bytes` are written. Throws if they do not fit. */
  take?(bytes: number): void;
  /** The undo logs to apply to the copy. */
  segments?(): readonly UndoSegment[];
  /** Called for each block that cannot be read, and is zero in the copy. Without this, such a block fails the copy. */
  onUnreadable?(block: BlockIndex): void;
  signal?: AbortSignal | undefined;
};

/** The copy is durable when this resolves. After a failure, a part of it may exist. */
export function copyToFile(from: string | CopyFile, path: string, options: CopyOptions = {}): Promise<void> {
  const { mayClone = true, take, segments = () => [], onUnreadable, signal } = options;
  return closing(async (later) => {
    const file = typeof from === "string" ? { path: from, sizeBytes: sizeOfPath(from) } : from;
    const disk = onUnreadable ? new SalvagingStore(openCopy(file), onUnreadable) : openCopy(file);
    const source = later(new PointView(disk, { segments, rollBacks: () => 0 }));
    const stats = await stat(file.path);
    const isClone = mayClone && stats.isFile() && (await isCloned(file.path, path));
    if (!isClone)
      await FileBlockStore.create(path, { sizeBytes: stats.isFile() ? stats.size : file.sizeBytes }).close();
    const { sizeBytes, isQcow2, layer } = file;
    const copy = later(
      CopyAttachment.of([
        openUngated({ path, sizeBytes, ...(isQcow2 && { isQcow2 }), ...(layer && { layer }) }),
      ]),
    );
    const blocks = isClone ? changedBlocks(segments(), sizeBytes) : BlockBitmap.full(blockCountOf(sizeBytes));
    let unflushedBytes = 0;
    await copyBlocks([source], [blocks], {
      piecesAtOnce: 1,
      holeBlocksMax: blocks.blockCount,
      beforeRead: () => signal?.throwIfAborted(),
      write: async (vbd, piece) => {
        take?.(piece.data.length);
        await copy.arrive(vbd, isClone ? piece : { ...piece, zeroes: [] });
        unflushedBytes += piece.data.length;
        // Yield to other guests' requests, because reads and writes in the page cache never do.
        await (unflushedBytes < FLUSH_BYTES ? setImmediate() : copy.flush());
        unflushedBytes %= FLUSH_BYTES;
      },
    });
    await copy.flush();
  });
}

/** Makes a new file that shares the blocks of `from`, durably. Returns false if the file system cannot; XFS and btrfs can. */
export async function isCloned(from: string, to: string): Promise<boolean> {
  try {
    await copyFile(from, to, constants.COPYFILE_FICLONE_FORCE | constants.COPYFILE_EXCL);
  } catch (error) {
    if (errnoOf(error) === "EEXIST") throw error;
    return false;
  }
  const clone = await open(to, constants.O_RDONLY | constants.O_NOFOLLOW);
  await clone.sync().finally(() => clone.close());
  return true;
}
