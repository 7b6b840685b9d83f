/** Shell commands and waits that several runs on the nested hosts need. */

import { messageOf } from "../../protocol/errors.ts";
import { pause, until } from "../waiting.ts";

const TIMEOUT_MS = 900_000;
/** Each look takes an emulated host time, which its work lacks. So the rest after a look is this many times as long. */
const REST_FACTOR = 6;
const REST_MS = { min: 1000, max: 10_000 };
const TRIES = 5;

/** Returns the first result of `look` that is neither false nor undefined, with an emulated host's patience. */
export function untilOnXen<T>(
  what: string,
  look: () => Promise<T | false | undefined>,
  { timeoutMs = TIMEOUT_MS } = {},
): Promise<T> {
  const slowly = async (): Promise<T | undefined> => {
    const sinceMs = performance.now();
    const found = await look();
    if (found !== false && found !== undefined) return found;
    const restMs = REST_FACTOR * (performance.now() - sinceMs);
    await pause(Math.min(REST_MS.max, Math.max(REST_MS.min, restMs)));
    return undefined;
  };
  return until(what, slowly, { timeoutMs });
}

/** Repeats a command: an emulated host may need longer for its first answer than the limits for real hosts allow. */
export async function insist(say: (what: string) => void, command: () => Promise<unknown>): Promise<void> {
  for (let left = TRIES; ; left--) {
    try {
      return void (await command());
    } catch (error) {
      if (left === 1) throw error;
      say(messageOf(error));
    }
  }
}

/** Returns a shell command that writes these lines to a file. */
export function writeLines(file: string, lines: readonly string[]): string {
  return `printf '%s\\n' ${lines.map((line) => `'${line}'`).join(" ")} >${file}`;
}

/** Returns a shell command that ends when the guest has reported on one of these consoles that it works. */
export function untilItWorks(consoles: string): string {
  return `until grep -q '"type":"status"' ${consoles}; do sleep 1; done`;
}
