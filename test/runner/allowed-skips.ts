/** The only tests that CI may skip. Any other skip fails the run: install what the test lacks in `.ci/steps.sh`. */

export type AllowedSkip = {
  file: string;
  /** A part of the test's full name. */
  name: string;
  reason: string;
};

export const ALLOWED_SKIPS: readonly AllowedSkip[] = [];
