/** Errors about an export file, each with its remedy. */

import { messageOf } from "../../../protocol/errors.ts";
import { errnoOf } from "../../../storage/errors.ts";
import { NodeError } from "../../errors/errors.ts";

export function badFile(file: string, reason: string, remedy: string): NodeError {
  return new NodeError("COURIER_FILE", { file, reason, remedy });
}

const GO_ON = "run the same command again: it continues where it stopped";
const NAME_A_FILE = "name a file on the mounted disk, such as /mnt/usb/web.sojourn";
const FULL = `make room, or move the file and its parts to a larger disk; then ${GO_ON}`;

const SYSTEM_ERRORS: Readonly<Record<string, readonly [reason: string, remedy: string]>> = {
  ENOENT: ["it or its folder does not exist", "check the name, and that the disk is mounted"],
  ENOTDIR: ["a part of its path is a file, not a folder", NAME_A_FILE],
  EISDIR: ["it is a folder", NAME_A_FILE],
  ENODEV: ["it is a device or a pipe", NAME_A_FILE],
  ELOOP: ["it is a symbolic link, which an export does not follow", "name the file itself"],
  EEXIST: ["another file of this name is in the way", `move that file away, and ${GO_ON}`],
  EACCES: ["this user may not open it", "check the permissions of the file and its folder"],
  EROFS: ["its disk is mounted read-only", "mount it for writing, or choose another disk"],
  ENOSPC: ["its disk is full", FULL],
  EDQUOT: ["the quota on its disk is used up", FULL],
};

/** Turns the system's error about the file into one for users. Returns other errors as they are. */
export function toldOfFile(file: string, error: unknown): unknown {
  const errno = errnoOf(error);
  if (errno === undefined || !/^E[A-Z]+$/.test(errno)) return error;
  const [reason, remedy] = SYSTEM_ERRORS[errno] ?? [
    messageOf(error),
    `check the disk and its cable; then ${GO_ON}`,
  ];
  return badFile((error as { path?: string }).path ?? file, reason, remedy);
}
