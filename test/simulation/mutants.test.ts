/**
 * Checks that the code which each mutant (a bug put in on purpose) replaces still exists. Otherwise the mutant would
 * change nothing, and only a run of some hours would show that.
 */

import { readFileSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { expect, it } from "vitest";
import { MUTANTS } from "./mutants.ts";
import { POINT_MUTANTS } from "./points/mutants.ts";

it.each([...MUTANTS, ...POINT_MUTANTS].map(({ name, ...mutant }) => [name, mutant] as const))(
  "the code that this seeded bug changes still exists: %s",
  (_name, { file, find, replace }) => {
    const text = readFileSync(fileURLToPath(new URL(`../../${file}`, import.meta.url)), "utf8");
    expect(text.split(find)).toHaveLength(2);
    expect(replace).not.toBe(find);
  },
);
