/** Puts back a disk whose file was deleted while its guest ran. When the guest has ended, only this process has it open. */

import { link, rm, stat } from "node:fs/promises";
import { toType } from "../../../../protocol/command-text.ts";
import { messageOf } from "../../../../protocol/errors.ts";
import { syncDirectoryOf } from "../../../../storage/files/byte-file.ts";
import { fileIdOf, HeldFile } from "../../../../storage/files/held-file.ts";
import { setOwnerAndMode } from "../../../../storage/files/own-files.ts";
import { nameOfLink } from "../../../../storage/files/process-files.ts";
import type { Log } from "../../../system/log.ts";
import { copyToFile } from "../../attachment/copy-file.ts";

/** True if the file is deleted, and no other file has taken its place. */
export function isGone(file: HeldFile): boolean {
  return nameOfLink(file.link).isDeleted && fileIdOf(file.path) === undefined;
}

/** Runs `close`, which flushes and closes the disks. Then copies each of `files` to its former name. */
export async function closeAndPutBack(
  files: readonly HeldFile[],
  close: () => Promise<void>,
  log: Pick<Log, "warn" | "error">,
): Promise<void> {
  const held = files.map(({ path, link: via }) => new HeldFile(path, via));
  try {
    await close();
  } finally {
    for (const file of held) {
      const { path } = file;
      try {
        await putBack(file);
        file.close();
        log.warn("a disk's file was deleted while its guest ran, and is put back", { path });
      } catch (error) {
        // Leave the file open: it exists nowhere else.
        const remedy = `${toType`cp --sparse=always ${file.link} FILE`} saves it until the daemon ends`;
        log.error("a deleted disk could not be put back", { path, reason: messageOf(error), remedy });
      }
    }
  }
}

async function putBack(file: HeldFile): Promise<void> {
  const { name } = nameOfLink(file.link);
  const unfinished = `${name}.putting-back`;
  const before = await stat(file.link);
  await rm(unfinished, { force: true });
  try {
    await copyToFile(file.link, unfinished);
    setOwnerAndMode(unfinished, before);
    // Unlike `rename`, this spares a file that has come meanwhile.
    await link(unfinished, name);
  } finally {
    await rm(unfinished, { force: true });
  }
  syncDirectoryOf(name);
}
