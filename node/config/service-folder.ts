/** Finds the data folder with which systemd starts this host's daemon. */

import { readdirSync } from "node:fs";
import { join, resolve } from "node:path";
import { quietly } from "../../protocol/errors.ts";
import { readHandedText } from "../system/handed-text.ts";
import { isPackaged, PACKAGED_DATA_FOLDER } from "./package-places.ts";

const UNIT = "/etc/systemd/system/sojourn.service";
const ESCAPES = /%%|\$\$/g;

/** Returns the folder that the unit in /etc or a drop-in names, or else the package's. Undefined without a service. */
export function serviceDataFolder(root: string): string | undefined {
  return namingUnit(root)?.dataDir ?? (isPackaged(root) ? PACKAGED_DATA_FOLDER : undefined);
}

/** Returns the file in /etc that decides the service's data folder: the last drop-in that names one, or the unit. */
export function namingUnit(root: string): { path: string; dataDir: string; isDropIn: boolean } | undefined {
  const names = quietly(() => readdirSync(join(root, `${UNIT}.d`))) ?? [];
  const dropIns = names.filter((name) => name.endsWith(".conf")).map((name) => `${UNIT}.d/${name}`);
  for (const path of [UNIT, ...dropIns.toSorted()].toReversed()) {
    const text = quietly(() => readHandedText(join(root, path))) ?? "";
    const [, quoted, plain] = /^ExecStart=.* up (?:.* )?--data-dir[ =](?:"([^"]*)"|(\S+))/m.exec(text) ?? [];
    const word = quoted ?? plain;
    if (word === undefined) continue;
    // Only systemd can expand a variable or a specifier.
    if (!word.startsWith("/") || /[$%]/.test(word.replace(ESCAPES, ""))) continue;
    return { path, dataDir: resolve(word.replace(ESCAPES, (pair) => pair[0]!)), isDropIn: path !== UNIT };
  }
  return undefined;
}
