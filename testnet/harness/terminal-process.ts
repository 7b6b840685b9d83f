/**
 * Runs one command after the other with the program's own entry file, and reports their output. Most of a short
 * command's time is the start of Node, which this saves.
 */

import { once } from "node:events";
import { pathToFileURL } from "node:url";

export type Order = { args: readonly string[]; address?: string };
export type Report = { stream: "stdout" | "stderr"; text: string } | { code: number };

const [node = "", , executable = ""] = process.argv;
let runs = 0;

function report(message: Report): void {
  process.send!(message);
}

for (const stream of ["stdout", "stderr"] as const) {
  process[stream].write = (text: string | Uint8Array): boolean => {
    report({ stream, text: Buffer.from(text).toString() });
    return true;
  };
}

process.on("disconnect", () => process.exit());
process.on("message", async ({ args, address }: Order) => {
  process.argv = [node, executable, ...args];
  if (address === undefined) delete process.env.SOJOURN_ADDR;
  else process.env.SOJOURN_ADDR = address;
  // With a new query, Node evaluates the entry file again. The modules that it imports stay loaded.
  await import(`${pathToFileURL(executable)}?${runs++}`);
  // The command is over when a process of its own would end: an open socket or a timer must show as a hang here too.
  process.channel?.unref();
  await once(process, "beforeExit");
  process.channel?.ref();
  report({ code: Number(process.exitCode ?? 0) });
  process.exitCode = undefined;
  for (const signal of ["SIGINT", "SIGTERM"]) process.removeAllListeners(signal);
  for (const stream of [process.stdout, process.stderr]) stream.removeAllListeners("error");
});
