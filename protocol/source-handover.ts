/**
 * The source's part of a migration from the moment when the guest is frozen: the handover, post-copy, and the ways in
 * which a migration ends. The step from `preparing` to `handing-over` cannot be undone (architecture.md rule 5, rule
 * 6).
 */

import type { BlockBitmap } from "./block-bitmap.ts";
import { BlockSender } from "./block-sender.ts";
import type { MigrationId, PostCopyCounts } from "./messages.ts";
import {
  type Answer,
  blockCountsOf,
  fill,
  type Link,
  type Phase,
  type SourceContext,
  type SourceEffect,
  type SourceEvent,
  type SourceState,
  type SourceStep,
  sendAmong,
  unexpected,
} from "./source-state.ts";

export function freezing(state: Phase<"freezing">, event: SourceEvent): SourceStep {
  const { trip, attempt } = state;
  switch (event.type) {
    case "domain-frozen":
      if (event.attempt !== attempt) return [state, []];
      // Block disk writes (`fence`) only now that the VM is frozen. Earlier, the VM would hang on its blocked writes,
      // and could not be frozen.
      trip.roundsOpen += 1;
      return [state, [{ type: "fence", attempt }]];
    case "memory-ended":
      if (event.attempt !== attempt) return [state, []];
      return [{ ...state, memoryBytes: event.memoryBytes }, []];
    case "fenced":
      // This answers the `fence` of the present freeze, and not of an earlier one: no freeze begins while a `fence`
      // is unanswered (see `isQuiet`).
      if (event.attempt !== attempt) return [state, []];
      trip.roundsOpen -= 1;
      trip.sender.add(event.dirty);
      return fenced(state, event);
    case "received": {
      const { message } = event;
      const { written } = state;
      if (message.type === "stored" && written !== undefined && trip.sender.acknowledge(message.ticket))
        return trip.sender.hasInFlight ? [state, []] : prepare(state, written);
      if (message.type === "memory-taken") {
        return [state, [{ type: "forget-memory", offset: message.offset }]];
      }
      // This answers a `memory-begin` that was sent again after a lost link. There is nothing to do.
      if (message.type === "memory-ready") return [state, []];
      return unexpected(state, message);
    }
    case "peer-lost":
      return thaw(state);
    default:
      return [state, []];
  }
}

/**
 * Continues once the disks refuse writes. First sends the blocks that the destination's hypervisor reads before the
 * guest runs (`needed`). If the destination has them all, sends `prepare` at once.
 */
function fenced(state: Phase<"freezing">, event: Extract<SourceEvent, { type: "fenced" }>): SourceStep {
  const { sender, deferred } = state.trip;
  const { written, needed = [] } = event;
  sender.add(deferred);
  for (const hot of deferred) hot.clear();
  const effects = sendAmong(sender, needed);
  return effects.length === 0 ? prepare(state, written) : [{ ...state, written }, effects];
}

/**
 * Sends the destination everything that it needs to run the VM, except the missing blocks (paper §1.6, phase 2). The
 * end of the memory may still be on its way; meanwhile the destination makes its copies durable.
 */
function prepare(state: Phase<"freezing">, written: readonly BlockBitmap[]): SourceStep {
  const { attempt, trip, memory, memoryBytes } = state;
  const missing = trip.sender.toSend.map((bitmap) => bitmap.clone());
  return [
    { phase: "preparing", attempt, trip, memory, isMemoryEnded: memoryBytes !== undefined },
    [
      { type: "send", message: { type: "prepare", attempt, written, missing } },
      ...(memoryBytes === undefined ? [] : [memoryEnded(attempt, memoryBytes)]),
    ],
  ];
}

function memoryEnded(attempt: number, memoryBytes: number): SourceEffect {
  return { type: "send", message: { type: "memory-ended", attempt, memoryBytes } };
}

export function preparing(state: Phase<"preparing">, event: SourceEvent, context: SourceContext): SourceStep {
  const { attempt } = state;
  switch (event.type) {
    case "memory-ended":
      if (event.attempt !== attempt) return [state, []];
      return [{ ...state, isMemoryEnded: true }, [memoryEnded(attempt, event.memoryBytes)]];
    case "received": {
      const { message } = event;
      if (message.type === "memory-taken") {
        return [state, [{ type: "forget-memory", offset: message.offset }]];
      }
      // This answers a `memory-begin` that was sent again after a lost link. There is nothing to do.
      if (message.type === "memory-ready") return [state, []];
      // The destination cannot have loaded memory that was not sent yet.
      if (message.type !== "prepared" || !state.isMemoryEnded) return unexpected(state, message);
      return [{ phase: "handing-over", link: "up" }, persistAndHandOver(context)];
    }
    case "peer-lost":
      return thaw(state);
    default:
      return [state, []];
  }
}

/**
 * Resumes the guest, because the link broke while it was frozen. Nothing was handed over, so the VM is still this
 * host's.
 */
function thaw({ attempt, trip, memory }: Phase<"freezing"> | Phase<"preparing">): SourceStep {
  trip.sender.takeBack();
  return [
    {
      phase: "memory-copy",
      link: "down",
      attempt: attempt + 1,
      trip,
      memory: { ...memory, converged: false },
    },
    [{ type: "unfence" }, { type: "thaw-domain" }],
  ];
}

/**
 * First record the handover, then send it. Otherwise a source that crashes in between would not know of the handover,
 * and would run the VM a second time.
 */
function persistAndHandOver(context: SourceContext): SourceEffect[] {
  const { migration, destination, generation } = context;
  return [
    { type: "persist", record: { phase: "handed-over", migration, destination, generation } },
    handover(context),
  ];
}

function handover({ migration, generation }: SourceContext): SourceEffect {
  return { type: "send", message: { type: "handover", migration, generation: generation + 1 } };
}

export function handingOver(
  state: Phase<"handing-over">,
  event: SourceEvent,
  context: SourceContext,
): SourceStep {
  switch (event.type) {
    case "connected":
      // Persist again: the first try may have failed, and then nothing was sent.
      return [{ ...state, link: "up" }, persistAndHandOver(context)];
    case "peer-lost":
      return [{ ...state, link: "down" }, []];
    case "not-handed-over":
      // The journal could not record the handover, so `handover` was not sent. Resume the guest here instead of
      // waiting until the journal has space.
      return takeBack(state.link, context, event.reason);
    case "received": {
      const { message } = event;
      if (message.type === "held-up") return [{ ...state, problem: message.reason }, []];
      if (message.type === "resumed") return resumed(message.missing, context);
      // The destination already has all blocks. Its message `resumed` was sent in an earlier session, and was lost
      // with the link.
      if (message.type === "synchronised")
        return synchronised(message, context, [{ type: "destroy-remains" }]);
      // The destination no longer knows that it promised to run the VM. The VM stays frozen here until an operator
      // decides.
      if (message.type === "aborted") return [{ ...state, isDenied: true }, []];
      if (message.type === "memory-taken") return [state, []];
      return unexpected(state, message);
    }
    default:
      return [state, []];
  }
}

function resumed(missing: readonly BlockBitmap[], context: SourceContext): SourceStep {
  const sender = new BlockSender(blockCountsOf(context), { hotSendsMax: 1 });
  sender.restart(missing);
  return [
    { phase: "post-copy", link: "up", sender },
    [{ type: "destroy-remains" }, ...fill(sender, "push", context)],
  ];
}

export function postCopy(state: Phase<"post-copy">, event: SourceEvent, context: SourceContext): SourceStep {
  const { sender } = state;
  switch (event.type) {
    case "connected":
      return [{ ...state, link: "up" }, [handover(context)]];
    case "peer-lost":
      // Blocks in flight may be lost. The destination reports what is missing when it answers the next `handover`.
      return [{ ...state, link: "down" }, []];
    case "received": {
      const { message } = event;
      switch (message.type) {
        case "stored":
          // If the ticket is unknown, its blocks were sent before the link was lost. Since then, the destination has
          // reported anew which blocks are missing, so ignore the acknowledgement.
          sender.acknowledge(message.ticket);
          return [state, fill(sender, "push", context)];
        case "pull":
          sender.hurry(message.vbd, message.runs);
          return [state, fill(sender, "push", context)];
        case "resumed":
          sender.restart(message.missing);
          return [{ phase: "post-copy", link: state.link, sender }, fill(sender, "push", context)];
        case "held-up":
          return [{ ...state, problem: message.reason }, []];
        case "synchronised":
          return synchronised(message, context, []);
        default:
          return unexpected(state, message);
      }
    }
    case "failed":
      // A block could not be read. The destination requests it again in the next session.
      return [state, [{ type: "drop-link", reason: event.reason }]];
    default:
      return [state, []];
  }
}

function synchronised(
  { counts }: Answer<"synchronised">,
  context: SourceContext,
  effects: readonly SourceEffect[],
): SourceStep {
  const { generation } = context;
  return [
    { phase: "finishing", link: "up", counts },
    [...effects, { type: "keep-replica", generation }, ...finished(counts, context)],
  ];
}

/**
 * First records that the migration is complete, then sends `finished`. On `finished`, the destination forgets the
 * migration. If the source crashed without the record, the destination could not tell it again that all blocks have
 * arrived.
 */
function finished(counts: PostCopyCounts, context: SourceContext): SourceEffect[] {
  const { migration, destination, generation } = context;
  return [
    { type: "persist", record: { phase: "completed", migration, destination, generation, counts } },
    { type: "send", message: { type: "finished", migration } },
  ];
}

/**
 * Sends `finished` again after each lost link, until the destination answers. Until then, the destination keeps its
 * record of the migration.
 */
export function finishing(state: Phase<"finishing">, event: SourceEvent, context: SourceContext): SourceStep {
  switch (event.type) {
    case "connected":
      // Repeat only the record and `finished`. Do not record again that this host's disks are a replica (a complete
      // older copy): the VM may already be on its way back here, and its migration may be writing to these disks.
      return [{ ...state, link: "up" }, finished(state.counts, context)];
    case "peer-lost":
      return [{ ...state, link: "down" }, []];
    case "received":
      // The destination answers `finished` with `aborted`. It sent any other message before it received `finished`,
      // so ignore that message.
      if (event.message.type !== "aborted") return [state, []];
      return [{ phase: "completed", counts: state.counts }, [{ type: "forget" }]];
    default:
      return [state, []];
  }
}

/** Gives up the migration before the handover. The VM runs here again before anything else is done. */
export function abort(state: SourceState, reason: string, context: SourceContext): SourceStep {
  switch (state.phase) {
    case "negotiating":
      return abortWith([], state.link, context, reason);
    case "reconciling":
      return abortWith([{ type: "stop-tracking" }], "up", context, reason);
    case "pre-copy":
      return abortWith([{ type: "stop-tracking" }], state.link, context, reason);
    case "memory-copy":
      // Resume the VM too. It usually runs in this phase, but it may still be frozen, for example if thawing it failed.
      return abortWith(
        [{ type: "unfreeze-domain" }, { type: "cancel-memory" }, { type: "stop-tracking" }],
        state.link,
        context,
        reason,
      );
    case "freezing":
    case "preparing":
      return takeBack("up", context, reason);
    default:
      return [state, []];
  }
}

/**
 * Gives up the migration while the VM is frozen, and resumes the VM here. This is safe, because the journal has not
 * given the VM to another host.
 */
function takeBack(link: Link, context: SourceContext, reason: string): SourceStep {
  const effects = ["unfence", "unfreeze-domain", "cancel-memory", "stop-tracking"] as const;
  return abortWith(
    effects.map((type) => ({ type })),
    link,
    context,
    reason,
  );
}

export function abortWith(
  effects: readonly SourceEffect[],
  link: Link,
  context: Pick<SourceContext, "migration" | "destination" | "generation">,
  reason: string,
): SourceStep {
  const { migration, destination, generation } = context;
  const tell: SourceEffect[] = link === "down" ? [] : [tellAbort(migration, reason)];
  return [
    { phase: "aborting", link, reason },
    [
      ...effects,
      { type: "persist", record: { phase: "aborted", migration, destination, generation, reason } },
      ...tell,
    ],
  ];
}

function tellAbort(migration: MigrationId, reason: string): SourceEffect {
  return { type: "send", message: { type: "abort", migration, reason } };
}

export function aborting(state: Phase<"aborting">, event: SourceEvent, context: SourceContext): SourceStep {
  switch (event.type) {
    case "connected":
      return [{ ...state, link: "up" }, [tellAbort(context.migration, state.reason)]];
    case "peer-lost":
      return [{ ...state, link: "down" }, []];
    case "received": {
      // The destination answers `abort` with `aborted`, once it has forgotten the migration too. It sent any other
      // message before it received `abort`, so ignore that message.
      if (event.message.type !== "aborted") return [state, []];
      return [{ phase: "aborted", reason: state.reason }, [{ type: "forget" }]];
    }
    default:
      return [state, []];
  }
}
