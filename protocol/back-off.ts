/** Computes the exponential back-off between the attempts of anything that is retried. */

/** Returns `firstMs` for `failures` = 0, and twice as much for each further failure, up to `maxMs`. */
export function backOffMs(failures: number, { firstMs, maxMs }: { firstMs: number; maxMs: number }): number {
  // Limit the exponent: 0 times Infinity is not a number.
  return Math.min(maxMs, firstMs * 2 ** Math.min(failures, 64));
}
