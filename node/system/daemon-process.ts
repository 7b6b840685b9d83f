/** What both processes of the daemon share: a log on stderr, and the handling of uncaught errors. */

import { flushCompileCache } from "node:module";
import { AssertionFailure } from "../../protocol/errors.ts";
import { createLog, LOG_LEVELS, type Log, lossySink } from "./log.ts";
import { printableLines } from "./printable.ts";

/**
 * Prepares a process of the daemon: makes its log, and from now on logs uncaught errors. Call it once, as the first
 * step of a process. `SOJOURN_LOG` sets the log level.
 */
export function beginDaemonProcess(fields: { process: "control" | "data"; host: string }): Log {
  const level = LOG_LEVELS.find((one) => one === process.env.SOJOURN_LOG) ?? "info";
  const log = createLog({ level, sink: lossySink(process.stderr) }).child(fields);
  outliveStrayErrors(log);
  // With NODE_COMPILE_CACHE, Node would keep the compiled code in memory, and store it only when the daemon exits.
  flushCompileCache();
  return log;
}

/**
 * Logs uncaught errors, and survives most of them: they concern one VM, peer or file, and the process serves many.
 * After a broken invariant the process exits, because its state cannot be trusted. The next process recovers from the
 * journal.
 */
function outliveStrayErrors(log: Pick<Log, "error">): void {
  process.on("uncaughtException", (error, origin) => {
    if (mayGoOn(error, origin)) {
      log.error("an unhandled error in a background task", { error });
      return;
    }
    process.stderr.write(`${printableLines(`${error instanceof Error ? error.stack : error}`)}\n`);
    process.exit(1);
  });
}

/**
 * Whether the process may continue after an uncaught error. It may after a failed system call or an unhandled
 * rejection, but never after a failed assertion. Any other exception may have left data half changed.
 */
export function mayGoOn(error: unknown, origin: NodeJS.UncaughtExceptionOrigin): boolean {
  if (error instanceof AssertionFailure) return false;
  return origin === "unhandledRejection" || (error instanceof Error && "syscall" in error);
}
