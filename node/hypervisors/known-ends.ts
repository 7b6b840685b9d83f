/**
 * Caches the exit status of guests. Listing the VMs asks for each one's status, and a host may have a thousand stopped
 * VMs. So that query must not open files or look for processes.
 */

import { statSync } from "node:fs";
import type { DomainFolder, ExitFile } from "./domain-folder.ts";

export class KnownEnds {
  /** Exit statuses by VM folder. `file` identifies the version of `exit.json` that was read. */
  readonly #ends = new Map<string, { file: string; exit: ExitFile }>();

  /** Returns the status of a VM that is known to be off: its exit status is cached, or it has no folder. */
  of({ path, exitPath }: DomainFolder): ExitFile | undefined {
    const file = identityOf(exitPath);
    const known = this.#ends.get(path);
    if (file !== undefined) return known?.file === file ? known.exit : undefined;
    this.#ends.delete(path);
    return identityOf(path) === undefined ? { state: "shutoff" } : undefined;
  }

  /** Reads from `exit.json` how the guest's process ended; undefined if the process did not write that file. */
  async read(folder: DomainFolder): Promise<ExitFile | undefined> {
    const known = this.of(folder);
    if (known !== undefined) return known;
    const file = identityOf(folder.exitPath);
    const exit = await folder.exit();
    if (file !== undefined && exit !== undefined) this.#ends.set(folder.path, { file, exit });
    return exit;
  }
}

/** Returns a string that changes whenever the file changes; undefined if the file does not exist. */
function identityOf(path: string): string | undefined {
  const found = statSync(path, { bigint: true, throwIfNoEntry: false });
  return found && `${found.ino} ${found.mtimeNs} ${found.size}`;
}
