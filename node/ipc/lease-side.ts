/**
 * What the two processes tell each other about leases. The control process gets a lease from the voters. The data process
 * and the fuse see to it that a guarded domain's guest runs only while it has one.
 */

/** In `uptimeMs`: when the data process suspends the guest, and when the fuse ends it unless it is suspended. */
export type Lease = { suspendAtMs: number; endAtMs: number };

export type LeaseLook = {
  domain: string;
  /** The last lease that the fuse has acknowledged. `suspendAtMs` is 0 if there is none. */
  lease: Lease;
  /** The guest is suspended because it has no lease, and goes on with the next one. */
  isHeld: boolean;
  /** The domain's last guest here was ended because it had no lease. */
  wasEnded: boolean;
  /** What is wrong with the fuse or the watchdog. */
  problem?: string;
};

/** The methods of the data process; `data/leases/leases.ts` implements them. */
export type LeaseSide = {
  /**
   * Returns what could keep the fuse from ending the domain's guest here, with the remedy; undefined if nothing could.
   * Changes nothing.
   */
  obstacle(domain: Guardable): Promise<string | undefined>;
  /**
   * From now on the domain runs here only with a lease, also after a reboot. Resolves when that is on disk, and the fuse has
   * `lease`. The host need not have the domain yet. Idempotent. Throws FUSE_FAILED, and MIGRATION_BUSY if the domain is
   * leaving this host and was not guarded.
   */
  guard(domain: Guardable, lease: Lease): Promise<void>;
  /**
   * Replaces the leases of these domains, even by shorter ones, and resumes held guests. Leaves out domains that are not
   * guarded here. Returns all guarded domains when the fuse has answered, or after a second.
   */
  renew(leases: readonly ({ domain: string } & Lease)[]): Promise<LeaseLook[]>;
  /** From now on the domain runs without a lease. A held guest goes on, unless `staysSuspended`. Idempotent. */
  unguard(domain: string, options?: { staysSuspended?: boolean }): Promise<void>;
  /** Like `unguard`, but only if the domain is not this host's, does not migrate, and has no guest here. */
  forget(domain: string): Promise<boolean>;
};

/** A domain's record has these fields, and so has its description. */
export type Guardable = { id: string; name: string; hypervisor: string; config: string };
