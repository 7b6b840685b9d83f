/** Finds out which layers no image in their folder needs, whether the image is Sojourn's or not. */

import { readdirSync, statSync } from "node:fs";
import { dirname, join, resolve } from "node:path";
import { backingOf } from "../../../hypervisors/backing-chain.ts";

/** Returns those of the layers that no other file in their folder names, directly or through other layers. */
export function unnamedAmong(layers: readonly string[]): string[] {
  const unnamed = new Set(layers);
  for (const folder of new Set(layers.map(dirname))) {
    try {
      const files = readdirSync(folder).map((name) => join(folder, name));
      const staying = files.filter((path) => !unnamed.has(path));
      // The loop also visits the layers that it appends.
      for (const path of staying) {
        const backing = statSync(path, { throwIfNoEntry: false })?.isFile() ? backingOf(path) : undefined;
        const below = backing && resolve(folder, backing.name);
        if (below !== undefined && unnamed.delete(below)) staying.push(below);
      }
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code === "ENOENT") continue;
      // A file that cannot be read may name any layer.
      for (const path of layers) if (dirname(path) === folder) unnamed.delete(path);
    }
  }
  return [...unnamed];
}
