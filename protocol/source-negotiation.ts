/**
 * The source's part of a migration before it sends the first block. It learns which copies the destination has, and
 * chooses for each disk how to find the blocks that have to be sent.
 */

import { BlockBitmap } from "./block-bitmap.ts";
import { BlockSender } from "./block-sender.ts";
import { HashDescent } from "./hash-descent.ts";
import { chooseSyncMethod, everythingBecause } from "./ladder.ts";
import type { VbdIndex } from "./messages.ts";
import { accepted, begin } from "./source-opening.ts";
import { startCopying } from "./source-precopy.ts";
import {
  type Answer,
  blockCountsOf,
  type Phase,
  type SourceContext,
  type SourceEffect,
  type SourceEvent,
  type SourceStep,
  type Trip,
  unexpected,
} from "./source-state.ts";
import type { Generation } from "./units.ts";

/**
 * For each disk, the source has at most this many unanswered digest requests. This is enough that it need not wait for
 * each answer, and few enough to bound the destination's work.
 */
const HASH_REQUESTS_OPEN_MAX = 4;

export function negotiating(
  state: Phase<"negotiating">,
  event: SourceEvent,
  context: SourceContext,
): SourceStep {
  switch (event.type) {
    case "connected":
      return [{ ...state, link: "negotiating" }, [begin(context)]];
    case "peer-lost":
      return [{ ...state, link: "down" }, []];
    case "received":
      if (event.message.type !== "accept") return unexpected(state, event.message);
      return accepted(state.attempt, event.message, context);
    default:
      return [state, []];
  }
}

export function reconciling(
  state: Phase<"reconciling">,
  event: SourceEvent,
  context: SourceContext,
): SourceStep {
  const { attempt } = state;
  switch (event.type) {
    case "tracking":
      return event.attempt === attempt ? climb(state, event, context) : [state, []];
    case "allocated": {
      if (event.attempt !== attempt || state.trip === undefined) return [state, []];
      const scans = new Set(state.scans);
      scans.delete(event.vbd);
      return reconciled({ ...state, scans, trip: addAllocated(state.trip, event) }, [], context);
    }
    case "compared": {
      // The link was lost after this answer had been requested. The source then stopped tracking writes, so the
      // compared blocks may have changed unnoticed. Ignore the answer.
      if (event.attempt !== attempt) return [state, []];
      const descent = state.descents.get(event.vbd);
      descent?.compared(event.level, event.start, event.differing);
      for (const { start, count } of event.lacked ?? []) descent?.differing.addRange(start, count);
      return reconciled(state, ask(state.descents), context);
    }
    case "received": {
      const { message } = event;
      if (message.type !== "hashes") return unexpected(state, message);
      return [state, [compare(state, message)]];
    }
    case "peer-lost":
      // The link was lost, so begin the negotiation again. This costs little, because comparing a second time is quick.
      // No write is forgotten when tracking stops, because the disks also keep a log of all writes.
      return [{ phase: "negotiating", link: "down", attempt: attempt + 1 }, [{ type: "stop-tracking" }]];
    default:
      return [state, []];
  }
}

/**
 * Chooses each disk's sync method (how to find the blocks that have to be sent), and requests what that method needs.
 */
function climb(
  state: Phase<"reconciling">,
  event: Extract<SourceEvent, { type: "tracking" }>,
  context: SourceContext,
): SourceStep {
  const blockCounts = blockCountsOf(context);
  const sender = new BlockSender(blockCounts, { hotSendsMax: context.hotSendsMax });
  const scans = new Set<VbdIndex>();
  const descents = new Map<VbdIndex, HashDescent>();
  const effects: SourceEffect[] = [];
  const sinceOf = sinceReplicas(context);
  const choices = state.copies.map((copy, vbd) => {
    const { written, untrusted, point } = event.vbds[vbd]!;
    const since = copy.kind === "replica" ? sinceOf(copy.generation)?.[vbd]?.clone() : undefined;
    since?.union(written);
    const choice = chooseSyncMethod({ copy, generation: context.generation, since, untrusted, point });
    if (choice.rung === "bitmaps") {
      sender.toSend[vbd]!.union(point?.since ?? since!);
    } else if (choice.rung === "hashes") {
      descents.set(vbd, new HashDescent(blockCounts[vbd]!));
    } else {
      scans.add(vbd);
      effects.push({ type: "scan-allocated", attempt: state.attempt, vbd });
    }
    return choice;
  });
  const trip: Trip = {
    attempt: state.attempt,
    session: state.session,
    choices,
    isDirect: event.isDirect === true,
    sender,
    written: blockCounts.map((count) => new BlockBitmap(count)),
    deferred: blockCounts.map((count) => new BlockBitmap(count)),
    isOutrun: false,
    roundsOpen: 0,
    iteration: 1,
    roundStartedAtMs: event.atMs,
    pace: undefined,
    doneBeforeRound: 0,
    sentAtCheck: 0,
    writeShare: 1,
  };
  effects.push({ type: "send", message: { type: "ladder", choices } }, ...ask(descents));
  return reconciled({ ...state, trip, scans, descents }, effects, context);
}

/**
 * Returns a memoised lookup: for a replica's last `generation`, the blocks written from then until this host got the
 * VM. The lookup returns undefined if the log does not reach back that far.
 */
function sinceReplicas(
  context: SourceContext,
): (generation: Generation) => readonly BlockBitmap[] | undefined {
  const known = new Map<Generation, readonly BlockBitmap[] | undefined>();
  return (generation) => {
    if (generation >= context.generation) return undefined;
    if (!known.has(generation)) known.set(generation, context.log.since(generation));
    return known.get(generation);
  };
}

function addAllocated(trip: Trip, { vbd, blocks }: Extract<SourceEvent, { type: "allocated" }>): Trip {
  if (blocks !== undefined) {
    trip.sender.toSend[vbd]!.union(blocks);
    return trip;
  }
  trip.sender.toSend[vbd]!.addRange(0, trip.sender.blockCounts[vbd]!);
  return {
    ...trip,
    choices: trip.choices.with(
      vbd,
      everythingBecause("the source's storage does not report which blocks are allocated"),
    ),
  };
}

function ask(descents: ReadonlyMap<VbdIndex, HashDescent>): SourceEffect[] {
  return [...descents].flatMap(([vbd, descent]) =>
    descent.ask(HASH_REQUESTS_OPEN_MAX).map((question): SourceEffect => {
      return { type: "send", message: { type: "ask-hashes", vbd, ...question } };
    }),
  );
}

function compare(state: Phase<"reconciling">, message: Answer<"hashes">): SourceEffect {
  const { vbd, level, start, digests } = message;
  const question = state.descents.get(vbd)?.openQuestion(level, start);
  if (question === undefined) return unexpected(state, message);
  const { attempt } = state;
  return { type: "compare-digests", attempt, vbd, level, start, count: question.count, digests };
}

function reconciled(
  state: Phase<"reconciling">,
  effects: readonly SourceEffect[],
  context: SourceContext,
): SourceStep {
  const { trip, scans, descents, attempt } = state;
  if (trip === undefined || scans.size > 0) return [state, effects];
  if ([...descents.values()].some((descent) => !descent.isDone)) return [state, effects];
  for (const [vbd, descent] of descents) trip.sender.toSend[vbd]!.union(descent.differing);
  return [{ phase: "pre-copy", link: "up", attempt, trip }, [...effects, ...startCopying(trip, context)]];
}
