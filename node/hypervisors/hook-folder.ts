/** Creates the folders that libvirt's hook reads. Under SELinux the hook has only the rights of libvirt's daemon. */

import { existsSync, mkdirSync } from "node:fs";
import { dirname } from "node:path";
import { fileLabel, withLabels } from "../system/selinux.ts";

/** The SELinux type of libvirt's own data. Files inherit it from their folder. */
export const HOOK_FOLDER_TYPE = "virt_var_lib_t";
const PRIVATE = { recursive: true, mode: 0o700 };

/** Returns false if the folder was there already. */
export function makeHookFolder(path: string): boolean {
  if (existsSync(path)) return false;
  mkdirSync(dirname(path), PRIVATE);
  withLabels({ file: fileLabel(HOOK_FOLDER_TYPE) }, () => mkdirSync(path, PRIVATE));
  return true;
}
