/**
 * Holds the keys with which a host admits other hosts. They are made from the present secrets and invitations of its
 * cluster. The control process has the original, the data process a copy.
 *
 *    a cluster's secret  admits members, for everything but joining
 *    an invitation       admits any host that holds it and was not revoked, for joining only
 *    an exclusion key    admits nobody, and tells a former member so
 *
 * A host without a cluster has no keys: it admits no host and dials none.
 */

import { hexOf } from "../../protocol/members/statement.ts";
import { VERSION_PROTOCOL } from "../../protocol/versions.ts";
import type { Clock } from "../system/clock.ts";
import { type ClusterSecret, SecretSet } from "./cluster-secrets.ts";
import { exclusionKey, exclusionKeys } from "./exclusion-keys.ts";
import { sourceOfMultiaddr } from "./handshake-rooms.ts";
import { type AdmissionKey, KEYS_OFFERED_MAX, type KeyRing, keyIdOf } from "./key-ring.ts";

export const JOIN_PROTOCOL = "/sojourn/cluster/join/1.0.0";
export const MEMBERS_PROTOCOL = "/sojourn/cluster/members/1.0.0";
export const SECRETS_PROTOCOL = "/sojourn/cluster/secrets/1.0.0";

export const OPERATOR_PROTOCOL = "/sojourn/cluster/operator/1.0.0";

/** An open invitation. Its key id, which is derived from its secret, identifies it. */
export type Invitation = {
  readonly secret: Uint8Array;
  readonly expiresAtMs: number;
  readonly usesLeft: number;
};

/** The state that the data process needs to copy the keys. Can be sent over IPC. */
export type AdmissionSnapshot = {
  readonly members: readonly string[];
  /** The multiaddrs at which the members say that they can be reached. */
  readonly addresses: readonly string[];
  readonly revoked: readonly { host: string; by: string; reason: string }[];
  /** The former members: revoked hosts, and those that were excluded with one. */
  readonly excluded?: readonly string[];
  readonly secrets: readonly ClusterSecret[];
  readonly invitations: readonly Invitation[];
};

type Kind = "member" | "invitation";
type Known = { key: AdmissionKey; kind: Kind };

export class ClusterKeys implements KeyRing {
  readonly #clock: Clock;
  readonly #self: string | undefined;
  #members = new Set<string>();
  #sources = new Set<string | undefined>();
  #revoked = new Map<string, string>();
  #secrets = new SecretSet();
  /** Open invitations by key id. Any stranger may send ids, so the lookup must be cheap. */
  #invitations = new Map<string, Invitation>();
  /** Interns the keys in use. Each connection refers to the key that admitted it, so that object must stay the same. */
  readonly #known = new Map<string, Known>();
  #excluded: readonly string[] = [];
  /** Made at their first use: the member list may change many times before that. */
  #exclusionKeys: ReadonlyMap<string, AdmissionKey> | undefined;
  /** The hosts whose last handshake said that this host is excluded. */
  readonly #excludedBy = new Set<string>();

  /** With `self`, each dial also finds out whether the other host has excluded this one. */
  constructor(clock: Clock, snapshot: AdmissionSnapshot, self?: string) {
    this.#clock = clock;
    this.#self = self;
    this.update(snapshot);
  }

  update(snapshot: AdmissionSnapshot): void {
    this.#members = new Set(snapshot.members);
    this.#sources = new Set(snapshot.addresses.map(sourceOfMultiaddr));
    this.#revoked = new Map(
      snapshot.revoked.map(({ host, by, reason }) => [host, `revoked by ${by}: ${reason}`]),
    );
    this.#secrets = new SecretSet(snapshot.secrets);
    this.#invitations = new Map(snapshot.invitations.map((each) => [hexOf(keyIdOf(each.secret)), each]));
    this.#excluded = snapshot.excluded ?? [];
    this.#exclusionKeys = undefined;
  }

  /** Whether this host's own member list, or a member, says that this host is excluded. */
  isExcluded(): boolean {
    if (this.#self !== undefined && this.#excluded.includes(this.#self)) return true;
    return [...this.#excludedBy].some((host) => this.#members.has(host));
  }

  /** Call it when this host has joined again. */
  forgetExclusion(): void {
    this.#excludedBy.clear();
  }

  noteHandshake(peer: string, key: AdmissionKey): void {
    if (this.#isOwnExclusion(peer, key)) this.#excludedBy.add(peer);
    else if (this.isMemberKey(key)) this.#excludedBy.delete(peer);
  }

  /** Whether the key is a cluster secret. If so, the host at the other end of the connection is a member. */
  isMemberKey(key: AdmissionKey): boolean {
    return this.#kindOf(key) === "member";
  }

  offer(peer: string | undefined): readonly AdmissionKey[] {
    const mayCome = peer !== undefined && this.#members.has(peer) && !this.#revoked.has(peer);
    const accepted = mayCome ? this.#accepted() : [];
    const [newest] = accepted;
    if (this.#self === undefined || newest === undefined || accepted.length >= KEYS_OFFERED_MAX)
      return accepted;
    return [exclusionKey(this.#self, newest.secret), ...accepted];
  }

  find(id: Uint8Array): AdmissionKey | undefined {
    const named = hexOf(id);
    const member = this.#accepted().find((key) => hexOf(key.id) === named);
    if (member !== undefined) return member;
    const invitation = this.#invitations.get(named);
    if (invitation === undefined) return this.#findExclusion(named);
    const { secret, usesLeft, expiresAtMs } = invitation;
    const isOpen = usesLeft > 0 && this.#clock.wallMs() < expiresAtMs;
    return isOpen ? this.#keyOf(secret, "invitation") : undefined;
  }

  refusal(peer: string, key: AdmissionKey): string | undefined {
    const revoked = this.#revoked.get(peer);
    if (revoked !== undefined) return revoked;
    // The member ends such a connection, and logs why. It carries no protocol until then.
    if (this.#isOwnExclusion(peer, key)) return undefined;
    if (key.excludes !== undefined) return "not a member of the cluster";
    switch (this.#kindOf(key)) {
      case "invitation":
        return undefined;
      case "member":
        return this.#members.has(peer) ? undefined : "not a member of the cluster";
      case undefined:
        return "a key of another cluster";
    }
  }

  isMemberAt(source: string): boolean {
    return this.#sources.has(source);
  }

  #isOwnExclusion(peer: string, { excludes }: AdmissionKey): boolean {
    return excludes !== undefined && excludes === this.#self && this.#members.has(peer);
  }

  #findExclusion(id: string): AdmissionKey | undefined {
    this.#exclusionKeys ??= exclusionKeys(
      this.#excluded,
      this.#secrets.all().map(({ secret }) => secret),
    );
    return this.#exclusionKeys.get(id);
  }

  #accepted(): AdmissionKey[] {
    return this.#secrets.accepted(this.#clock.wallMs()).map(({ secret }) => this.#keyOf(secret, "member"));
  }

  #keyOf(secret: Uint8Array, kind: "member" | "invitation"): AdmissionKey {
    const id = keyIdOf(secret);
    const name = hexOf(id);
    const known = this.#known.get(name);
    if (known !== undefined) return known.key;
    const allows = kind === "member" ? (protocol: string) => protocol !== JOIN_PROTOCOL : invitationAllows;
    const key = { id, secret, allows };
    this.#known.set(name, { key, kind });
    this.#forgetOld();
    return key;
  }

  #kindOf(key: AdmissionKey): Kind | undefined {
    const known = this.#known.get(hexOf(key.id));
    return known?.key === key ? known.kind : undefined;
  }

  /**
   * Forgets the oldest key when there are more than KNOWN_MAX. Never forgets a secret of the cluster: every
   * member's connection refers to one, and would be cut.
   */
  #forgetOld(): void {
    if (this.#known.size <= KNOWN_MAX) return;
    const secrets = new Set(this.#secrets.all().map(({ secret }) => hexOf(keyIdOf(secret))));
    for (const name of this.#known.keys()) {
      if (secrets.has(name)) continue;
      this.#known.delete(name);
      return;
    }
  }
}

/** Maximum number of keys that are kept. Fewer secrets and invitations than this can be open at once. */
const KNOWN_MAX = 2048;

/** An invitation's key only lets a host compare versions, and join. */
export function invitationAllows(protocol: string): boolean {
  return protocol === JOIN_PROTOCOL || protocol === VERSION_PROTOCOL;
}
