/**
 * Detects two daemons that use the key of the same host, because its data folder was copied. That is dangerous: by
 * their journals, both own the same domains.
 *
 * Each start of a daemon gets a random name, its `life`, which is in every record that the daemon signs. A daemon
 * that has stopped signs nothing new. So if a new record with an earlier name arrives after records with a later
 * name, both daemons are running.
 */

/**
 * For this long after the last proof that two daemons use one key, both count as running. As long as they do run,
 * each exchange of complete states between hosts brings a new proof.
 */
export const TWINS_KEPT_MS = 3 * 60_000;

export type Lives = {
  /** The `life` in the host's newest record. `before` is the one that it replaced. */
  readonly now: string;
  readonly before: string | undefined;
  /** When it was last proven that two daemons use this host's key, by this daemon's clock. */
  readonly twinsAtMs: number;
};

export function bornAs(life: string): Lives {
  return { now: life, before: undefined, twinsAtMs: Number.NEGATIVE_INFINITY };
}

/**
 * Records that this daemon has signed a record with its own `life`. Otherwise it could mistake its records for those of
 * a second daemon.
 */
export function spokenAs(life: string, lives: Lives): Lives {
  return life === lives.now ? lives : { ...lives, now: life, before: lives.now };
}

/**
 * Notes a newer record of this host that arrived from the network. `life` names the daemon's start in which the
 * record was signed. If a later start had already replaced that one, two daemons are running.
 */
export function heardOf(life: string, lives: Lives, nowMs: number): Lives {
  const next = spokenAs(life, lives);
  return next !== lives && life === lives.before ? { ...next, twinsAtMs: nowMs } : next;
}

export function areTwins({ twinsAtMs }: Lives, nowMs: number): boolean {
  return nowMs - twinsAtMs < TWINS_KEPT_MS;
}
