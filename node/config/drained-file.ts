/** The file with the VMs that `drain` stopped: the daemon writes it, and `undrain` reads it. */

import { readFile } from "node:fs/promises";
import { replaceFile } from "../system/replace-file.ts";

/**
 * A VM that `drain` stopped. `generation` grows with each move of the VM. It is absent if a daemon of an earlier
 * version wrote the note.
 */
export type DrainNote = { domain: string; name: string; generation?: number };

export async function readDrainNotes(path: string): Promise<readonly DrainNote[]> {
  const text = await readFile(path, "utf8").catch((error: NodeJS.ErrnoException) => {
    if (error.code === "ENOENT") return "[]";
    throw error;
  });
  return JSON.parse(text) as DrainNote[];
}

export function writeDrainNotes(path: string, notes: readonly DrainNote[]): Promise<void> {
  return replaceFile(path, `${JSON.stringify(notes)}\n`);
}

/** Replaces the notes about one VM by others, or by none. */
export async function changeDrainNotes(
  path: string,
  domain: string,
  added: readonly DrainNote[],
): Promise<void> {
  const notes = await readDrainNotes(path);
  const others = notes.filter((note) => note.domain !== domain);
  if (others.length < notes.length || added.length > 0) await writeDrainNotes(path, [...others, ...added]);
}
