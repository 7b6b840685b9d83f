/**
 * The messages by which hosts agree on who is a member and alive. `wire.ts` defines their bytes.
 *
 * All information about a member travels as an `Update`: the newest record that the member signed about itself, and the
 * accusations that other hosts signed against the member. The signatures prove an update, so any host may pass it on,
 * and no host can invent a record of another. Since the record is always included, even an accusation introduces a
 * member that the receiver did not know.
 */

import type { HostId } from "../messages.ts";

export type { HostId };

/**
 * What a host believes about a member. `left`: the member has left the cluster on purpose. The status never changes
 * which host owns a VM: the VMs of a dead member stay its own, and it only gets no migrations any more.
 */
export type MemberStatus = "alive" | "suspect" | "dead" | "left";

/** A host's description of itself. */
export type HostDescription = {
  readonly name: string;
  /** Multiaddrs under which the host can be dialled. */
  readonly addresses: readonly string[];
  readonly freeBytes: number;
  readonly domainCount: number;
};

/**
 * A host's signed record of itself. `incarnation` is its version number: a higher one replaces a lower one, and only
 * the host itself can raise it.
 */
export type MemberRecord = HostDescription & {
  readonly host: HostId;
  readonly incarnation: number;
  /** A random name that the daemon gets at each start. `twins.ts` uses it to detect two daemons with the same key. */
  readonly life: string;
  readonly state: "alive" | "left";
  /** The host's signature of `recordBytes`. */
  readonly signature: Uint8Array;
};

export type AccusationKind = "suspect" | "dead";

/**
 * A host's signed statement that another host does not answer. The signature covers the version number of the accused
 * host's record, so a newer record refutes the accusation. `from` is the accuser.
 */
export type Accusation = {
  readonly kind: AccusationKind;
  readonly from: HostId;
  /** The accuser's signature of `encodeAccusation`. */
  readonly signature: Uint8Array;
};

/**
 * What one host tells another about a member: the member's status, with the proof. `alive` and `left` need no
 * accusations; `dead` has one, of kind "dead". `suspect` has one or more accusations, from different hosts. Some of
 * them may be of kind "dead": if they came in an exchange of complete states, the member is only suspected until it
 * had time to answer.
 */
export type Update = {
  readonly record: MemberRecord;
  readonly status: MemberStatus;
  readonly accusations: readonly Accusation[];
};

export type MembershipMessage =
  /** Asks whether the receiver is alive. Answered by `ack` with the same sequence. */
  | { type: "ping"; sequence: number; updates: readonly Update[] }
  | { type: "ack"; sequence: number; updates: readonly Update[] }
  /** Asks the receiver to ping `target`. It answers `ack` if `target` answered in time, else `nack`. */
  | { type: "ping-request"; sequence: number; target: HostId; updates: readonly Update[] }
  | { type: "nack"; sequence: number }
  | { type: "gossip"; updates: readonly Update[] }
  /** Begins a comparison of complete states. A receiver with another digest sends its state and asks for ours. */
  | { type: "compare"; digest: Digest }
  /** A part of the sender's whole state. The last part may ask for the receiver's state in return. */
  | { type: "state"; updates: readonly Update[]; wantsAnswer: boolean };

/**
 * A digest of what a host believes about the members, in two halves of 32 bits. Two hosts have the same digest if
 * they have the same records of all members that have not died or left.
 */
export type Digest = readonly [number, number];
