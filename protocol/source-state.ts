/**
 * The types for the source's part of a migration: its state, the events that change the state, and the effects that
 * follow. `source.ts` draws the phases and explains each transition.
 */

import type { BlockBitmap } from "./block-bitmap.ts";
import type { BlockSender } from "./block-sender.ts";
import { ProtocolError } from "./errors.ts";
import type { GenerationLog } from "./generation-log.ts";
import type { HashDescent } from "./hash-descent.ts";
import type { LadderFacts } from "./ladder.ts";
import type {
  BlocksPurpose,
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
import type { Pace } from "./pace.ts";
import { type BlockRun, blockCountOf, type Generation } from "./units.ts";

export type SourceContext = {
  readonly migration: MigrationId;
  readonly destination: HostId;
  readonly domain: DomainDescription;
  /** Space that the VM's disks occupy here. A destination without copies needs as much. */
  readonly dataBytes: number;
  /** The VM's generation at this host. It ends with the handover, which creates `generation + 1`. */
  readonly generation: Generation;
  /**
   * Per disk: blocks that are sent before all others, because the destination's hypervisor cannot start without them.
   */
  readonly firstBlocks?: readonly BlockBitmap[];
  readonly log: GenerationLog;
  readonly replicas: readonly ReplicaNote[];
  /** Maximum number of unacknowledged blocks. Bounds the memory use of both hosts. */
  readonly inFlightBlocksMax: number;
  /**
   * One message has at most this many blocks. The number is small under a low bandwidth limit, because a large message
   * would then delay later ones for long.
   */
  readonly messageBlocksMax?: number;
  readonly iterationsMax: number;
  /** Freeze the guest once the data sent reaches this multiple of its disks' size (Xen: 3). */
  readonly totalSentFactorMax: number;
  /** Freeze the guest once no more blocks than this are left. They are sent after the handover. */
  readonly remainingBlocksToFreeze: number;
  /** After this many sends, a rewritten block is left for post-copy. */
  readonly hotSendsMax: number;
  /** How much of its write rate the VM may lose, so that copying comes to an end: see `PrecopyLimits`. */
  readonly writeSlowdownMax?: number;
  /** The time in which the migration should end. The driver adapts the sending rate and `writeSlowdownMax` to meet it. */
  readonly withinSeconds?: number;
  /** If the guest rewrites more than this fraction of the sent blocks, the rest is left for post-copy (`PrecopyLimits`). */
  readonly sentInVainMax: number;
  /** The rest of the disk is left for post-copy only if it can be sent within this many seconds (`PrecopyLimits`). */
  readonly leftSecondsMax: number;
};

export type SourceEvent =
  | { type: "connected" }
  | { type: "peer-lost" }
  | { type: "received"; message: DestinationMessage }
  /**
   * Answers `start-tracking`. `written` has the blocks of a disk that were written after this host got the VM and
   * before the tracking started. If it is not certain which blocks these are, for example after a crash, `untrusted`
   * says why, and `written` has every block. `isDirect`: the guest uses its own disks until `switch-disks`.
   */
  | {
      type: "tracking";
      attempt: number;
      atMs: number;
      isDirect?: boolean;
      vbds: readonly { written: BlockBitmap; untrusted?: string; point?: LadderFacts["point"] }[];
    }
  /**
   * Answers `scan-allocated` with the blocks that contain data; undefined if the store cannot tell holes from data.
   */
  | { type: "allocated"; attempt: number; vbd: VbdIndex; blocks: BlockBitmap | undefined }
  /**
   * Answers `compare-digests` with the indexes of regions or blocks that differ. `lacked`: blocks of regions that are
   * empty at the destination, and need no further comparison.
   */
  | {
      type: "compared";
      attempt: number;
      vbd: VbdIndex;
      level: HashLevel;
      start: number;
      count: number;
      differing: readonly number[];
      lacked?: readonly BlockRun[];
    }
  /**
   * Answers `collect-dirty` or `switch-disks` with the blocks that the guest has written since the last such answer.
   * While the guest uses its own disks, a write may be reported by a later answer, at the latest by that of the switch.
   * `carriedBlocks` counts the stored blocks whose contents crossed the link: not zero blocks, nor blocks that the
   * destination had already.
   */
  | {
      type: "dirty";
      attempt: number;
      atMs: number;
      carriedBlocks: number;
      blocks: readonly BlockBitmap[];
    }
  /**
   * The guest has written these blocks again, or seems to have, so `send-blocks` has not sent them. The next
   * `dirty` or `fenced` reports them. If these are all blocks of the `ticket`, no message was sent, and no
   * acknowledgement will come.
   */
  | { type: "withheld"; ticket: number; runs: readonly BlockRun[] }
  /** The hypervisor has gone through all memory once. `converged`: the rest is small enough to freeze the VM. */
  | { type: "memory-pass"; attempt: number; converged: boolean }
  | { type: "domain-frozen"; attempt: number }
  /** The VM is frozen, and all of its memory was sent. `memoryBytes` is the length of the whole stream. */
  | { type: "memory-ended"; attempt: number; memoryBytes: number }
  /**
   * Answers `fence`: no further write can arrive, and everything is on disk. `dirty`: blocks written since the last
   * round; `written`: all blocks written since this host got the VM. `needed`: blocks that the destination's hypervisor
   * reads before it lets the guest run. It cannot wait for post-copy, so they are sent before `prepare`.
   */
  | {
      type: "fenced";
      needed?: readonly BlockBitmap[];
      attempt: number;
      dirty: readonly BlockBitmap[];
      written: readonly BlockBitmap[];
    }
  /** The operator cancelled the migration. */
  | { type: "cancel"; reason: string }
  /**
   * The journal could not store the record `handed-over`, so the VM was not handed over. The driver sends this event
   * before any other event that follows the effect `persist`.
   */
  | { type: "not-handed-over"; reason: string }
  /** An effect failed on this host (a read error, the hypervisor refused). */
  | { type: "failed"; reason: string };

/**
 * What the journal of a migration's source says about the migration.
 *
 * The effects and events in this file have a number, `attempt`. Each new try to choose the blocks, to send the memory
 * or to freeze the VM gets a new number. By this number, the source recognises a late answer to an earlier try. Each
 * effect that asks for an answer gets exactly one, even if the effect was undone meanwhile; the answer may be `failed`.
 */
export type SourceRecord =
  | { phase: "begun"; migration: MigrationId; destination: HostId; generation: Generation }
  /** The point of no return: from here on, the destination may be running the VM. */
  | { phase: "handed-over"; migration: MigrationId; destination: HostId; generation: Generation }
  | {
      phase: "completed";
      migration: MigrationId;
      destination: HostId;
      generation: Generation;
      counts: PostCopyCounts;
    }
  | { phase: "aborted"; migration: MigrationId; destination: HostId; generation: Generation; reason: string };

export type SourceEffect =
  | { type: "send"; message: Exclude<SourceMessage, { type: "blocks" | "memory" | "memory-open" }> }
  /**
   * Read these blocks and send them. They are already marked as sent, so if the guest writes to them from now on,
   * they will be sent again.
   */
  | { type: "send-blocks"; ticket: number; purpose: BlocksPurpose; vbd: VbdIndex; runs: readonly BlockRun[] }
  /** Begin to record which blocks the guest writes, on every disk. This comes before the first block is read. */
  | { type: "start-tracking"; attempt: number }
  /** Stop recording which blocks the guest writes, and stop slowing its writes down. */
  | { type: "stop-tracking" }
  /**
   * Slow the VM's writes down to `share` of their rate at `start-tracking`. This ends with `stop-tracking`, and when
   * the VM is frozen.
   */
  | { type: "throttle-writes"; share: number }
  /** `isCheck`: the round goes on, so the driver may answer with the writes that it knows of already. */
  | { type: "collect-dirty"; attempt: number; isCheck?: true }
  /** Move the guest's I/O to this host's export, which tracks every write exactly, and can be fenced. */
  | { type: "switch-disks"; attempt: number }
  | { type: "scan-allocated"; attempt: number; vbd: VbdIndex }
  /** Compute digests of our own blocks and compare them with the peer's `digests`. */
  | {
      type: "compare-digests";
      attempt: number;
      vbd: VbdIndex;
      level: HashLevel;
      start: number;
      count: number;
      digests: Uint8Array;
    }
  /** Begin to copy the running VM's memory with the hypervisor, and send the result on the memory stream. */
  | { type: "begin-memory"; attempt: number }
  /** Send the memory stream again from `offset`, after the link was lost. */
  | { type: "resume-memory"; attempt: number; offset: number }
  /** Stop copying the memory. A running VM keeps running, and a frozen one stays frozen. */
  | { type: "cancel-memory" }
  | { type: "forget-memory"; offset: number }
  | { type: "freeze-domain"; attempt: number }
  /** Resume the frozen VM here, but continue to copy its memory, including what it changes meanwhile. */
  | { type: "thaw-domain" }
  /** Resume the frozen VM here and stop copying its memory, because the migration has ended. */
  | { type: "unfreeze-domain" }
  /** Refuse further writes to the disks, wait for those in flight, and flush. The VM is frozen already. */
  | { type: "fence"; attempt: number }
  | { type: "unfence" }
  | { type: "persist"; record: SourceRecord }
  /** Delete the journal's record of this migration. The destination will not ask about it again. */
  | { type: "forget" }
  /** The VM runs at the destination: end the frozen guest that is left here. */
  | { type: "destroy-remains" }
  /** Keep this host's disks as a replica, complete up to the end of `generation`. */
  | { type: "keep-replica"; generation: Generation }
  /** End this session with the destination. The next session continues the migration. */
  | { type: "drop-link"; reason: string };

/** The link to the destination. `negotiating`: `begin` was sent on this connection and is not answered yet. */
export type Link = "down" | "negotiating" | "up";

/**
 * What the source knows about the copy at the destination. It stays true after a lost link, but not after a restart
 * of the destination's daemon.
 */
export type Trip = {
  /**
   * The number of the last attempt to find out what to send. Answers to earlier attempts may still arrive. They are
   * ignored, because the last attempt includes the blocks that they report.
   */
  readonly attempt: number;
  readonly session: string;
  readonly choices: readonly SyncChoice[];
  /** True if the guest uses its own disks until the memory stage begins. */
  readonly isDirect: boolean;
  readonly sender: BlockSender;
  /** Blocks that the guest has written since the current pass over the disk began. The next pass sends them. */
  readonly written: readonly BlockBitmap[];
  /** Blocks that the guest rewrites so often that they are not sent before the handover. */
  readonly deferred: readonly BlockBitmap[];
  /**
   * True if the guest writes so much that its disk is not copied for now: the rest waits for post-copy. Judged again
   * whenever the source finds out what the guest has written.
   */
  isOutrun: boolean;
  /** How fast the disk was copied before the memory; undefined until the first measurement. */
  pace: Pace | undefined;
  /**
   * Number of unanswered `collect-dirty`, `switch-disks` and `fence` effects. Each answer reports blocks that the guest
   * has written. A freeze must wait for all answers, or these blocks would be lost.
   */
  roundsOpen: number;
  /** Number of the current pass over the disk, from 1. Passes over the memory do not count. */
  iteration: number;
  roundStartedAtMs: number;
  /** How many blocks had been sent or skipped when the present round began. */
  doneBeforeRound: number;
  /** The value of `sender.sentBlocks` when the source last checked which blocks the guest has written. */
  sentAtCheck: number;
  /** Fraction of its normal write rate that the VM may use; below 1 it is throttled. */
  writeShare: number;
};

export type MemoryStream = { attempt: number; ready: boolean; converged: boolean };

export type SourceState =
  | { phase: "idle" }
  | { phase: "negotiating"; link: Link; attempt: number }
  /** The source finds out what to send. `scans` are the disks whose allocated blocks are still being looked up. */
  | {
      phase: "reconciling";
      attempt: number;
      session: string;
      copies: readonly CopyAtDestination[];
      trip: Trip | undefined;
      scans: ReadonlySet<VbdIndex>;
      descents: ReadonlyMap<VbdIndex, HashDescent>;
    }
  | { phase: "pre-copy"; link: Link; attempt: number; trip: Trip }
  | { phase: "memory-copy"; link: Link; attempt: number; trip: Trip; memory: MemoryStream }
  /**
   * The VM is being frozen. First the hypervisor stops it, then the disks refuse further writes (`fence`). The answer
   * to `fence` says which blocks were written last; the message `prepare` has to contain them.
   */
  | {
      phase: "freezing";
      attempt: number;
      trip: Trip;
      memory: MemoryStream;
      /** Length of the memory stream, if it ended before `fence` was answered. */
      memoryBytes: number | undefined;
      /** The written blocks that the event `fenced` reported. Kept here while `prepare` waits for the `needed` blocks. */
      written?: readonly BlockBitmap[];
    }
  | { phase: "preparing"; attempt: number; trip: Trip; memory: MemoryStream; isMemoryEnded: boolean }
  /**
   * The VM was handed over, and no process writes to the source's disks any more. `isDenied`: the destination no longer
   * knows its promise to run the VM, so an operator has to decide. `problem`: why the destination cannot continue for
   * now.
   */
  | { phase: "handing-over"; link: Link; isDenied?: true; problem?: string }
  | { phase: "post-copy"; link: Link; sender: BlockSender; problem?: string }
  /**
   * The destination has all blocks and no longer needs the source. The source repeats `finished` until the
   * destination answers.
   */
  | { phase: "finishing"; link: Link; counts: PostCopyCounts }
  | { phase: "completed"; counts: PostCopyCounts }
  /** The migration was given up and the VM runs here. The source repeats `abort` until the destination answers. */
  | { phase: "aborting"; link: Link; reason: string }
  | { phase: "aborted"; reason: string };

export type SourceStep = readonly [SourceState, readonly SourceEffect[]];
export type Phase<Name extends SourceState["phase"]> = Extract<SourceState, { phase: Name }>;
export type Copying = Phase<"pre-copy"> | Phase<"memory-copy">;
export type Answer<Type extends DestinationMessage["type"]> = Extract<DestinationMessage, { type: Type }>;

/** Throws, because the peer broke the protocol: it sent a message that this phase does not allow. */
export function unexpected(state: SourceState, message: DestinationMessage): never {
  throw new ProtocolError({
    code: "PROTOCOL_UNEXPECTED_MESSAGE",
    phase: state.phase,
    message: message.type,
  });
}

export function blockCountsOf({ domain }: SourceContext): number[] {
  return domain.vbds.map(({ sizeBytes }) => blockCountOf(sizeBytes));
}

/** Returns effects that send more blocks, until the limit of unacknowledged blocks is reached. */
export function fill(
  sender: BlockSender,
  purpose: "precopy" | "push",
  context: SourceContext,
): SourceEffect[] {
  return sender
    .take(context.inFlightBlocksMax, context.messageBlocksMax)
    .map(({ ticket, vbd, runs, urgent }) => {
      return { type: "send-blocks", ticket, purpose: urgent ? "pull" : purpose, vbd, runs };
    });
}

/** Returns effects that immediately send the unsent blocks among `blocks`, as pre-copy. */
export function sendAmong(sender: BlockSender, blocks: readonly BlockBitmap[]): SourceEffect[] {
  return sender
    .takeAmong(blocks)
    .map(({ ticket, vbd, runs }) => ({ type: "send-blocks", ticket, purpose: "precopy", vbd, runs }));
}
