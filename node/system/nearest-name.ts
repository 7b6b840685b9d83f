/** Finds the name that a user probably meant by a mistyped one. */

/** At most this many letters may be wrong, missing, added or swapped with the next one. */
const MISTAKES_MAX = 3;
/** The edit distance must stay below this fraction of the name's length. */
const SHARE_MAX = 0.6;

/** Returns the name that differs least from what was typed; undefined if none of them is similar. */
export function nearestName(typed: string, names: Iterable<string>): string | undefined {
  let nearest: string | undefined;
  let least = Number.POSITIVE_INFINITY;
  for (const name of new Set(names)) {
    if (Math.abs(name.length - typed.length) > MISTAKES_MAX) continue;
    const mistakes = mistakesBetween(typed.toLowerCase(), name.toLowerCase());
    const isSimilar = mistakes <= MISTAKES_MAX && mistakes < SHARE_MAX * Math.max(typed.length, name.length);
    if (!isSimilar || mistakes >= least) continue;
    nearest = name;
    least = mistakes;
  }
  return nearest;
}

/** Returns the edit distance from `a` to `b`: insertions, deletions, replacements and swaps of adjacent letters. */
export function mistakesBetween(a: string, b: string): number {
  let beforeLast: number[] = [];
  let last = Array.from({ length: b.length + 1 }, (_, column) => column);
  for (let row = 1; row <= a.length; row++) {
    const current = [row];
    for (let column = 1; column <= b.length; column++) {
      const isEqual = a[row - 1] === b[column - 1];
      const isSwapped = row > 1 && column > 1 && a[row - 1] === b[column - 2] && a[row - 2] === b[column - 1];
      current[column] = Math.min(
        last[column]! + 1,
        current[column - 1]! + 1,
        last[column - 1]! + (isEqual ? 0 : 1),
        isSwapped ? beforeLast[column - 2]! + 1 : Number.POSITIVE_INFINITY,
      );
    }
    [beforeLast, last] = [last, current];
  }
  return last[b.length]!;
}
