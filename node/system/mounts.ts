/** Reads the kernel's table of mounted file systems. */

import { readFileSync } from "node:fs";
import { quietly } from "../../protocol/errors.ts";

/** `device`: `major:minor`. */
export type Mount = { device: string; folder: string; options: string[] };

/** Returns the mounts that a process sees; none if a sandbox hides its table. */
export function mountsOf(pid: number | "self"): Mount[] {
  const lines = quietly(() => readFileSync(`/proc/${pid}/mountinfo`, "utf8").trimEnd().split("\n")) ?? [];
  return lines.map((line) => {
    const [, , device = "", , point = "", options = ""] = line.split(" ");
    // The kernel writes blanks and some other characters as octal numbers.
    const folder = point.replace(/\\([0-7]{3})/g, (_, octal: string) =>
      String.fromCharCode(Number.parseInt(octal, 8)),
    );
    return { device, folder, options: options.split(",") };
  });
}

/** Returns the mount that holds `path`, which must be absolute and without symbolic links. */
export function mountOf(path: string, mounts: readonly Mount[]): Mount | undefined {
  const above = mounts.filter(({ folder }) => folder === "/" || `${path}/`.startsWith(`${folder}/`));
  // If several file systems share a mount point, the last one hides the others.
  return above.toSorted((a, b) => a.folder.length - b.folder.length).at(-1);
}
