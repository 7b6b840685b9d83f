/**
 * The prefixes of all keys in the metadata database, and what is stored under each.
 *
 * Numbers are never reused, so that records of an old folder cannot be mistaken for something else. A key is
 * `<number>/<part>/<part>…` on disk and `<name>/<part>/…` in messages. Parts are escaped, so a disk may be called
 * `a/b`. Numbers are padded, so that keys sort numerically.
 */

export const KEYSPACES = {
  /**
   * Single records by name: `schema` has a SchemaRecord, `damage` a DamageRecord, `repair` a RepairRecord, `user` a
   * UserRecord, `place` a PlaceRecord, and `seal` a SealRecord.
   */
  meta: "00",
  /** One DomainRecord for each VM. The key has the VM's id. */
  domain: "01",
  /** One VbdRecord for each disk. The key has the VM's id and the disk's name. */
  vbd: "02",
  /**
   * One GenerationHeader for each entry in a VM's log of which blocks were written in which generations. The key has
   * the VM's id and the entry's first generation.
   */
  generation: "03",
  /**
   * The bitmaps of a VM's log of written blocks, encoded and cut into chunks. The key has the VM's id, the disk's
   * index, the log entry's first generation, and the number of the chunk.
   */
  bitmap: "04",
  /** One ReplicaRecord for each copy of a VM. The key has the VM's id and the id of the host with the copy. */
  replica: "05",
  /** One PlacementRecord for each host that claims a VM. The key has the VM's id and the host's id. */
  placement: "06",
  /** One HistoryRecord for each finished migration. The key has the VM's id and a sequence number. */
  history: "07",
  /** One JournalEntry for each migration that is not over yet. The key has the migration's id. */
  journal: "08",
  /**
   * One CustodyRecord for each certificate in an ownership history. The key has the VM's id, and the generation that
   * began with the certificate.
   */
  custody: "09",
  /** One WaitingRecord for each migration that waits for its turn. The key has the VM's id. */
  waiting: "10",
  /** One ForecastRecord for each migration that forecasts learn from. The key has its time and its id. */
  forecast: "11",
  /** One FailureRecord for each migration that failed. The key has the VM's id and the migration's id. */
  failure: "12",
  /** One ExportRecord for each generation that this host has exported. The key has the VM's id and the generation. */
  exported: "17",
  /**
   * One ReplicationRecord for each host that gets recovery points of a running VM of this host. The key has the VM's id
   * and the id of that host.
   */
  protection: "13",
  /** One PointRecord for each replica on this host that gets recovery points of a VM. The key has the VM's id. */
  point: "14",
  /**
   * One KeptPointsRecord for each replica that gets recovery points: the older points that it keeps. The key has the
   * VM's id.
   */
  keptPoints: "15",
  /** One TrialRecord for each replica on this host that had a test boot, or will have one. The key has the VM's id. */
  trial: "16",
  /** One TermsRecord for each replicated VM that this host owns or has a replica of. The key has the VM's id. */
  terms: "21",
  /** One SumsRecord for each VM whose disks have sums on this host. The key has the VM's id. */
  sums: "22",
  /**
   * One StoredGuard for each VM with automatic failover that this host owned, voted on or had a replica of. The key has
   * the VM's id.
   */
  guard: "18",
  /** One Invitation for each VM on which this host has agreed to vote. The key has the VM's id. */
  invitation: "19",
  /** The signed label records of all hosts. The key has the id of the VM or host, and the id of the signing host. */
  labels: "30",
} as const;

export type Keyspace = keyof typeof KEYSPACES;
export type KeyPart = string | number;

/** Digits of a number within a key. 2^53 has 16 digits. */
const NUMBER_DIGITS = 16;

/** Returns the key of one record. */
export function keyOf(keyspace: Keyspace, ...parts: readonly KeyPart[]): string {
  return [KEYSPACES[keyspace], ...parts.map(escapePart)].join("/");
}

/**
 * Returns the prefix of all keys that begin with `parts`. Only whole parts match, so the keys of a VM whose id is
 * merely longer do not.
 */
export function prefixOf(keyspace: Keyspace, ...parts: readonly KeyPart[]): string {
  return `${keyOf(keyspace, ...parts)}/`;
}

/** Returns the parts that were passed to `keyOf`, with numbers as padded text. */
export function partsOf(key: string): string[] {
  return key.split("/").slice(1).map(decodeURIComponent);
}

/** Returns a key as shown to people: `domain/<id>` for `01/<id>`. */
export function readableKey(key: string): string {
  const [number, ...parts] = key.split("/");
  const name =
    Object.entries(KEYSPACES).find(([, value]) => value === number)?.[0] ?? `unknown keyspace ${number}`;
  return [name, ...parts.map((part) => part.replace(/^0{1,15}(?=\d+$)/, ""))].join("/");
}

function escapePart(part: KeyPart): string {
  if (typeof part === "number") return String(part).padStart(NUMBER_DIGITS, "0");
  // encodeURIComponent throws for a lone surrogate. No stored key contains one, so replacing it does no harm.
  return encodeURIComponent(part.toWellFormed());
}
