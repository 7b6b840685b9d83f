/** Asks the user a question on the terminal. */

import { createInterface } from "node:readline/promises";

export function isTerminal(): boolean {
  // Without a terminal, `isTTY` is undefined, although its type says boolean.
  return process.stdin.isTTY === true && process.stdout.isTTY === true;
}

/** Returns true if the user answers with yes. Every other answer means no. */
export async function isYes(question: string): Promise<boolean> {
  const terminal = createInterface({ input: process.stdin, output: process.stdout });
  try {
    return /^y(?:es)?$/i.test((await terminal.question(`${question} [y/N] `)).trim());
  } catch (error) {
    // The user has typed Ctrl-C or Ctrl-D.
    if ((error as Error).name !== "AbortError") throw error;
    process.stdout.write("\n");
    return false;
  } finally {
    terminal.close();
  }
}
