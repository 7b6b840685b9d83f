/**
 * A mark is the file `leases/<domain id>` in the data folder. It says that the VM needs a lease on this host. Marks are
 * not in the journal, because libvirt's hook reads them, and because they must survive the loss of the journal.
 */

import { readdirSync, readFileSync } from "node:fs";
import { rm } from "node:fs/promises";
import { join } from "node:path";
import { z } from "zod";
import { syncPath } from "../../storage/blocks/layer-file.ts";
import { replaceFile } from "../system/replace-file.ts";
import { makeHookFolder } from "./hook-folder.ts";

const Mark = z.object({ hypervisor: z.string(), uuid: z.string().exactOptional() });
/** `uuid`: the VM's UUID in libvirt. */
export type Mark = z.infer<typeof Mark>;

export function marksFolder(dataDir: string): string {
  return join(dataDir, "leases");
}

/** Returns the marks by VM. A damaged mark names no hypervisor, and still keeps its VM from starting. */
export function readMarks(dataDir: string): Map<string, Mark> {
  const folder = marksFolder(dataDir);
  const read = (name: string): Mark => {
    try {
      return Mark.parse(JSON.parse(readFileSync(join(folder, name), "utf8")));
    } catch {
      return { hypervisor: "" };
    }
  };
  try {
    const names = readdirSync(folder).filter((name) => /^[0-9a-f-]{36}$/.test(name));
    return new Map(names.map((name) => [name, read(name)]));
  } catch (error) {
    if ((error as { code?: string }).code === "ENOENT") return new Map();
    throw error;
  }
}

export async function writeMark(dataDir: string, domain: string, mark: Mark): Promise<void> {
  if (makeHookFolder(marksFolder(dataDir))) await syncPath(dataDir);
  await replaceFile(join(marksFolder(dataDir), domain), `${JSON.stringify(mark)}\n`);
}

export async function removeMark(dataDir: string, domain: string): Promise<void> {
  await rm(join(marksFolder(dataDir), domain), { force: true });
  await syncPath(marksFolder(dataDir));
}
