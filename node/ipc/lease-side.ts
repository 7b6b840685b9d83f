/**
 * The two processes exchange these calls about leases: time-limited permissions to run a VM. The control process gets a
 * lease from the voters. The data process and the fencing process make sure that a VM with failover runs only while it
 * has one.
 */

/**
 * Two deadlines by the clock `uptimeMs`. At `suspendAtMs` the data process suspends the guest. At `endAtMs` the fencing
 * process ends a guest that is not suspended.
 */
export type Lease = { suspendAtMs: number; endAtMs: number };

export type LeaseStatus = {
  domain: string;
  /** The last lease that the fencing process has acknowledged. `suspendAtMs` is 0 if there is none. */
  lease: Lease;
  /** True if the guest is suspended for lack of a lease. It is resumed when a new lease arrives. */
  isHeld: boolean;
  /** The VM's last guest here was ended because it had no lease. */
  wasEnded: boolean;
  /** What is wrong with the fencing process or the watchdog. */
  problem?: string;
};

/** The methods of the data process; `data/leases/leases.ts` implements them. */
export type LeaseSide = {
  /**
   * Returns what could keep the fencing process from ending the VM's guest here, with the remedy; undefined if nothing
   * could. Changes nothing.
   */
  obstacle(domain: FailoverCandidate): Promise<string | undefined>;
  /**
   * From now on the VM runs here only with a lease, also after a reboot. Resolves when that is on disk, and the fencing
   * process has `lease`. The host need not have the VM yet. Idempotent. Throws FUSE_FAILED, and MIGRATION_BUSY if the
   * VM is leaving this host and had no failover. A failure undoes the call, unless `isOn` says that the VM's failover
   * is on already: other hosts may then take it over, so it needs its lease here even if the watchdog is unusable.
   */
  guard(domain: FailoverCandidate, lease: Lease, options?: { isOn?: boolean }): Promise<void>;
  /**
   * Replaces the leases of these VMs, even by shorter ones, and resumes guests that were suspended for lack of one.
   * Ignores VMs that have no failover here. Returns all VMs with failover when the fencing process has answered, or
   * after a second.
   */
  renew(leases: readonly ({ domain: string } & Lease)[]): Promise<LeaseStatus[]>;
  /** Lets the VM run without a lease, and resumes a guest that waits for one, unless `staysSuspended`. Idempotent. */
  unguard(domain: string, options?: { staysSuspended?: boolean }): Promise<void>;
  /** Like `unguard`, but only if this host does not own the VM, and the VM does not migrate and has no guest here. */
  forget(domain: string): Promise<boolean>;
};

/** The fields of a VM that are needed for its failover. Both a VM's record and its description have them. */
export type FailoverCandidate = { id: string; name: string; hypervisor: string; config: string };
