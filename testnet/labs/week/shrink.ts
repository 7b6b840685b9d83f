/** Finds a short list of steps that still shows a fault (delta debugging). */

export type ShrinkOptions<T> = {
  /** Tries a list. Returns its steps up to the fault; undefined if it does not show the fault. */
  attempt(steps: readonly T[]): Promise<readonly T[] | undefined>;
  /** How many lists may be tried at a time. */
  atOnce: number;
  isTimeOver(): boolean;
};

/** Returns a list from which no single step can be removed, unless the time is over before. */
export async function shrink<T>(steps: readonly T[], options: ShrinkOptions<T>): Promise<readonly T[]> {
  let shortest = steps;
  for (let size = Math.ceil(steps.length / 2); size > 0 && !options.isTimeOver(); ) {
    const shorter = await withoutOneRun(shortest, size, options);
    shortest = shorter ?? shortest;
    size = shorter === undefined ? Math.floor(size / 2) : Math.min(size, Math.ceil(shorter.length / 2));
  }
  return shortest;
}

/** Tries the list without each run of `size` steps, until one attempt shows the fault. */
async function withoutOneRun<T>(
  steps: readonly T[],
  size: number,
  { attempt, atOnce, isTimeOver }: ShrinkOptions<T>,
): Promise<readonly T[] | undefined> {
  const lists = Array.from({ length: Math.ceil(steps.length / size) }, (_, run) =>
    steps.toSpliced(run * size, size),
  );
  while (lists.length > 0 && !isTimeOver()) {
    const results = await Promise.all(lists.splice(0, atOnce).map(attempt));
    const [best] = results.filter((result) => result !== undefined).toSorted((a, b) => a.length - b.length);
    if (best !== undefined) return best;
  }
  return undefined;
}
