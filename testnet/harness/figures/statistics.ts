/** Statistics over many runs. */

/** Returns the median. There must be at least one value. */
export function median(values: readonly number[]): number {
  const sorted = values.toSorted((a, b) => a - b);
  const middle = sorted.length >> 1;
  return sorted.length % 2 === 1 ? sorted[middle]! : (sorted[middle - 1]! + sorted[middle]!) / 2;
}

/**
 * Returns the quantile of the values: a fraction `part` of all values is not larger than the result. Returns NaN if
 * there are no values.
 */
export function quantile(values: readonly number[], part: number): number {
  const sorted = values.toSorted((a, b) => a - b);
  return sorted[Math.min(sorted.length - 1, Math.max(0, Math.ceil(part * sorted.length) - 1))] ?? Number.NaN;
}

export type Interval = { low: number; high: number };

/**
 * Returns an interval that contains the true median with at least 95 % certainty, for any distribution. Its ends are
 * two of the values. If there are fewer than nine values, they are the smallest and the largest.
 */
export function medianInterval(values: readonly number[]): Interval {
  const sorted = values.toSorted((a, b) => a - b);
  const count = sorted.length;
  // The number of values below the true median has a binomial distribution. Leave out as many values at each end as
  // possible. On each side, the true median may lie beyond the remaining values with a probability of at most 2.5 %.
  let cut = 0;
  let chance = 0.5 ** count;
  for (let below = chance; below <= 0.025 && cut < count / 2; below += chance) {
    cut += 1;
    chance *= (count - cut + 1) / cut;
  }
  const rank = Math.max(0, cut - 1);
  return { low: sorted[rank]!, high: sorted[count - 1 - rank]! };
}
