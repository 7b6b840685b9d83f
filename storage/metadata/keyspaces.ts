/**
 * The prefixes of all keys in the metadata database, and what is stored under each.
 *
 * Numbers are never reused, so that records of an old folder cannot be mistaken for something else. A key is
 * `<number>/<part>/<part>…` on disk and `<name>/<part>/…` in messages. Parts are escaped, so a vbd may be called
 * `a/b`. Numbers are padded, so that keys sort numerically.
 */

export const KEYSPACES = {
  /**
   * Single records by name: `schema` has a SchemaRecord, `damage` a DamageRecord, `repair` a RepairRecord, `user` a
   * UserRecord, `place` a PlaceRecord, and `seal` a SealRecord.
   */
  meta: "00",
  /** One DomainRecord for each domain. The key has the domain's id. */
  domain: "01",
  /** One VbdRecord for each vbd. The key has the domain's id and the vbd's name. */
  vbd: "02",
  /**
   * One GenerationHeader for each entry in a domain's log of which blocks were written in which generations (stays on
   * one host). The key has the domain's id and the entry's first generation.
   */
  generation: "03",
  /**
   * The bitmaps of a domain's log of written blocks, encoded and cut into chunks. The key has the domain's id, the
   * vbd's index, the log entry's first generation, and the number of the chunk.
   */
  bitmap: "04",
  /**
   * One ReplicaRecord for each copy of a domain. The key has the domain's id and the id of the host with the copy.
   */
  replica: "05",
  /** One PlacementRecord for each host that claims a domain. The key has the domain's id and the host's id. */
  placement: "06",
  /** One HistoryRecord for each finished migration. The key has the domain's id and a sequence number. */
  history: "07",
  /** One JournalEntry for each migration that is not over yet. The key has the migration's id. */
  journal: "08",
  /**
   * One CustodyRecord for each certificate in a chain of custody. The key has the domain's id, and the generation
   * (stay on one host) that began with the certificate.
   */
  custody: "09",
  /** One WaitingRecord for each migration that waits for its turn. The key has the domain's id. */
  waiting: "10",
  /** One ForecastRecord for each migration that forecasts learn from. The key has its time and its id. */
  forecast: "11",
  /** One FailureRecord for each migration that failed. The key has the domain's id and the migration's id. */
  failure: "12",
  /** One ExportRecord for each generation that this host has exported. The key has the domain's id and the generation. */
  exported: "17",
  /**
   * One ProtectionRecord for each host that gets points of a running domain of this host. The key has the domain's id
   * and the id of that host.
   */
  protection: "13",
  /** One PointRecord for each copy on this host that gets points of a domain. The key has the domain's id. */
  point: "14",
  /** One KeptPointsRecord for each copy that gets points: the older points that it keeps. The key has the domain's id. */
  keptPoints: "15",
  /** One TrialRecord for each copy on this host that was booted as a trial, or will be. The key has the domain's id. */
  trial: "16",
  /** One TermsRecord for each protected domain that this host has, or has a copy of. The key has the domain's id. */
  terms: "21",
  /**
   * One StoredGuard for each self-restarting domain that this host owned, voted on or copied. The key has the domain's
   * id.
   */
  guard: "18",
  /** One Invitation for each domain on which this host has agreed to vote. The key has the domain's id. */
  invitation: "19",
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
 * Returns the prefix of all keys that begin with `parts`. Only whole parts match, so the keys of a domain whose id is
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
