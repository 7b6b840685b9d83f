/** Which states of a backup folder `--keep` keeps. The rules are those of restic's `forget`. */

/** The most states that a rule may keep. Each has its settings in `backup.json`. */
export const KEPT_STATES_MAX = 500;
export const KEEP_RULE = `write counts with commas, such as 7d,4w,6m: h, d, w, m and y keep the last state of that many hours, days, weeks, months and years, and a plain number the last states; at most ${KEPT_STATES_MAX} in all`;

const DAY_MS = 86_400_000;
/** The first of January 1970 was this many days after a Monday. */
const EPOCH_WEEKDAY = 3;

/** For each unit: the period of a state. `local` is its local time, read as UTC. */
const PERIODS = {
  "": (_: Date, index: number) => index,
  h: (local: Date) => local.toISOString().slice(0, 13),
  d: (local: Date) => local.toISOString().slice(0, 10),
  w: (local: Date) => Math.floor((local.getTime() / DAY_MS + EPOCH_WEEKDAY) / 7),
  m: (local: Date) => local.toISOString().slice(0, 7),
  y: (local: Date) => local.toISOString().slice(0, 4),
} as const;

export type Keep = readonly { count: number; unit: keyof typeof PERIODS }[];

/** Reads a rule such as `7d,4w,6m`; undefined if the text is none. */
export function parseKeep(text: string): Keep | undefined {
  const parts = text.split(",").map((part) => /^([1-9]\d*)([hdwmy]?)$/.exec(part.trim().toLowerCase()));
  if (parts.includes(null)) return undefined;
  const keep = parts.map((part) => ({ count: Number(part![1]), unit: part![2] as keyof typeof PERIODS }));
  const isRepeated = new Set(keep.map(({ unit }) => unit)).size < keep.length;
  return isRepeated || keep.reduce((sum, { count }) => sum + count, 0) > KEPT_STATES_MAX ? undefined : keep;
}

export function keepText(keep: Keep): string {
  return keep.map(({ count, unit }) => `${count}${unit}`).join();
}

/**
 * Returns the states to keep. Each part of the rule keeps the last state of each of its latest periods that have one.
 * While a part has fewer periods than it may keep, the oldest state stays too. `localMsOf` adds the time zone's offset.
 */
export function keptBy<State>(
  keep: Keep,
  states: readonly State[],
  { atMsOf, localMsOf }: { atMsOf(state: State): number; localMsOf(atMs: number): number },
): Set<State> {
  const newestFirst = states.toReversed().toSorted((a, b) => atMsOf(b) - atMsOf(a));
  const kept = new Set<State>();
  for (const { count, unit } of keep) {
    const periods = Map.groupBy(newestFirst, (state, index) =>
      PERIODS[unit](new Date(localMsOf(atMsOf(state))), index),
    );
    for (const [last] of [...periods.values()].slice(0, count)) kept.add(last!);
    if (periods.size < count && periods.size > 0) kept.add(newestFirst.at(-1)!);
  }
  return kept;
}
