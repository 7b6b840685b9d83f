/** Finds the files that processes have open. A *link* is a path under /proc, which leads even to a deleted file. */

import { readdirSync, readlinkSync } from "node:fs";
import { fileIdOf } from "./held-file.ts";

const DELETED = " (deleted)";

/** Returns the links to the files and devices that the process has open; none if it cannot be seen. */
export function linksOf(pid: number): string[] {
  try {
    const links = readdirSync(`/proc/${pid}/fd`).map((fd) => `/proc/${pid}/fd/${fd}`);
    return links.filter((link) => nameOfLink(link).name.startsWith("/"));
  } catch {
    return [];
  }
}

/** Returns the /proc links to the open files of all other processes. Slow if there are many processes. */
export function linksOfAll(): string[] {
  const pids = readdirSync("/proc").map(Number);
  return pids.filter((pid) => Number.isInteger(pid) && pid !== process.pid).flatMap(linksOf);
}

/** Returns the link to the file with this id (see `fileIdOf`), if there is one. */
export function linkTo(id: string | undefined, links: readonly string[]): string | undefined {
  return id === undefined ? undefined : links.find((link) => fileIdOf(link) === id);
}

/** Returns the file's present name, or its last one if that is deleted. The name is empty if the file is closed. */
export function nameOfLink(link: string): { name: string; isDeleted: boolean } {
  try {
    const text = readlinkSync(link);
    const isDeleted = text.endsWith(DELETED);
    return { name: isDeleted ? text.slice(0, -DELETED.length) : text, isDeleted };
  } catch {
    return { name: "", isDeleted: false };
  }
}
