/** Stores this host's votes and claims for VMs with automatic failover (FAILOVER.md §23). */
import { z } from "zod";
import { PATIENCE_MAX, VOTERS_MAX } from "../../protocol/failover/claim.ts";
import type { GuardRecord } from "../../protocol/failover/state.ts";
import { type GuardSeal, guardEntries } from "./guard-seal.ts";
import type { KeyValueStore, WriteOperation } from "./key-value-store.ts";
import { prefixOf } from "./keyspaces.ts";
import { type InvalidRecord, RecordSpace } from "./record-space.ts";

const Id = z.string().min(1).max(256);
/** A counter, such as a term or a generation. Peers supply it, so it is capped far below 2^53 and can always be raised. */
export const Ordinal = z
  .int()
  .min(1)
  .max(2 ** 48);
/** A claim names at most this many hosts with a replica. */
export const COPIES_MAX = 16;

export const GuardName = z.strictObject({ born: Ordinal, number: Ordinal });
export type GuardName = z.infer<typeof GuardName>;

const Guard = z.strictObject({
  ...GuardName.shape,
  voters: z
    .array(Id)
    .min(3)
    .max(VOTERS_MAX)
    .refine((voters) => new Set(voters).size === voters.length, "a host is listed twice as a voter")
    .readonly(),
  patience: z.int().min(1).max(PATIENCE_MAX),
});

export const StoredClaim = z.strictObject({
  guard: Guard,
  term: Ordinal,
  generation: Ordinal,
  serial: Ordinal,
  owner: Id,
  heir: z.exactOptional(Id),
  copies: z.array(Id).max(COPIES_MAX).readonly(),
  since: Ordinal,
  wish: z.enum(["on", "off", "ended"]),
});

export const StoredVotes = z
  .array(z.strictObject({ host: Id, signature: z.string().max(128) }))
  .max(VOTERS_MAX)
  .readonly();

export type StoredGuard = GuardRecord & { readonly domain: string };

const StoredGuard: z.ZodType<StoredGuard> = z.strictObject({
  domain: Id,
  claim: StoredClaim,
  promised: Ordinal,
  isBlank: z.boolean(),
  election: z.exactOptional(
    z.strictObject({ term: Ordinal, generation: Ordinal, from: Id, votes: StoredVotes }),
  ),
  isReleased: z.exactOptional(z.literal(true)),
  next: z.exactOptional(Guard),
});

/**
 * Records that this host has agreed to be a voter in a failover group (`guard`). `by` is the owner that asked, before
 * it began the group.
 */
const Invitation = z.strictObject({ domain: Id, guard: GuardName, by: Id });
export type Invitation = z.infer<typeof Invitation>;

/** The stored failover records and invitations. Every write is on disk when it completes. */
export class GuardRepository {
  readonly #store: KeyValueStore;
  readonly #records: RecordSpace<StoredGuard>;
  readonly #invitations: RecordSpace<Invitation>;
  readonly #seal: GuardSeal | undefined;

  /** `seal` detects records that were restored from a backup. A store in memory has none. */
  constructor(store: KeyValueStore, seal?: GuardSeal) {
    this.#store = store;
    this.#seal = seal;
    this.#records = new RecordSpace(store, "guard", StoredGuard);
    this.#invitations = new RecordSpace(store, "invitation", Invitation);
  }

  async get(domain: string): Promise<StoredGuard | undefined> {
    return this.#records.get(domain);
  }

  async list(): Promise<StoredGuard[]> {
    return this.#records.list();
  }

  async put(record: StoredGuard): Promise<void> {
    await this.#write([this.#records.put([record.domain], record)]);
  }

  async invitations(): Promise<Invitation[]> {
    return this.#invitations.list();
  }

  async invite(invitation: Invitation): Promise<void> {
    await this.#write([this.#invitations.put([invitation.domain], invitation)]);
  }

  /**
   * Call this after a repair of the journal. Replaces each failover record by the result of `doubted`. Deletes all
   * invitations, and the records that cannot be read.
   */
  async doubt(doubted: (record: GuardRecord) => GuardRecord): Promise<void> {
    const guards = await this.#store.entries({ prefix: prefixOf("guard") });
    const puts = guards.flatMap(({ key, value }) => {
      try {
        const { domain, ...record } = this.#records.decode(key, value);
        return [this.#records.put([domain], { domain, ...doubted(record) })];
      } catch {
        // Drop the unreadable record. With no record and no invitation, this host will assume that it has forgotten votes.
        return [];
      }
    });
    const removals = (await guardEntries(this.#store)).map(({ key }) => ({ type: "del", key }) as const);
    if (removals.length > 0) await this.#write([...removals, ...puts]);
  }

  /** Whether the records come from a backup or copy, and still need `doubt`. Call this before the first write. */
  async areRestored(): Promise<boolean> {
    return (await this.#seal?.isBroken()) ?? false;
  }

  async invalid(): Promise<InvalidRecord[]> {
    return [...(await this.#records.invalid()), ...(await this.#invitations.invalid())];
  }

  #write(operations: readonly WriteOperation[]): Promise<void> {
    return this.#seal?.write(operations) ?? this.#store.write(operations, { sync: true });
  }
}
