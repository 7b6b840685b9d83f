/** Makes random choices that can be repeated with the same seed. */

/** Is fixed, so that a commit always gets the same inputs. `NEW_SEED` sets it too, and unlike `SEED` shortens no loop over seeds. */
export const SEED: number = Number(process.env.SEED ?? process.env.NEW_SEED ?? 1);

/**
 * Draws one of several cases that prove the same rule, such as raw and qcow2, for `test.each`. The fixed seed draws the
 * first, and each further seed the next. `VARIANTS=all` runs them all.
 */
export function variants<const T>(
  cases: readonly T[],
  draw: string = process.env.VARIANTS ?? `${SEED}`,
): T[] {
  return draw === "all" ? [...cases] : [cases.at((Number(draw) - 1) % cases.length)!];
}

/** Returns a function whose results are at least 0 and less than 1 (the Mulberry32 generator). */
export function seeded(seed: number): () => number {
  let state = seed;
  return () => {
    state = (state + 0x6d2b79f5) | 0;
    let mixed = Math.imul(state ^ (state >>> 15), 1 | state);
    mixed = (mixed + Math.imul(mixed ^ (mixed >>> 7), 61 | mixed)) ^ mixed;
    return ((mixed ^ (mixed >>> 14)) >>> 0) / 2 ** 32;
  };
}

export function shuffled<T>(items: readonly T[], random: () => number): T[] {
  return items
    .map((item) => ({ item, key: random() }))
    .sort((one, other) => one.key - other.key)
    .map(({ item }) => item);
}
