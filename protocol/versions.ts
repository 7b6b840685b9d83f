/** Decides which releases work together: each works with the one before it, and no further back (CLUSTER.md §16.9). */

export const VERSION_PROTOCOL = "/sojourn/version/1.0.0";

/** A host's version, and the oldest version that it works with. */
export type Release = { version: string; oldest: string };

/** Why two hosts do not work together. `older` runs a version before `oldest`; `newer` runs `version`. */
export type VersionGap = { older: string; newer: string } & Release;

/** Releases up to 0.6.0 name no oldest version: they work with all earlier ones. */
export function releaseUpTo060(version = "0.6.0"): Release {
  return { version, oldest: "0.0.0" };
}

/** Returns undefined if the two hosts work together. Both hosts come to the same result. */
export function gapBetween(
  one: Release & { name: string },
  other: Release & { name: string },
): VersionGap | undefined {
  const [older, newer] = isBefore(one.version, other.version) ? [one, other] : [other, one];
  if (!isBefore(older.version, newer.oldest)) return undefined;
  return { older: older.name, newer: newer.name, version: newer.version, oldest: newer.oldest };
}

/** A pre-release, such as 1.0.0-rc.1, counts as its release. */
export function isBefore(one: string, other: string): boolean {
  const [ones, others] = [numbersOf(one), numbersOf(other)];
  const place = ones.findIndex((number, index) => number !== others[index]);
  return place >= 0 && ones[place]! < others[place]!;
}

function numbersOf(version: string): number[] {
  return (/^(\d+)\.(\d+)\.(\d+)/.exec(version) ?? ["", 0, 0, 0]).slice(1).map(Number);
}
