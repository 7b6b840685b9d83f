/**
 * The types for the destination's part of a migration: its state, the events that change the state, and the effects
 * that follow. `destination.ts` draws the phases and explains each transition.
 */

import type { BlockBitmap } from "./block-bitmap.ts";
import { ProtocolError } from "./errors.ts";
import type { GenerationLogEntry } from "./generation-log.ts";
import type {
  CopyAtDestination,
  DestinationMessage,
  DomainDescription,
  HashLevel,
  HostId,
  MigrationId,
  PostCopyCounts,
  ReplicaNote,
  SourceMessage,
  SyncChoice,
  VbdIndex,
} from "./messages.ts";
import type { BlockRun, Generation } from "./units.ts";

export type DestinationContext = {
  /** The peer's host id, as authenticated by the network. */
  readonly source: HostId;
  /**
   * An id that changes each time this host's daemon starts. If it has changed, the source knows that the daemon has
   * lost what it had only in memory.
   */
  readonly session: string;
};

export type DestinationEvent =
  | { type: "peer-lost" }
  | { type: "received"; message: SourceMessage }
  /**
   * Answers the effect `examine`: this host may take the VM, and `copies` describes which data of the VM it holds
   * already.
   */
  | { type: "examined"; copies: readonly CopyAtDestination[] }
  /** Answers the effect `examine`: this host may not take the VM. Nothing was changed. */
  | { type: "refused"; code: string; reason: string }
  /** Answers the effect `digest` with the digests of this host's blocks. */
  | { type: "digests"; vbd: VbdIndex; level: HashLevel; start: number; digests: Uint8Array }
  /** Answers the effect `store-blocks`: the blocks were written, or dropped because they came too late. */
  | { type: "blocks-stored"; ticket: number }
  /** Answers the effect `begin-memory`: the hypervisor is ready to receive the VM's memory. */
  | { type: "memory-ready"; attempt: number }
  /** The hypervisor has read the memory stream up to `offset`. */
  | { type: "memory-taken"; attempt: number; offset: number }
  /** Answers the effect `load`: all of the guest's memory has arrived, and the guest waits suspended. */
  | { type: "loaded"; attempt: number }
  /** Answers the effect `make-durable`: everything received so far is on disk. */
  | { type: "durable"; attempt: number }
  /** The guest that waits for the handover has ended, so this host cannot keep its promise to run it. */
  | { type: "guest-ended" }
  /** Answers the effect `resume-domain`: the VM runs. */
  | { type: "domain-resumed" }
  /** Operations of the guest wait for these missing blocks: reads, or writes to only a part of a block. */
  | { type: "need-blocks"; vbd: VbdIndex; runs: readonly BlockRun[] }
  /** The last missing block arrived or was overwritten by the guest. */
  | { type: "nothing-missing" }
  /** Answers the effect `flush`: all blocks are on disk, and the statistics in `counts` are final. */
  | { type: "flushed"; counts: PostCopyCounts }
  /** Answers the effect `report-missing` with the blocks that are still only at the source. */
  | { type: "missing"; blocks: readonly BlockBitmap[] }
  /**
   * This host could not carry out an effect. Before the handover, this usually ends the migration. After it, this
   * host tries the effect again.
   */
  | { type: "failed"; code: string; reason: string };

export type DestinationRecord =
  /**
   * From this record on, the migration writes to the disks' files. If earlier records call these files a replica (a
   * complete copy of an earlier generation), that is no longer true.
   */
  | {
      phase: "receiving";
      migration: MigrationId;
      source: HostId;
      domain: DomainDescription;
      generation: Generation;
    }
  /**
   * This host promises to run the VM if the source hands it over. It has all of the source's data up to now, except for
   * the missing blocks, whose list is on disk too. The message `prepared` is sent once the memory has arrived as well.
   * After that, only the source knows whether it handed the VM over.
   */
  | {
      phase: "prepared";
      migration: MigrationId;
      source: HostId;
      domain: DomainDescription;
      generation: Generation;
    }
  /**
   * The source has handed the VM over, so the VM belongs to this host. `generation` is the VM's generation at the
   * source; the next one begins here.
   */
  | {
      phase: "owner";
      migration: MigrationId;
      source: HostId;
      domain: DomainDescription;
      generation: Generation;
    }
  | {
      phase: "synchronised";
      migration: MigrationId;
      source: HostId;
      domain: DomainDescription;
      generation: Generation;
      counts: PostCopyCounts;
    }
  | { phase: "aborted"; migration: MigrationId; reason: string };

/** What the source has said in its message `begin`. It stays the same for the whole migration. */
export type Begun = { migration: MigrationId; generation: Generation; domain: DomainDescription };

export type IncomingStream = { attempt: number; taken: number; isReady: boolean };

/**
 * Whether the source may send messages before it hands the VM over. `up`: it may. `lost`: it first has to begin a new
 * session. `draining`: it has begun a new session, but this host first finishes its work for the earlier one, which
 * could otherwise overwrite newer blocks.
 */
export type ReceptionLink = "lost" | "draining" | "up";

/** What the destination knows about a migration before the handover. */
export type Reception = {
  readonly begun: Begun;
  readonly link: ReceptionLink;
  /** Number of `store-blocks`, `digest` and `make-durable` effects that are not finished yet. */
  readonly answersOpen: number;
  readonly copies: readonly CopyAtDestination[];
  /**
   * True once the message `ladder` (each disk's sync method) has arrived. From then on the files of the copies are
   * open, and the journal records that they are being written.
   */
  readonly isOpen: boolean;
  readonly memory: IncomingStream | undefined;
  readonly log: readonly GenerationLogEntry[];
  readonly replicas: readonly ReplicaNote[];
  /**
   * True if the journal says `prepared`, which promises a complete copy. That record has to be withdrawn before more
   * blocks are received.
   */
  readonly isPromised: boolean;
};

export type DestinationState =
  | { phase: "idle" }
  | { phase: "examining"; begun: Begun; isAttached: boolean }
  | { phase: "receiving"; reception: Reception }
  /**
   * The source has sent `prepare`. This host waits until the memory is loaded and the disks' data is durable; both
   * happen at the same time.
   */
  | {
      phase: "loading";
      reception: Reception;
      attempt: number;
      load: "tail is coming" | "begun" | "done";
      isDurable: boolean;
    }
  /**
   * This host does not know whether it gets the VM: only the source knows whether it handed the VM over. The VM stays
   * suspended here, however long that takes. `reception` is undefined after a restart.
   */
  | { phase: "prepared"; begun: Begun; reception: Reception | undefined }
  /**
   * The source has handed the VM over, so this host owns it, and tries to resume it. `problem`: why the VM does not run
   * yet. `isAttached` is false between a lost link and the source's next `handover`; meanwhile this host sends nothing.
   */
  | {
      phase: "resuming";
      begun: Begun;
      isAttached: boolean;
      isNothingMissing: boolean;
      problem: string | undefined;
    }
  | { phase: "post-copy"; begun: Begun; link: PostCopyLink; pulls: readonly Pull[]; isFlushing: boolean }
  | { phase: "completed"; begun: Begun; counts: PostCopyCounts }
  | { phase: "aborted"; migration: MigrationId; reason: string };

/**
 * The link to the source after it handed the VM over. `reporting`: this host has yet to send `resumed`, and requests
 * for blocks (`pulls`) wait until it has.
 */
export type PostCopyLink = "lost" | "reporting" | "up";
export type Pull = { readonly vbd: VbdIndex; readonly runs: readonly BlockRun[] };

export type DestinationStep = readonly [DestinationState, readonly DestinationEffect[]];
export type Phase<Name extends DestinationState["phase"]> = Extract<DestinationState, { phase: Name }>;
export type Order<Type extends SourceMessage["type"]> = Extract<SourceMessage, { type: Type }>;

export type DestinationEffect =
  | { type: "send"; message: DestinationMessage }
  /** Ask whether this host may take the VM, and which of the VM's data it holds already. Changes nothing. */
  | { type: "examine"; domain: DomainDescription; generation: Generation }
  /**
   * Reserve space, create missing files, and mark the copies as being written. Comes after the record `receiving`.
   */
  | { type: "open-copies"; choices: readonly SyncChoice[] }
  | { type: "digest"; vbd: VbdIndex; level: HashLevel; start: number; count: number }
  /**
   * Write the blocks. After the handover, skip those that are no longer missing, because the guest may have
   * overwritten them.
   */
  | { type: "store-blocks"; message: Extract<SourceMessage, { type: "blocks" }> }
  | { type: "begin-memory"; attempt: number }
  /** End the incoming guest; its memory is no longer needed. */
  | { type: "discard-memory" }
  /** Wait until the hypervisor has taken `memoryBytes` of the stream and holds the whole state. */
  | { type: "load"; attempt: number; memoryBytes: number }
  /**
   * Flush the disks, including the blocks that are still being stored. Then write three things to disk: the `missing`
   * blocks, the blocks `written` in `generation`, and the `log` of the blocks written in earlier generations.
   */
  | {
      type: "make-durable";
      attempt: number;
      generation: Generation;
      log: readonly GenerationLogEntry[];
      replicas: readonly ReplicaNote[];
      written: readonly BlockBitmap[];
      missing: readonly BlockBitmap[];
    }
  | { type: "persist"; record: DestinationRecord }
  /**
   * Export the disks to the VM, track its writes from the first one on, and run it. `generation` is the VM's new
   * generation on this host.
   */
  | { type: "resume-domain"; generation: Generation }
  /**
   * Report which blocks are missing, in the event `missing`, and repeat `need-blocks` for every run that a guest
   * still waits for.
   */
  | { type: "report-missing" }
  | { type: "flush" }
  /** Release the space that `open-copies` reserved. The received bytes stay as a copy of unknown contents. */
  | { type: "close-copies" }
  /** Delete the journal's record of this migration. The source will not ask about it again. */
  | { type: "forget" }
  /** End the session; the source opens the next one. */
  | { type: "drop-link"; reason: string };

/** Throws, because the peer broke the protocol: it sent a message that this phase does not allow. */
export function unexpected(state: DestinationState, message: SourceMessage): never {
  throw new ProtocolError({
    code: "PROTOCOL_UNEXPECTED_MESSAGE",
    phase: state.phase,
    message: message.type,
  });
}
