/**
 * Shows a VM's configuration where the administrator of a Xen host expects it: in `<folder>/<name>.cfg`, while this
 * host has the VM. It is only for reading: the block script refuses `xl create` with it unless the VM may run here.
 */

import { existsSync, readFileSync, rmSync } from "node:fs";
import { join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import type { Log } from "../../system/log.ts";
import { fileState, MARK, writeMarked } from "../../system/marked-file.ts";
import type { DomainSpec } from "../hypervisor.ts";

/** The mode of each file with a VM's xl configuration, which may contain its screen's password. */
export const CONFIG_MODE = 0o600;

type Place = { folder: string; spec: Pick<DomainSpec, "id" | "name"> };

/** Writes the VM's configuration file. Returns false, and writes nothing, if another program's file has its name. */
export function placeConfig({ folder, spec }: Place, text: string): boolean {
  const path = pathOf({ folder, spec });
  const head = `# ${MARK}\n# Sojourn has this domain: ${toType`sojourn start ${spec.name}`}, and neither xl create nor xl migrate.\n`;
  const file = { text: head + text, mode: CONFIG_MODE };
  if (fileState(path, file) === "foreign") return false;
  writeMarked(path, file);
  return true;
}

/** Like `placeConfig`, but only logs a failure, because the VM runs without this file. */
export async function showConfig(
  place: Place,
  textOf: () => Promise<string>,
  log: Pick<Log, "info" | "warn"> | undefined,
): Promise<void> {
  const about = { domain: place.spec.id, folder: place.folder, name: place.spec.name };
  try {
    if (placeConfig(place, await textOf())) return;
    log?.warn("a VM's xl configuration was not written, because another program's file has its name", about);
  } catch (error) {
    const reason = messageOf(error);
    log?.warn("a VM's xl configuration could not be written", { ...about, reason });
  }
}

/** Removes the file only if it is this VM's: another VM may have taken the name. */
export function removeConfig(place: Place): void {
  const path = pathOf(place);
  if (!existsSync(path)) return;
  const text = readFileSync(path, "utf8");
  if (text.includes(MARK) && text.includes(`uuid = "${place.spec.id}"`)) rmSync(path);
}

function pathOf({ folder, spec }: Place): string {
  return join(folder, `${spec.name}.cfg`);
}
