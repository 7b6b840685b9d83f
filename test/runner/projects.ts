/** Sorts the test files into vitest's projects. `npm test` runs those whose names begin with `quick`. */

import { globSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { LONG_TESTS } from "./long-tests.ts";

type Project = { name: string; include: string[]; isolate: boolean; sequence: { groupOrder: number } };

const ROOT = join(import.meta.dirname, "..", "..");

/** `maintain` sees every QEMU of the machine, and refuses a run if one has started since the plan. */
const ALONE = ["test/page/maintenance.test.ts"];
/** In these long tests, the worker is only a client of daemons. */
const CLIENTS = /^test\/(e2e|page)\//;
/** A file that changes or measures its process gets a new one. The others share theirs, and so load each module once. */
const NEEDS_OWN_PROCESS =
  /\bvi\.(use|stub|reset|spyOn)|process\.(env\S* =|chdir|umask|sete?[ug]id|memoryUsage|on\b|once\b)|delete process\.|syncBuiltinESM|node:v8|\/proc\/self|hanging-disk|DataHosts|setHome|setSpawner/;

export function projects(): Project[] {
  const all = globSync("test/**/*.test.ts", { cwd: ROOT });
  const long = new Set(globSync(LONG_TESTS, { cwd: ROOT }));
  const nameOf = (file: string): string => {
    if (ALONE.includes(file)) return "long-alone";
    const mayShare = !NEEDS_OWN_PROCESS.test(readFileSync(join(ROOT, file), "utf8"));
    if (long.has(file)) return mayShare && CLIENTS.test(file) ? "long" : "long-isolated";
    return mayShare ? "quick" : "quick-isolated";
  };
  return [...Map.groupBy(all, nameOf)].map(([name, include]) => ({
    name,
    include,
    isolate: name !== "quick" && name !== "long",
    sequence: { groupOrder: name === "long-alone" ? 2 : 1 },
  }));
}
