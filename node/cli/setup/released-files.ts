/**
 * Finds out whether a file was edited since `sojourn setup` wrote it. Such files end with a checksum of their text. The
 * files of the first releases do not, so their checksums are listed here.
 */

import { checksumOf, hasOwnChecksum } from "../../system/marked-file.ts";

/** The checksums of these files, without the paths that differ from host to host. */
const RELEASED: ReadonlySet<string> = new Set([
  // sojourn.service
  "90c98ab403729b15",
  "ba86d604a607376b",
  // sojourn-domains.service
  "e712b972796af354",
  "e1b5107b1da54512",
  // in /etc/modules-load.d, /etc/modprobe.d and /etc/udev/rules.d
  "9d03bcd27f5e4889",
  "e0f3f6691ef198dd",
  "143b445c4065c188",
]);

export function isAsWritten(text: string): boolean {
  return hasOwnChecksum(text) || RELEASED.has(checksumOf(withoutPlaces(text)));
}

/** Removes the paths of the program and of the data folder, in the form in which `setup` writes them. */
function withoutPlaces(text: string): string {
  const path = String.raw`(?:"/[^"]*"|/\S*)`;
  return text
    .replace(
      new RegExp(`^(Exec\\w+=-?)${path}(?: ${path}(?<=bin\\.[jt]s"?))? (up|undrain|drain)\\b`, "gm"),
      "$1$2",
    )
    .replace(new RegExp(`^(.* --data-dir )${path}$`, "gm"), "$1")
    .replace(/^(Environment="?SOJOURN_DATA=).*$/gm, "$1")
    .replace(/^.*loop\/backing_file.*\n/gm, "");
}
