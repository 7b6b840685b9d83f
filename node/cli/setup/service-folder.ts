/** Finds the data folder with which systemd starts this host's daemon. */

import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { quietly } from "../../../protocol/errors.ts";
import { isPackaged, PACKAGED_DATA_FOLDER } from "../../config/package-places.ts";
import { DAEMON_UNIT, UNIT_FOLDER } from "./systemd.ts";

/** Returns the folder that the unit in /etc or a drop-in names, or else the package's. Undefined without a service. */
export function serviceDataFolder(root: string): string | undefined {
  const unit = join(root, UNIT_FOLDER, DAEMON_UNIT);
  const dropIns = (quietly(() => readdirSync(`${unit}.d`)) ?? []).filter((name) => name.endsWith(".conf"));
  const named = [unit, ...dropIns.toSorted().map((name) => join(`${unit}.d`, name))].map(folderIn);
  return (
    named.findLast((folder) => folder !== undefined) ?? (isPackaged(root) ? PACKAGED_DATA_FOLDER : undefined)
  );
}

function folderIn(unit: string): string | undefined {
  const text = quietly(() => readFileSync(unit, "utf8")) ?? "";
  const [, quoted, plain] = /^ExecStart=.* up (?:.* )?--data-dir[ =](?:"([^"]*)"|(\S+))/m.exec(text) ?? [];
  return (quoted ?? plain)?.replace(/%%|\$\$/g, (pair) => pair[0]!);
}
