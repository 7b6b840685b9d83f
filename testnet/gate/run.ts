/** `npm run release:check` and `npm run soak`. */

import { join } from "node:path";
import { GATE } from "../gate.ts";
import { SOAK } from "../soak.ts";
import { releaseCheck } from "./check.ts";
import type { Surroundings } from "./runner.ts";
import { soak } from "./soak.ts";

const stop = new AbortController();
for (const name of ["SIGINT", "SIGTERM", "SIGHUP"]) process.on(name, () => stop.abort());
// The terminal, or the program that reads the output, has gone.
process.stdout.on("error", () => stop.abort());

const around: Surroundings = {
  root: join(import.meta.dirname, "..", ".."),
  signal: stop.signal,
  write: (text) => void process.stdout.write(text),
};
const [program, ...args] = process.argv.slice(2);
process.exitCode = await (program === "soak" ? soak(args, SOAK, around) : releaseCheck(args, GATE, around));
