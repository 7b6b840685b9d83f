/**
 * Starts worker threads from code that was read when the process began. An update replaces the files of a running
 * process, and a thread of another version would not understand its messages.
 */

import { readFileSync } from "node:fs";
import { Worker, type WorkerOptions } from "node:worker_threads";

type StartThread = (options: Pick<WorkerOptions, "name" | "workerData">) => Worker;

/** Call this while modules load. `beside`: the caller's `import.meta.url`; the build keeps the two files together. */
export function threadProgram(name: string, beside: string): StartThread {
  const isBuilt = !beside.endsWith(".ts");
  const file = new URL(`./${name}.${isBuilt ? "js" : "ts"}`, beside);
  if (!isBuilt) return (options) => new Worker(file, { ...options, execArgv: [] });
  // A built thread imports none of our files. It needs its address only to find native modules.
  const code = readFileSync(file, "utf8").replaceAll("import.meta.url", () => JSON.stringify(file.href));
  return (options) => {
    const source = encodeURIComponent(`${code}\n//# sourceURL=${file.href}`);
    return new Worker(new URL(`data:text/javascript,${source}`), { ...options, execArgv: [] });
  };
}
