/** `npm run release:check`: says whether the last commit may be released, and runs the steps that it still lacks. */

import { join } from "node:path";
import { GATE } from "../gate.ts";
import { releaseCheck } from "./check.ts";

const stop = new AbortController();
for (const name of ["SIGINT", "SIGTERM", "SIGHUP"]) process.on(name, () => stop.abort());
// The terminal, or the program that reads the output, has gone.
process.stdout.on("error", () => stop.abort());

process.exitCode = await releaseCheck(process.argv.slice(2), {
  root: join(import.meta.dirname, "..", ".."),
  table: GATE,
  signal: stop.signal,
  write: (text) => void process.stdout.write(text),
});
