/**
 * Decides which of the received placement records count. A placement record says which host has a VM, and under which
 * generation (each handover of the VM raises this number by one). The table keeps:
 *
 *    per host and VM           the record with the highest generation, and within it the one with the highest seq
 *    per VM                    the records with the highest generation. If two hosts claim one generation, or a host
 *                              disputes the newest claim, both records stay: this shows a conflict, and does not
 *                              settle it
 *
 * The result does not depend on the order in which the records arrive, so hosts with the same records agree. A record
 * counts only if it is signed by the host that it is about, and if that host is a member. If a member signs or relays
 * a record that no honest host would, this is reported. The member list bounds the number of hosts, and the records
 * of each host may take only a limited share of the table, so a faulty member can fill only its own share.
 */

import { ProtocolError } from "./errors.ts";
import { Groups } from "./groups.ts";
import { lineageOf } from "./lineage.ts";
import type { HostId } from "./messages.ts";
import {
  contradiction,
  decodePlacement,
  PLACEMENT_SIZE_MAX,
  type Placement,
  type SignedPlacement,
  signedPart,
} from "./placement.ts";

/** A table keeps records of at most this many VMs from one host. VMs that no longer exist (`gone`) count too. */
export const DOMAINS_PER_HOST_MAX = 4096;
const BYTES_PER_HOST_MAX = 4 << 20;
/**
 * At most this many hosts' claims to the same generation of a VM are kept. Only one can be right, and two are enough to
 * show the conflict.
 */
export const CLAIMANTS_MAX = 4;
/**
 * How much the generation in a new claim may exceed the highest known generation of the VM. Each handover raises the
 * generation by one, so even a VM that is handed over every minute gets this far only in two years. A larger jump is an
 * attempt to make a claim that no other host can exceed.
 */
export const GENERATION_JUMP_MAX = 1_000_000;
/** The time in a record may be this far ahead of our clock, because clocks of hosts differ. */
export const FUTURE_MAX_MS = 10 * 60_000;
/**
 * How long records of removed VMs are passed on. If a host was away for longer, it still has the old record, and may
 * make the removed VM appear again for a while.
 */
export const GONE_KEPT_MS = 24 * 60 * 60_000;

/**
 * How long a record's `disputes` (its host contests another host's claim to the VM) counts. A host repeats the record
 * as long as it contests the claim; if it stops, it has given in.
 */
export const DISPUTE_KEPT_MS = 30 * 60_000;

export type PlacementRules = {
  isMember(host: HostId): boolean;
  /** Whether `host` signed `octets`. */
  verify(host: HostId, octets: Uint8Array, signature: Uint8Array): boolean;
};

export type OffenceKind =
  | "malformed"
  | "forged"
  | "stranger"
  /** The fields of one record contradict each other. */
  | "contradiction"
  /** The host signed two different records with one sequence number. Only a receiver of both can detect this. */
  | "two-words"
  | "future-dated"
  | "generation-jump"
  | "replay"
  | "flood";

/**
 * Protocol violations that are visible in the record alone. An honest host checks a record before it relays it, so the
 * host that relayed it is at fault too.
 */
export const PROVABLE: ReadonlySet<OffenceKind> = new Set(["malformed", "forged", "contradiction", "replay"]);

/** `by`: the host at fault. If the record's signature is invalid, that is the host that brought the record. */
export type PlacementOffence = { readonly by: HostId; readonly kind: OffenceKind; readonly reason: string };

export type Verdict =
  /** The record counts: keep it and pass it on. `dropped` are the records that it replaces. */
  | {
      readonly kind: "news";
      readonly signed: SignedPlacement;
      readonly dropped: readonly Placement[];
      readonly offence?: PlacementOffence;
    }
  /** This host has the record already, or has another record that outranks it. */
  | { readonly kind: "old" }
  | { readonly kind: "refused"; readonly offence: PlacementOffence };

/** A digest of all records about one host. Equal sets of records have equal digests. */
export type HostDigest = {
  readonly host: HostId;
  readonly seq: number;
  /** A digest of all records about `host`, in two halves of 32 bits. */
  readonly hash: readonly [number, number];
};

type Share = {
  readonly claims: Map<string, SignedPlacement>;
  octets: number;
  /** How many of the records are about removed VMs. */
  gone: number;
  /** Cached until a record of this host changes. */
  digest?: HostDigest | undefined;
};

/** `isVerified`: this host has checked the record's signature before. */
type Offer = { from: HostId; nowMs: number; isVerified?: boolean };

export class PlacementTable {
  readonly #rules: PlacementRules;
  readonly #domains = new Map<string, Map<HostId, SignedPlacement>>();
  readonly #hosts = new Map<HostId, Share>();
  readonly #byName = new Groups<Placement>();
  readonly #byLineage = new Groups<Placement>();

  constructor(rules: PlacementRules) {
    this.#rules = rules;
  }

  /** Yields all records in the table. */
  *all(): Generator<SignedPlacement> {
    for (const claims of this.#domains.values()) yield* claims.values();
  }

  get size(): number {
    return this.#domains.size;
  }

  /** Returns all hosts' claims to the VM, highest generation first. More than one is a conflict. */
  claims(domain: string): readonly Placement[] {
    const claims: Placement[] = [];
    for (const { placement } of this.#domains.get(domain)?.values() ?? []) claims.push(placement);
    // Fast path: `status` calls this for every VM, and most have one claim.
    if (claims.length < 2) return claims;
    return claims.sort((a, b) => b.generation - a.generation || (a.host < b.host ? -1 : 1));
  }

  domains(): IterableIterator<string> {
    return this.#domains.keys();
  }

  claimOf(domain: string, host: HostId): Placement | undefined {
    return this.#domains.get(domain)?.get(host)?.placement;
  }

  /** Returns the ids of the VMs to which some record gives this name. */
  named(name: string): string[] {
    return domainsOf(this.#byName.of(name));
  }

  /** Returns the ids of the VMs that stand for the same machine as `domain`, which may be among them. */
  ofLineage(domain: string): string[] {
    return domainsOf(this.#byLineage.of(lineageOf(domain)));
  }

  ofHost(host: HostId): Placement[] {
    return [...(this.#hosts.get(host)?.claims.values() ?? [])].map(({ placement }) => placement);
  }

  /** Returns how many existing VMs the host's records name, and whether a record of a further VM may be refused. */
  shareOf(host: HostId): { domains: number; isFull: boolean } {
    const { claims, octets = 0, gone = 0 } = this.#hosts.get(host) ?? {};
    const count = claims?.size ?? 0;
    const isFull = count >= DOMAINS_PER_HOST_MAX || octets + PLACEMENT_SIZE_MAX > BYTES_PER_HOST_MAX;
    return { domains: count - gone, isFull };
  }

  /** Validates a record that `from` sent, and stores it if the verdict is `news`. Otherwise nothing changes. */
  offer(bytes: Uint8Array, { from, nowMs, isVerified = false }: Offer): Verdict {
    let signed: SignedPlacement;
    try {
      signed = decodePlacement(bytes);
    } catch (error) {
      if (!(error instanceof ProtocolError)) throw error;
      return refused(from, "malformed", error.message);
    }
    const { placement } = signed;
    const { domain, host } = placement;
    const known = this.#domains.get(domain)?.get(host);
    if (known !== undefined && compareBytes(known.octets, signed.octets) === 0) return { kind: "old" };
    if (this.#isOutdone(placement, known?.placement, nowMs)) return { kind: "old" };
    // Check the signature only after everything else, because it is expensive. Until the signature is known to be
    // valid, a wrong record is the fault of the host that relayed it, not of the host that it is about.
    if (!this.#rules.isMember(host))
      return refused(from, "stranger", `that host relays a record of ${host}, which is not a member`);
    const { octets, signature } = signedPart(signed);
    if (!isVerified && !this.#rules.verify(host, octets, signature)) {
      return refused(from, "forged", `that host relays a record of ${host} that ${host} did not sign`);
    }
    const offence = this.#offenceOf(signed, { known, nowMs });
    if (offence !== undefined) return { kind: "refused", offence };
    const isTwoWords = known !== undefined && sameRank(known.placement, placement);
    if (isTwoWords && compareBytes(known.octets, signed.octets) >= 0) return twoWords(host, signed);
    this.#put(signed);
    const dropped = this.#prune(domain, nowMs);
    const news = { kind: "news", signed, dropped } as const;
    return isTwoWords ? { ...news, offence: twoWords(host, signed).offence } : news;
  }

  /** Drops all records of a host that is no longer a member. Returns the VMs that they were about. */
  forget(host: HostId): readonly string[] {
    const domains = [...(this.#hosts.get(host)?.claims.keys() ?? [])];
    for (const domain of domains) this.#remove(domain, host);
    return domains;
  }

  /**
   * Drops three kinds of records: those of VMs that were removed long ago, disputes that were not repeated, and records
   * dated in the future, which this host accepted while its clock was ahead. Returns the dropped records.
   */
  sweep(nowMs: number): readonly Placement[] {
    const dropped: Placement[] = [];
    for (const [domain, claims] of this.#domains) {
      for (const { placement } of claims.values()) {
        const { host, state, timeMs, seq } = placement;
        const isExpired = state === "gone" && nowMs - timeMs > GONE_KEPT_MS;
        if (!isExpired && seq <= nowMs + FUTURE_MAX_MS) continue;
        this.#remove(domain, host);
        dropped.push(placement);
      }
      // `#prune` never drops a VM's only claim.
      if (claims.size > 1) dropped.push(...this.#prune(domain, nowMs));
    }
    return dropped;
  }

  digest(): HostDigest[] {
    return [...this.#hosts].map(([host, share]) => {
      share.digest ??= digestOf(host, share);
      return share.digest;
    });
  }

  /**
   * Returns the records that a peer lacks, judging by its digests `theirs`. For each author whose digest differs,
   * returns the records newer than the peer's newest one. If we have no newer ones, returns all records of that author.
   */
  lackedBy(theirs: readonly HostDigest[]): SignedPlacement[] {
    const known = new Map(theirs.map((entry) => [entry.host, entry]));
    return this.digest().flatMap((ours) => {
      const their = known.get(ours.host);
      if (their?.seq === ours.seq && their.hash[0] === ours.hash[0] && their.hash[1] === ours.hash[1])
        return [];
      const claims = [...(this.#hosts.get(ours.host)?.claims.values() ?? [])];
      if (their === undefined || their.seq >= ours.seq) return claims;
      return claims.filter(({ placement }) => placement.seq > their.seq);
    });
  }

  #offenceOf(
    { placement, octets }: SignedPlacement,
    { known, nowMs }: { known: SignedPlacement | undefined; nowMs: number },
  ): PlacementOffence | undefined {
    const { domain, host, generation, seq, timeMs } = placement;
    const wrong = contradiction(placement);
    if (wrong !== undefined) return { by: host, kind: "contradiction", reason: wrong };
    const latestMs = nowMs + FUTURE_MAX_MS;
    if (timeMs > latestMs || seq > latestMs) {
      return {
        by: host,
        kind: "future-dated",
        reason: `that host's record is dated in the future: ${Math.max(timeMs, seq)} ms, and now is ${nowMs} ms`,
      };
    }
    const highest = Math.max(0, ...this.claims(domain).map((claim) => claim.generation));
    if (generation > highest + GENERATION_JUMP_MAX) {
      return {
        by: host,
        kind: "generation-jump",
        reason: `that host raised a VM's generation (its count of moves) too far: from ${highest} to ${generation}`,
      };
    }
    const share = this.#hosts.get(host);
    const after = (share?.octets ?? 0) + octets.length - (known?.octets.length ?? 0);
    const count = (share?.claims.size ?? 0) + (known === undefined ? 1 : 0);
    if (after > BYTES_PER_HOST_MAX || count > DOMAINS_PER_HOST_MAX) {
      return {
        by: host,
        kind: "flood",
        reason: `that host has published too much: records of ${count} VMs, ${after} bytes in all`,
      };
    }
    return undefined;
  }

  /**
   * Whether the record is outdated: its host has made a later one, or another host claims a higher generation and this
   * record does not dispute that claim.
   */
  #isOutdone(placement: Placement, known: Placement | undefined, nowMs: number): boolean {
    if (known !== undefined) {
      if (known.generation !== placement.generation) {
        if (known.generation > placement.generation) return true;
      } else if (known.seq > placement.seq) return true;
    }
    const others = this.claims(placement.domain).filter(({ host }) => host !== placement.host);
    const highest = Math.max(0, ...others.map(({ generation }) => generation));
    if (highest > placement.generation) {
      // The author's previous record disputed the newest claim. Accept the new record: it may withdraw the dispute.
      if (known?.disputes !== undefined && known.generation === placement.generation) return false;
      return !others.some((claim) => isDisputed(placement, claim, nowMs));
    }
    const rivals = others.filter(({ generation }) => generation === placement.generation);
    return rivals.length >= CLAIMANTS_MAX && rivals.every(({ host }) => host < placement.host);
  }

  #put(signed: SignedPlacement): void {
    const { domain, name, host, state } = signed.placement;
    this.#remove(domain, host);
    const claims = this.#domains.get(domain) ?? new Map<HostId, SignedPlacement>();
    this.#domains.set(domain, claims.set(host, signed));
    const share: Share = this.#hosts.get(host) ?? { claims: new Map(), octets: 0, gone: 0 };
    share.claims.set(domain, signed);
    share.octets += signed.octets.length;
    if (state === "gone") share.gone += 1;
    share.digest = undefined;
    this.#hosts.set(host, share);
    this.#byName.add(name, signed.placement);
    this.#byLineage.add(lineageOf(domain), signed.placement);
  }

  #remove(domain: string, host: HostId): void {
    const claims = this.#domains.get(domain);
    const share = this.#hosts.get(host);
    const signed = share?.claims.get(domain);
    if (claims === undefined || share === undefined || signed === undefined) return;
    claims.delete(host);
    if (claims.size === 0) this.#domains.delete(domain);
    share.claims.delete(domain);
    share.octets -= signed.octets.length;
    if (signed.placement.state === "gone") share.gone -= 1;
    share.digest = undefined;
    this.#byName.delete(signed.placement.name, signed.placement);
    this.#byLineage.delete(lineageOf(domain), signed.placement);
    if (share.claims.size === 0) this.#hosts.delete(host);
  }

  /**
   * Keeps the claims to a VM with the highest generation, and the records that dispute one of these claims. Drops all
   * other records about the VM, and returns them.
   */
  #prune(domain: string, nowMs: number): Placement[] {
    const claims = this.claims(domain);
    const highest = claims[0]?.generation ?? 0;
    const top = claims.filter(({ generation }) => generation === highest);
    const kept = top.slice(0, CLAIMANTS_MAX);
    const disputing = claims.filter(
      (claim) => claim.generation < highest && kept.some((other) => isDisputed(claim, other, nowMs)),
    );
    const stay = new Set([...kept, ...disputing.slice(0, CLAIMANTS_MAX)].map(({ host }) => host));
    const dropped = claims.filter(({ host }) => !stay.has(host));
    for (const { host } of dropped) this.#remove(domain, host);
    return dropped;
  }
}

function domainsOf(records: Iterable<Placement>): string[] {
  return [...new Set([...records].map(({ domain }) => domain))];
}

function digestOf(host: HostId, { claims }: Share): HostDigest {
  let [seq, high, low] = [0, 0, 0];
  for (const { placement, octets } of claims.values()) {
    seq = Math.max(seq, placement.seq);
    // Use the last bytes of the record. They belong to its signature, which is as good as random, and differs whenever
    // the contents differ.
    high ^= word(octets, octets.length - 8);
    low ^= word(octets, octets.length - 4);
  }
  return { host, seq, hash: [high >>> 0, low >>> 0] };
}

function isDisputed(by: Placement, { host, generation }: Placement, nowMs: number): boolean {
  const { disputes, timeMs } = by;
  return disputes?.host === host && disputes.generation === generation && nowMs - timeMs < DISPUTE_KEPT_MS;
}

function refused(by: HostId, kind: OffenceKind, reason: string): Extract<Verdict, { kind: "refused" }> {
  return { kind: "refused", offence: { by, kind, reason } };
}

/**
 * Reports that a host has signed two different records with the same number. Every host keeps the same one of the two:
 * the one that is greater when their bytes are compared.
 */
function twoWords(host: HostId, { placement }: SignedPlacement): Extract<Verdict, { kind: "refused" }> {
  return refused(
    host,
    "two-words",
    `that host signed two different records of VM ${placement.domain} with seq ${placement.seq}`,
  );
}

function sameRank(a: Placement, b: Placement): boolean {
  return a.generation === b.generation && a.seq === b.seq;
}

function word(octets: Uint8Array, at: number): number {
  return (octets[at]! << 24) | (octets[at + 1]! << 16) | (octets[at + 2]! << 8) | octets[at + 3]!;
}

function compareBytes(a: Uint8Array, b: Uint8Array): number {
  for (let index = 0; index < Math.min(a.length, b.length); index++) {
    if (a[index] !== b[index]) return a[index]! - b[index]!;
  }
  return a.length - b.length;
}
