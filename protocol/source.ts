/**
 * The source's half of a three-phase migration (TPM) and of its incremental form (IM): PROTOCOL.md §4 to §6.
 *
 *   negotiating ─accept─▶ reconciling ─▶ pre-copy ─rest small─▶ memory-copy ─converged─▶ freezing
 *        ▲                    │              │                     ▲  │                    │ frozen, fenced
 *        └──────peer-lost─────┘              │                     │  │                    │
 *                                            │                     └──┼─peer-lost: thaw────┤
 *   aborting ◀──cancel, failed, refused──────┴────────────────────────┘                    ▼
 *      │ aborted                                                                       preparing
 *      ▼                                                                                   │ prepared
 *   aborted        finishing ◀─synchronised─ post-copy ◀─resumed─ handing-over ◀═══════════╝
 *                      │ aborted (it forgot, too)
 *                      ▼
 *                  completed
 *
 * What happens to a block in each phase:
 *
 * | phase        | the block                          | a lost link or daemon costs      | handled in            |
 * | ------------ | ---------------------------------- | -------------------------------- | --------------------- |
 * | negotiating  | waits                              | nothing                          | source-negotiation.ts |
 * | reconciling  | is chosen by the sync method       | the comparison                   | source-negotiation.ts |
 * | pre-copy     | is sent; again if the guest writes | blocks not yet acknowledged      | source-precopy.ts     |
 * | memory-copy  | the same, after each memory pass   | the same                         | source-precopy.ts     |
 * | freezing     | is listed as missing, if not sent  | the freeze: the guest runs on    | source-handover.ts    |
 * | preparing    | waits                              | the same                         | source-handover.ts    |
 * | handing-over | waits                              | time: the guest stays frozen     | source-handover.ts    |
 * | post-copy    | is pushed, or pulled by a read     | time: reads of it wait           | source-handover.ts    |
 * | finishing    | stays here as part of a replica    | nothing                          | source-handover.ts    |
 *
 * A crash of this host's daemon before `handing-over` costs the whole attempt. `precopy-policy.ts` ends pre-copy.
 *
 * The double arrow is the point of no return: `persist handed-over` precedes `send handover`. Before it the source owns
 * the VM and may always take it back; after it the destination may be running the VM, so the source never runs it
 * again, whatever happens to the link or to either daemon. If the journal refuses the record (`not-handed-over`), the
 * source stays before that point.
 *
 * If the link is lost before the handover, nothing that arrived is lost: pre-copy and the memory stream continue where
 * they were if the destination names the same session. A frozen VM is resumed at once meanwhile.
 *
 * `step` does no I/O and reads no clock. It owns its bitmaps and mutates them in place; phases are replaced. The
 * driver performs the effects in order, and a `persist` is durable before the next effect begins. Messages arrive
 * decoded and range-checked; a message that the phase does not allow is a `ProtocolError`.
 */

import { unreachable } from "./errors.ts";
import {
  abort,
  aborting,
  abortWith,
  finishing,
  freezing,
  handingOver,
  postCopy,
  preparing,
} from "./source-handover.ts";
import { negotiating, reconciling } from "./source-negotiation.ts";
import { memoryCopy, preCopy } from "./source-precopy.ts";
import type { SourceContext, SourceEvent, SourceRecord, SourceState, SourceStep } from "./source-state.ts";

export type * from "./source-state.ts";

export const initial: SourceState = { phase: "idle" };

/**
 * Returns the state and effects with which a source resumes from its journal after a restart. `isOwner` is false if,
 * according to the journal, the VM has gone to another host since the migration began.
 */
export function restore(record: SourceRecord, { isOwner = true }: { isOwner?: boolean } = {}): SourceStep {
  switch (record.phase) {
    case "begun":
      // Another host took the VM over while this daemon was off. The guest that is frozen here must never run again.
      if (!isOwner) return abortWith([], "down", record, "another host owns the VM");
      // The guest may have been frozen when the daemon died. Nothing was handed over, so it continues here.
      return abortWith(
        [{ type: "unfence" }, { type: "unfreeze-domain" }],
        "down",
        record,
        "the source was restarted",
      );
    case "handed-over":
      return [{ phase: "handing-over", link: "down" }, []];
    case "completed":
      return [{ phase: "finishing", link: "down", counts: record.counts }, []];
    case "aborted":
      return [{ phase: "aborting", link: "down", reason: record.reason }, []];
    default:
      return unreachable(record);
  }
}

/**
 * Starts a migration. The journal gets a record first, so that after a crash the next start knows what to clean up.
 */
export function start(context: SourceContext): SourceStep {
  const { migration, destination, generation } = context;
  return [
    { phase: "negotiating", link: "down", attempt: 1 },
    [{ type: "persist", record: { phase: "begun", migration, destination, generation } }],
  ];
}

export function step(state: SourceState, event: SourceEvent, context: SourceContext): SourceStep {
  if (isBeforeHandover(state)) {
    if (event.type === "cancel") return abort(state, event.reason, context);
    if (event.type === "failed") return abort(state, event.reason, context);
    if (event.type === "received") {
      const { message } = event;
      if (message.type === "refuse" || message.type === "failed") {
        return abort(state, `${message.code}: ${message.reason}`, context);
      }
    }
  }
  switch (state.phase) {
    case "idle":
      return [state, []];
    case "negotiating":
      return negotiating(state, event, context);
    case "reconciling":
      return reconciling(state, event, context);
    case "pre-copy":
      return preCopy(state, event, context);
    case "memory-copy":
      return memoryCopy(state, event, context);
    case "freezing":
      return freezing(state, event);
    case "preparing":
      return preparing(state, event, context);
    case "handing-over":
      return handingOver(state, event, context);
    case "post-copy":
      return postCopy(state, event, context);
    case "aborting":
      return aborting(state, event, context);
    case "finishing":
      return finishing(state, event, context);
    case "completed":
    case "aborted":
      return [state, []];
    default:
      return unreachable(state);
  }
}

/** Whether the source may still take the VM back, because it has not passed its point of no return. */
export function isBeforeHandover(state: SourceState): boolean {
  switch (state.phase) {
    case "idle":
    case "negotiating":
    case "reconciling":
    case "pre-copy":
    case "memory-copy":
    case "freezing":
    case "preparing":
      return true;
    case "handing-over":
    case "post-copy":
    case "finishing":
    case "completed":
    case "aborting":
    case "aborted":
      return false;
    default:
      return unreachable(state);
  }
}

export function hasEnded(state: SourceState): boolean {
  return state.phase === "completed" || state.phase === "aborted";
}
