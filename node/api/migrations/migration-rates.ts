/**
 * Keeps, for each migration, how fast it sent data and how fast its guest wrote at the same time. The values are kept
 * as a limited number of samples, which are spread over the migration's whole time.
 */

import type { Progress, RatePoint } from "../../contract/api.ts";

const POINTS_MAX = 240;
const MIGRATIONS_MAX = 100;

type Curve = { points: RatePoint[]; everyMs: number };

export class MigrationRates {
  readonly #curves = new Map<string, Curve>();

  note(migration: string, progress: Progress, atMs: number): void {
    let curve = this.#curves.get(migration);
    if (curve === undefined) {
      for (const old of this.#curves.keys())
        if (this.#curves.size >= MIGRATIONS_MAX) this.#curves.delete(old);
      curve = { points: [], everyMs: 0 };
      this.#curves.set(migration, curve);
    }
    const { points } = curve;
    const last = points.at(-1);
    if (last !== undefined && atMs - last.atMs < curve.everyMs) return;
    const { rateBytesPerSecond: sent, dirtyRateBytesPerSecond: written } = progress;
    points.push({ atMs, sent, written });
    if (points.length < POINTS_MAX) return;
    // There are too many samples. Remove every second one, and from now on add one only half as often.
    curve.points = points.filter((_, index) => index % 2 === 0);
    curve.everyMs = (atMs - points[0]!.atMs) / curve.points.length;
  }

  /** Returns the migration's rate samples, the oldest first. Empty if there are none. */
  of(migration: string): readonly RatePoint[] {
    return this.#curves.get(migration)?.points ?? [];
  }
}
