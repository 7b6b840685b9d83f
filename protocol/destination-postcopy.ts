/**
 * The destination's part of a migration from the phase `prepared` on. In `prepared` the destination does not know yet
 * whether it gets the VM. After that it owns the VM, and receives the blocks that are still missing.
 */

import {
  type Begun,
  type DestinationContext,
  type DestinationEffect,
  type DestinationEvent,
  type DestinationStep,
  type Order,
  type Phase,
  type Reception,
  unexpected,
} from "./destination-state.ts";
import { PROTOCOL_VERSION } from "./limits.ts";
import type { DestinationMessage, PostCopyCounts } from "./messages.ts";

export function prepared(
  state: Phase<"prepared">,
  event: DestinationEvent,
  context: DestinationContext,
): DestinationStep {
  const { begun, reception } = state;
  if (event.type === "peer-lost" && reception !== undefined) {
    return [{ ...state, reception: { ...reception, link: "lost" } }, []];
  }
  // This host could not store its promise to run the VM, or has lost the VM's memory. End the session without an
  // answer, so that the source resumes the guest.
  if (event.type === "failed") return [state, [{ type: "drop-link", reason: event.reason }]];
  if (event.type !== "received") return [state, []];
  const { message } = event;
  switch (message.type) {
    case "handover": {
      if (!isOurs(begun, message)) return unexpected(state, message);
      return [
        { phase: "resuming", begun, isAttached: true, isNothingMissing: false, problem: undefined },
        resume(begun, context),
      ];
    }
    case "begin":
      return rolledBack(state, message, context);
    case "abort": {
      if (message.migration !== begun.migration) return unexpected(state, message);
      const { migration } = begun;
      const { reason } = message;
      return [
        { phase: "aborted", migration, reason },
        [
          // Write the record after the cleanup, so that a migration recorded as aborted has nothing left to clean up.
          { type: "discard-memory" },
          { type: "close-copies" },
          { type: "persist", record: { phase: "aborted", migration, reason } },
          { type: "forget" },
          send({ type: "aborted", migration }),
        ],
      ];
    }
    default:
      return unexpected(state, message);
  }
}

function resume(begun: Begun, { source }: DestinationContext): DestinationEffect[] {
  return [
    // Record first that this host owns the VM, then run it. Without the record, this host would not know after a crash
    // that the VM is its own, and no host would run the VM.
    { type: "persist", record: { phase: "owner", source, ...begun } },
    { type: "resume-domain", generation: begun.generation + 1 },
  ];
}

/**
 * Goes back to receiving blocks. The source lost the link before it handed the VM over, so it continues to copy and
 * prepares again later.
 */
function rolledBack(
  state: Phase<"prepared">,
  message: Order<"begin">,
  context: DestinationContext,
): DestinationStep {
  const { begun, reception } = state;
  if (message.migration !== begun.migration) return unexpected(state, message);
  if (reception === undefined) {
    // This host's daemon was restarted after it had sent `prepared`. The received blocks are on disk, but the list of
    // them was only in memory and is lost. So check again what the copies contain.
    const { migration, domain, generation } = begun;
    const reason = "the destination was restarted just before the handover";
    return [
      { phase: "examining", begun, isAttached: true },
      [
        { type: "discard-memory" },
        { type: "close-copies" },
        { type: "persist", record: { phase: "aborted", migration, reason } },
        { type: "examine", domain, generation },
      ],
    ];
  }
  return attach(reception, context);
}

/**
 * Accepts a new session of the source. If this host is still working on messages of an earlier session, it finishes
 * that first.
 */
export function attach(reception: Reception, context: DestinationContext): DestinationStep {
  if (reception.answersOpen > 0) {
    return [{ phase: "receiving", reception: { ...reception, link: "draining" } }, []];
  }
  const next: Reception = { ...reception, link: "up", isPromised: false };
  const record = { phase: "receiving", source: context.source, ...reception.begun } as const;
  // First withdraw the record that this host has a complete copy. Otherwise an operator could start the VM from that
  // copy while new blocks overwrite it.
  const takeBack: DestinationEffect[] = reception.isPromised ? [{ type: "persist", record }] : [];
  return [{ phase: "receiving", reception: next }, [...takeBack, accept(next, context)]];
}

export function accept({ copies, memory }: Reception, { session }: DestinationContext): DestinationEffect {
  return send({
    type: "accept",
    version: PROTOCOL_VERSION,
    session,
    copies,
    memoryTaken: memory?.taken ?? 0,
  });
}

export function resuming(
  state: Phase<"resuming">,
  event: DestinationEvent,
  context: DestinationContext,
): DestinationStep {
  const { begun } = state;
  switch (event.type) {
    case "domain-resumed": {
      const { isAttached, isNothingMissing } = state;
      return [
        {
          phase: "post-copy",
          begun,
          link: isAttached ? "reporting" : "lost",
          pulls: [],
          isFlushing: isNothingMissing,
        },
        [
          ...(isAttached ? [{ type: "report-missing" } as const] : []),
          ...(isNothingMissing ? [{ type: "flush" } as const] : []),
        ],
      ];
    }
    case "nothing-missing":
      // Remember that no block is missing. The migration cannot end yet, because the hypervisor has yet to report that
      // the VM runs.
      return [{ ...state, isNothingMissing: true }, []];
    case "failed":
      // This host could not resume the VM. A handover cannot be undone, so the VM stays suspended here with all its
      // data, and users see the reason. Each new session of the source makes this host try again, and the source waits
      // longer before each new session.
      return [{ ...state, problem: event.reason }, heldUp(event.reason)];
    case "peer-lost":
      return [{ ...state, isAttached: false }, []];
    case "received": {
      if (event.message.type !== "handover" || !isOurs(begun, event.message)) {
        return unexpected(state, event.message);
      }
      if (state.problem === undefined) return [{ ...state, isAttached: true }, []];
      // Try to resume the VM again, because what prevented it in the last session may be gone.
      return [{ ...state, isAttached: true, problem: undefined }, resume(begun, context)];
    }
    default:
      return [state, []];
  }
}

export function postCopy(
  state: Phase<"post-copy">,
  event: DestinationEvent,
  { source }: DestinationContext,
): DestinationStep {
  const { begun, link } = state;
  switch (event.type) {
    case "need-blocks": {
      const { vbd, runs } = event;
      // Send `resumed` before any `pull` (a request for missing blocks). Otherwise the source would get a request
      // before it knows that the VM runs here.
      if (link === "reporting") return [{ ...state, pulls: [...state.pulls, { vbd, runs }] }, []];
      return [state, link === "up" ? [send({ type: "pull", vbd, runs })] : []];
    }
    case "blocks-stored":
      return [state, link === "up" ? [send({ type: "stored", ticket: event.ticket })] : []];
    case "missing":
      return reported(state, event);
    case "nothing-missing":
      return flush(state, []);
    case "flushed": {
      const { counts } = event;
      return [
        { phase: "completed", begun, counts },
        [
          // Write the record first. Once the source receives `synchronised`, it forgets the migration. If this host
          // then crashed without the record, it would wait for a source that no longer knows the migration.
          { type: "persist", record: { phase: "synchronised", source, ...begun, counts } },
          ...(link === "lost" ? [] : [synchronised(counts)]),
        ],
      ];
    }
    case "failed":
      // A block could not be stored. It stays missing and is requested again in the next session.
      return [{ ...state, isFlushing: false }, heldUp(event.reason)];
    case "peer-lost":
      return [{ ...state, link: "lost", pulls: [] }, []];
    case "received": {
      const { message } = event;
      if (message.type === "blocks" && message.purpose !== "precopy") {
        return [state, [{ type: "store-blocks", message }]];
      }
      // After a lost link the source sends `handover` again: answer with the blocks that are still missing.
      if (message.type === "handover" && isOurs(begun, message)) {
        return [{ ...state, link: "reporting", pulls: [] }, [{ type: "report-missing" }]];
      }
      return unexpected(state, message);
    }
    default:
      return [state, []];
  }
}

function reported(
  state: Phase<"post-copy">,
  { blocks }: Extract<DestinationEvent, { type: "missing" }>,
): DestinationStep {
  const isNothingMissing = blocks.every(({ population }) => population === 0);
  // Send `resumed` only in `reporting`: otherwise it was sent already, or the link is lost. Still flush if no block is
  // missing, because an earlier flush may have failed.
  if (state.link !== "reporting") return isNothingMissing ? flush(state, []) : [state, []];
  const effects = [
    send({ type: "resumed", missing: blocks }),
    ...state.pulls.map((pull) => send({ type: "pull", ...pull })),
  ];
  const next: Phase<"post-copy"> = { ...state, link: "up", pulls: [] };
  // If no block is missing, flush. This also repeats a flush that failed in an earlier session.
  return isNothingMissing ? flush(next, effects) : [next, effects];
}

function flush(state: Phase<"post-copy">, effects: readonly DestinationEffect[]): DestinationStep {
  if (state.isFlushing) return [state, effects];
  return [{ ...state, isFlushing: true }, [...effects, { type: "flush" }]];
}

export function completed(
  state: Phase<"completed">,
  event: DestinationEvent,
  { source }: DestinationContext,
): DestinationStep {
  const { begun, counts } = state;
  if (event.type === "failed") return [state, heldUp(event.reason)];
  if (event.type !== "received") return [state, []];
  const { message } = event;
  switch (message.type) {
    case "handover":
      // The source sends `handover` again, so it did not receive our `synchronised`: the link was lost, or the record
      // could not be written. Write the record and send `synchronised` again.
      if (!isOurs(begun, message)) return unexpected(state, message);
      return [
        state,
        [
          { type: "persist", record: { phase: "synchronised", source, ...begun, counts } },
          synchronised(counts),
        ],
      ];
    case "finished": {
      const { migration } = begun;
      if (message.migration !== migration) return unexpected(state, message);
      return [state, [{ type: "forget" }, send({ type: "aborted", migration })]];
    }
    case "blocks":
      // This block comes late: the guest has overwritten it since it was sent. Acknowledge it without storing it.
      return [state, [send({ type: "stored", ticket: message.ticket })]];
    default:
      return unexpected(state, message);
  }
}

function synchronised(counts: PostCopyCounts): DestinationEffect {
  return send({ type: "synchronised", counts });
}

/**
 * Tells the source why the migration is held up, so that it can show the reason to users. Then ends the session; this
 * host tries again in the next one.
 */
function heldUp(reason: string): DestinationEffect[] {
  return [send({ type: "held-up", reason }), { type: "drop-link", reason }];
}

function isOurs(begun: Begun, message: Order<"handover">): boolean {
  return message.migration === begun.migration && message.generation === begun.generation + 1;
}

function send(message: DestinationMessage): DestinationEffect {
  return { type: "send", message };
}
