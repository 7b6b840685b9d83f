/** The locks of the data process. None is reentrant: work that waits for a lock which it holds never ends. */

import { KeyedLock, SerialQueue } from "../../../storage/queues.ts";

/** Each keyed lock has the VM's id as its key. Work that needs several locks takes `domain` first. */
export class HostLocks {
  /** One operation on a VM at a time: see `HostDomains.exclusive`. */
  readonly domain = new KeyedLock();
  /** Held while the files of a VM's copy are chosen and opened, or its left-over files are deleted. */
  readonly files = new KeyedLock();
  /** Held while the recovery points that this host keeps of a VM change. */
  readonly points = new KeyedLock();
  /** Held while the schedules of a VM's replicas are brought in line with its records. */
  readonly schedules = new KeyedLock();
  /** Held while a VM's replication settings are read and written back. */
  readonly terms = new KeyedLock();
  /** Held while a VM gets new disks, because two VMs could want the same file. */
  readonly newVbds = new SerialQueue();
}
