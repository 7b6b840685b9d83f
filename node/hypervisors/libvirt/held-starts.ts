/**
 * While a host is down, another one may adopt a VM of which it has a copy, or restore its backup. So after a boot,
 * libvirt's hook holds such a VM back until the daemon has asked the other hosts. The daemon then makes up for the start
 * that the hook has refused.
 *
 *     <the folder of defined-marks.ts>/<UUID>.copied    names the next folder, which a boot empties
 *     /run/libvirt/sojourn-starts/<UUID>.allowed        the daemon has asked since the boot
 *     /run/libvirt/sojourn-starts/<UUID>.wanted         the hook has refused a start
 *
 * Each side writes its file before it looks for the other's, so no start is lost.
 */

import { chmod, mkdir, rm, stat, writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { unlessMissing } from "../../../storage/files/missing.ts";
import { replaceFile } from "../../system/replace-file.ts";
import { makeHookFolder } from "../hook-folder.ts";
import { definedFolder } from "./defined-marks.ts";
import { startsFolder } from "./start-notes.ts";

/** The hook's lines. They need `uuid` and `defined`, and allow an incoming migration (`arrives`). */
export const HOLDING_LINES = `if [ -z "$arrives" ] && [ -e "$defined/$uuid" ] && read -r starts 2>/dev/null <"$defined/$uuid.copied"; then
  { mkdir -p -m 700 "$starts" && touch "$starts/$uuid.wanted"; } 2>/dev/null
  if [ ! -e "$starts/$uuid.allowed" ]; then
    echo "another host may have adopted $1 while this one was down. Sojourn's daemon asks them, and then starts $1 here unless one has. If the daemon cannot run, and $1 runs nowhere else, delete $defined/$uuid.copied" >&2
    exit 1
  fi
  rm -f "$starts/$uuid.wanted"
fi`;

export class HeldStarts {
  readonly #marks: string;
  readonly #starts: string;

  constructor(dataDir: string, socketFolder: string) {
    this.#marks = definedFolder(dataDir);
    this.#starts = startsFolder(socketFolder);
  }

  /** Makes the hook hold the VM back after each later boot. */
  async holdAfterBoot(uuid: string): Promise<void> {
    const path = this.#markOf(uuid);
    if (await exists(path)) return;
    await this.#noteAllowed(uuid);
    makeHookFolder(dirname(path));
    await replaceFile(path, `${this.#starts}\n`);
  }

  async holdNoMore(uuid: string): Promise<void> {
    await rm(this.#markOf(uuid), { force: true });
  }

  async isHeld(uuid: string): Promise<boolean> {
    return (await exists(this.#markOf(uuid))) && !(await exists(join(this.#starts, `${uuid}.allowed`)));
  }

  /** Lets libvirt start the VM until the next boot. Call this when no other host has claimed it. */
  async allow(uuid: string): Promise<void> {
    if (await this.isHeld(uuid)) await this.#noteAllowed(uuid);
  }

  /** True if the hook has refused a start, and none has followed. */
  isWanted(uuid: string): Promise<boolean> {
    return exists(join(this.#starts, `${uuid}.wanted`));
  }

  /** Call this after a start that has passed the hook, and then failed. */
  async want(uuid: string): Promise<void> {
    await writeFile(join(this.#starts, `${uuid}.wanted`), "");
  }

  async forgetWanted(uuid: string): Promise<void> {
    await rm(join(this.#starts, `${uuid}.wanted`), { force: true });
  }

  async #noteAllowed(uuid: string): Promise<void> {
    // libvirt may not have made its folder yet, and others must be able to enter that.
    const made = await mkdir(dirname(this.#starts), { recursive: true });
    if (made !== undefined) await chmod(made, 0o755);
    await mkdir(this.#starts, { recursive: true, mode: 0o700 });
    await writeFile(join(this.#starts, `${uuid}.allowed`), "");
  }

  #markOf(uuid: string): string {
    return join(this.#marks, `${uuid}.copied`);
  }
}

async function exists(path: string): Promise<boolean> {
  return (await stat(path).catch(unlessMissing)) !== undefined;
}
