/**
 * Reads text files from users, in the encoding in which their editor saved them: UTF-8 or UTF-16, with or without a
 * byte-order mark.
 */

import { closeSync, existsSync, openSync, readSync } from "node:fs";
import { join } from "node:path";
import { homeFolder } from "./own-user.ts";
import { formatSize } from "./sizes.ts";

/** The character that the decoder writes in place of bytes that are not valid UTF-8. The original letters are lost. */
const LOST = "\uFFFD";

/** Room for the largest settings of a VM, in UTF-16. */
const TEXT_BYTES_MAX = 2 << 20;
const PIECE_BYTES = 64 << 10;

export function decodeText(bytes: Uint8Array): string {
  return new TextDecoder(encodingOf(bytes)).decode(bytes);
}

/** Reads a text file that a user wrote. Throws as `readSmallFile` does. */
export function readHandedText(path: string, bytesMax?: number): string {
  return decodeText(readSmallFile(path, bytesMax));
}

/**
 * Reads a user-specified file with a size limit, in case it is a disk image or an endless device. Throws the system's
 * errors, and throws if the file exceeds `bytesMax`.
 */
export function readSmallFile(path: string, bytesMax = TEXT_BYTES_MAX): Buffer {
  const fd = openSync(path, "r");
  try {
    // Count what is read: a pipe or a device has no size to ask for.
    const pieces: Buffer[] = [];
    for (let total = 0; total <= bytesMax; ) {
      const piece = Buffer.allocUnsafe(PIECE_BYTES);
      const length = readSync(fd, piece);
      if (length === 0) return Buffer.concat(pieces);
      pieces.push(Buffer.from(piece.subarray(0, length)));
      total += length;
    }
    throw new Error(`it has more than ${formatSize(bytesMax)}, which is too large for a file of this kind`);
  } finally {
    closeSync(fd);
  }
}

/** Blanks, and the invisible characters that texts from web pages and chats contain. */
const AROUND = /^[\s\u200B-\u200D\u2060]+|[\s\u200B-\u200D\u2060]+$/g;

/** Removes blanks and invisible characters from both ends. Returns the text unchanged if nothing would be left. */
export function trimmed(text: string): string {
  return text.replace(AROUND, "") || text;
}

/** Cleans up a path that a user typed: expands `~`, and trims blanks unless a file has exactly that name. */
export function pathMeant(text: string): string {
  const path = existsSync(text) ? text : trimmed(text);
  return path === "~" || path.startsWith("~/") ? join(homeFolder(), path.slice(2)) : path;
}

/**
 * Returns the position of the first letter that could not be decoded; undefined if there is none. Remove comments
 * from the text first, because lost letters do no harm there.
 */
export function lostLetterAt(text: string): number | undefined {
  const at = text.indexOf(LOST);
  return at < 0 ? undefined : at;
}

export const LOST_LETTER =
  "a character is not valid UTF-8: save the file as UTF-8, or `iconv -f WINDOWS-1252 -t UTF-8 FILE`";

/**
 * Finds the encoding of a text from its first two bytes: one of them is zero if the text is UTF-16. This works because
 * JSON, configurations and tokens begin with an ASCII character.
 */
function encodingOf([first, second]: Uint8Array): "utf-8" | "utf-16le" | "utf-16be" {
  if ((first === 0xff && second === 0xfe) || (first !== 0 && second === 0)) return "utf-16le";
  if ((first === 0xfe && second === 0xff) || (first === 0 && second !== 0 && second !== undefined))
    return "utf-16be";
  return "utf-8";
}
