/** On Ctrl-C, tells the user that the daemon continues the work that the command has begun. */

import { printable } from "./output.ts";

/** The exit code that shells report for a program interrupted by Ctrl-C. */
export const EXIT_INTERRUPTED = 130;

/** Does `work`. If the user interrupts it, prints the text of `goesOn` and ends the program. */
export async function tellingWhatGoesOn<T>(goesOn: () => string, work: () => Promise<T>): Promise<T> {
  const end = (): void => {
    process.stderr.write(`\n${printable(goesOn())}\n`);
    process.exit(EXIT_INTERRUPTED);
  };
  process.once("SIGINT", end);
  process.once("SIGTERM", end);
  try {
    return await work();
  } finally {
    process.off("SIGINT", end);
    process.off("SIGTERM", end);
  }
}
