/** Reads the kernel's table of mounted file systems, and fstab. */

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { quietly } from "../../protocol/errors.ts";

/** `device`: `major:minor`. */
export type Mount = { device: string; folder: string; options: string[] };

/** Returns the mounts that a process sees; none if a sandbox hides its table. */
export function mountsOf(pid: number | "self"): Mount[] {
  return rowsOf(`/proc/${pid}/mountinfo`).map(([, , device = "", , folder = "", options = ""]) => {
    return { device, folder, options: options.split(",") };
  });
}

/** Returns the mount points that fstab names, except `/`. */
export function fstabFolders(root: string): string[] {
  const folders = rowsOf(join(root, "/etc/fstab")).map(([, folder = ""]) => folder.replace(/\/+$/, ""));
  return folders.filter((folder) => folder.startsWith("/"));
}

function rowsOf(path: string): string[][] {
  const lines = quietly(() => readFileSync(path, "utf8").split("\n")) ?? [];
  // Both tables have blanks and some other characters as octal numbers.
  const plain = (field: string): string =>
    field.replace(/\\([0-7]{3})/g, (_, octal: string) => String.fromCharCode(Number.parseInt(octal, 8)));
  return lines
    .filter((line) => /^\s*[^\s#]/.test(line))
    .map((line) =>
      line
        .trim()
        .split(/[ \t]+/)
        .map(plain),
    );
}

/** Returns the mount that holds `path`, which must be absolute and without symbolic links. */
export function mountOf(path: string, mounts: readonly Mount[]): Mount | undefined {
  const above = mounts.filter(({ folder }) => folder === "/" || `${path}/`.startsWith(`${folder}/`));
  // If several file systems share a mount point, the last one hides the others.
  return above.toSorted((a, b) => a.folder.length - b.folder.length).at(-1);
}
