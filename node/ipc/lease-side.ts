/**
 * The two processes exchange these calls about leases: time-limited permissions to run a domain. The control process gets a
 * lease from the voters. The data process and the fuse make sure that a guarded domain's guest runs only while it has one.
 */

/**
 * Two deadlines by the clock `uptimeMs`. At `suspendAtMs` the data process suspends the guest. At `endAtMs` the fuse ends a
 * guest that is not suspended.
 */
export type Lease = { suspendAtMs: number; endAtMs: number };

export type LeaseStatus = {
  domain: string;
  /** The last lease that the fuse has acknowledged. `suspendAtMs` is 0 if there is none. */
  lease: Lease;
  /** True if the guest is suspended for lack of a lease. It is resumed when a new lease arrives. */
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
  obstacle(domain: FailoverCandidate): Promise<string | undefined>;
  /**
   * From now on the domain runs here only with a lease, also after a reboot. Resolves when that is on disk, and the fuse has
   * `lease`. The host need not have the domain yet. Idempotent. Throws FUSE_FAILED, and MIGRATION_BUSY if the domain is
   * leaving this host and was not guarded.
   */
  guard(domain: FailoverCandidate, lease: Lease): Promise<void>;
  /**
   * Replaces the leases of these domains, even by shorter ones, and resumes guests that were suspended for lack of one.
   * Ignores domains that are not guarded here. Returns all guarded domains when the fuse has answered, or after a second.
   */
  renew(leases: readonly ({ domain: string } & Lease)[]): Promise<LeaseStatus[]>;
  /** Lets the domain run without a lease, and resumes a guest that waits for one, unless `staysSuspended`. Idempotent. */
  unguard(domain: string, options?: { staysSuspended?: boolean }): Promise<void>;
  /** Like `unguard`, but only if the domain is not this host's, does not migrate, and has no guest here. */
  forget(domain: string): Promise<boolean>;
};

/** The fields of a domain that are needed to guard it. Both a domain's record and its description have them. */
export type FailoverCandidate = { id: string; name: string; hypervisor: string; config: string };
