/**
 * Notes which VMs this host's libvirt has had a definition of since they came here. If libvirt lacks such a VM, an operator
 * has undefined it, or moved it with `virsh migrate`. Sojourn's own copy of the definition may then be outdated.
 *
 *     <folder>/<UUID>              empty
 *     <folder>/<UUID>.xml          Sojourn's copy, after a start or this definition was refused
 *     <folder>/<UUID>.edited.xml   libvirt's last definition, if it was edited after the VM had left
 *     <folder>/<UUID>.migrated     from libvirt's hook: `virsh migrate` has moved the guest away
 *     <folder>/<UUID>.returning    the same, while `virsh migrate` brings it back
 *     <folder>/<UUID>.copied       see held-starts.ts
 */

import { rm, stat } from "node:fs/promises";
import { join } from "node:path";
import { unlessMissing } from "../../../storage/files/missing.ts";
import { replaceFile } from "../../system/replace-file.ts";
import { makeHookFolder } from "../hook-folder.ts";

/**
 * The hook's lines that note a `virsh migrate`. libvirt forgets why a guest has ended when it restarts, but its status file
 * still names the migration when it calls the hook with "stopped". They need `uuid` and `defined`.
 */
export const MIGRATION_LINES = `if [ "$2" = stopped ] && [ -e "$defined/$uuid" ]; then
  job=$(grep -s '<job ' "/run/libvirt/qemu/$1.xml")
  case $job in
    *"async='migration out' phase='confirm3'"* | *"async='migration out' phase='confirm_resume'"*) touch "$defined/$uuid.migrated" ;;
    *"async='migration in'"*) mv "$defined/$uuid.returning" "$defined/$uuid.migrated" 2>/dev/null ;;
  esac
  rm -f "$defined/$uuid.returning"
  [ ! -e "$defined/$uuid.migrated" ] || sync "$defined"
fi
[ "$2" != stopped ] || exit 0
[ "$2" != migrate ] || mv "$defined/$uuid.migrated" "$defined/$uuid.returning" 2>/dev/null`;

/** The hook's lines that refuse a VM after that. */
export const MIGRATED_LINES = `if [ -z "$arrives" ] && [ -e "$defined/$uuid.migrated" ]; then
  echo "\\\`virsh migrate\\\` has moved $1 to another host, so it could run twice: \\\`sojourn release $1\\\` forgets it here. If that guest has ended, and the disks here are the right ones, delete $defined/$uuid.migrated" >&2
  exit 1
fi`;

export function definedFolder(dataDir: string): string {
  return join(dataDir, "libvirt", "defined");
}

export class DefinedMarks {
  readonly #folder: string;

  constructor(dataDir: string) {
    this.#folder = definedFolder(dataDir);
  }

  async has(uuid: string): Promise<boolean> {
    return (await stat(join(this.#folder, uuid)).catch(unlessMissing)) !== undefined;
  }

  async set(uuid: string): Promise<void> {
    if (await this.has(uuid)) return;
    makeHookFolder(this.#folder);
    await replaceFile(join(this.#folder, uuid), "");
  }

  async clear(uuid: string): Promise<void> {
    for (const ending of ["", ".xml", ".migrated", ".returning", ".copied"])
      await rm(join(this.#folder, uuid + ending), { force: true });
  }

  /** Returns the file in which the hook has noted a `virsh migrate`; undefined if there is none. */
  async migrationNote(uuid: string): Promise<string | undefined> {
    const name = `${uuid}.migrated`;
    return (await this.has(name)) ? join(this.#folder, name) : undefined;
  }

  /** Stores a definition for the operator to read, and to give to `virsh define`. Returns the file's path. */
  async offer(uuid: string, xml: string, { keepsEdits = false } = {}): Promise<string> {
    const path = join(this.#folder, `${uuid}.xml`);
    makeHookFolder(this.#folder);
    if (!keepsEdits || !(await this.isOffered(uuid))) await replaceFile(path, xml);
    return path;
  }

  /** Returns the file's path. */
  async keepEdit(uuid: string, xml: string): Promise<string> {
    const path = join(this.#folder, `${uuid}.edited.xml`);
    makeHookFolder(this.#folder);
    await replaceFile(path, xml);
    return path;
  }

  async dropEdit(uuid: string): Promise<void> {
    await rm(join(this.#folder, `${uuid}.edited.xml`), { force: true });
  }

  isOffered(uuid: string): Promise<boolean> {
    return this.has(`${uuid}.xml`);
  }

  async withdraw(uuid: string): Promise<void> {
    await rm(join(this.#folder, `${uuid}.xml`), { force: true });
  }
}
