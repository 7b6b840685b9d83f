/**
 * Detects two daemons that use the key of the same host, because its data folder was copied. That is dangerous: by
 * their journals, both own the same VMs.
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
  /** The daemon's run id (`life`) in the host's newest record. `before` is the previous run id. */
  readonly now: string;
  readonly before: string | undefined;
  /** When it was last proven that two daemons use this host's key, by this daemon's clock. */
  readonly twinsAtMs: number;
};

export function bornAs(life: string): Lives {
  return { now: life, before: undefined, twinsAtMs: Number.NEGATIVE_INFINITY };
}

/**
 * Makes `life` (a daemon's random name) the current one in `lives`. A daemon calls this when it signs a record;
 * otherwise it could mistake its own records for those of a second daemon.
 */
export function spokenAs(life: string, lives: Lives): Lives {
  return life === lives.now ? lives : { ...lives, now: life, before: lives.now };
}

/**
 * Notes that a newer record of a host has arrived, signed by the daemon named `life`. If that name had been replaced by
 * another one before, both daemons are still signing, so two daemons use the host's key.
 */
export function heardOf(life: string, lives: Lives, nowMs: number): Lives {
  const next = spokenAs(life, lives);
  return next !== lives && life === lives.before ? { ...next, twinsAtMs: nowMs } : next;
}

export function areTwins({ twinsAtMs }: Lives, nowMs: number): boolean {
  return nowMs - twinsAtMs < TWINS_KEPT_MS;
}
