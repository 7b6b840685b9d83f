/** The locks of the data process. None is reentrant: work that waits for a lock which it holds never ends. */

import { KeyedLock, Turns } from "../../../storage/turns.ts";

/** Each keyed lock has the domain's id as its key. Work that needs several locks takes `domain` first. */
export class HostLocks {
  /** One operation on a domain at a time: see `HostDomains.exclusive`. */
  readonly domain = new KeyedLock();
  /** Held while the files of a domain's copy are chosen and opened, or its left-over files are deleted. */
  readonly files = new KeyedLock();
  /** Held while the recovery points that this host keeps of a domain change. */
  readonly points = new KeyedLock();
  /** Held while the schedules of a domain's replicas are brought in line with its records. */
  readonly schedules = new KeyedLock();
  /** Held while a domain's replication settings are read and written back. */
  readonly terms = new KeyedLock();
  /** Held while a domain gets new vbds, because two domains could want the same file. */
  readonly newVbds = new Turns();
}
