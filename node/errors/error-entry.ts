/**
 * Defines what an entry in the table of errors (errors.ts) consists of. Its exit code tells the user where the VM is
 * now.
 */

export const EXIT_CODES = {
  0: "done",
  1: "not done; the VM is where it was, unharmed",
  2: "the command or the configuration is wrong; nothing was tried",
  3: "not finished; the VM is at the destination, unharmed",
  4: "undecided: it is not known yet on which host the VM is; `sojourn show` says what to do",
} as const;

export type ExitCode = keyof typeof EXIT_CODES;

export type Entry<Facts> = {
  meaning: string;
  exitCode: ExitCode;
  message: (facts: Facts) => string;
  remedy: (facts: Facts) => string | undefined;
};

/** Makes an entry of the table of errors. Its message and its remedy are made from the same `Facts`. */
export function entry<Facts extends Record<string, unknown>>(
  exitCode: ExitCode,
  meaning: string,
  message: (facts: Facts) => string,
  remedy: (facts: Facts) => string | undefined = () => undefined,
): Entry<Facts> {
  return { exitCode, meaning, message, remedy };
}
