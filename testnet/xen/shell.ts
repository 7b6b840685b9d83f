/** Shell commands and waits that several runs on the nested hosts need. */

import { messageOf } from "../../protocol/errors.ts";
import { pause, until } from "../waiting.ts";

const TIMEOUT_MS = 900_000;
/** Each look takes an emulated host time, which its work lacks. */
const POLL_MS = 2000;
const TRIES = 5;

/** Waits until `look` returns true, with an emulated host's patience. */
export async function untilOnXen(what: string, look: () => Promise<boolean>): Promise<void> {
  const slowly = async (): Promise<true | undefined> => (await look()) || void (await pause(POLL_MS));
  await until(what, slowly, { timeoutMs: TIMEOUT_MS });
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
