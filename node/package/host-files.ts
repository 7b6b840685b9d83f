/**
 * The files that a host with the .deb or the .rpm needs besides the program. They are the same that `sojourn setup --xen`
 * writes, but lie in the folders that belong to packages. If the administrator has files of the same names in /etc,
 * those are used instead.
 */

import { xenEntries } from "../cli/setup/xen.ts";
import { PACKAGED_DATA_FOLDER, PACKAGED_PROGRAM } from "../config/package-places.ts";

export type HostFile = { path: string; text: string; mode: number };

const FOLDERS: Readonly<Record<string, string>> = {
  "/etc/systemd/system/": "/usr/lib/systemd/system/",
  "/etc/modules-load.d/": "/usr/lib/modules-load.d/",
  "/etc/udev/rules.d/": "/usr/lib/udev/rules.d/",
};

export type HostFiles = {
  files: readonly HostFile[];
  folders: readonly { path: string; mode: number }[];
  /**
   * The paths at which `sojourn setup` has put the same files in /etc. They must be removed, or the package's files
   * would have no effect.
   */
  formerPaths: readonly string[];
};

export function hostFiles(): HostFiles {
  const entries = xenEntries({ program: [PACKAGED_PROGRAM], dataDir: PACKAGED_DATA_FOLDER });
  const files = entries.flatMap((entry) =>
    entry.kind === "file" ? [{ path: packagedPath(entry.path), text: entry.text, mode: entry.mode }] : [],
  );
  return {
    files,
    folders: entries.flatMap((entry) =>
      entry.kind === "folder" ? [{ path: entry.path, mode: entry.mode }] : [],
    ),
    formerPaths: entries
      .filter(({ kind, path }) => kind === "link" || (kind === "file" && packagedPath(path) !== path))
      .map(({ path }) => path),
  };
}

function packagedPath(path: string): string {
  const folder = Object.keys(FOLDERS).find((each) => path.startsWith(each));
  return folder === undefined ? path : `${FOLDERS[folder]}${path.slice(folder.length)}`;
}
