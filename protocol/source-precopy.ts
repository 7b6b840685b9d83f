/**
 * Pre-copy, that is, copying while the guest runs: first the disk, in rounds, then the memory, while the rounds of
 * the disk continue. The disk comes first because it takes minutes: if the memory were copied first, the guest would
 * change it again in that time (paper §1.6).
 *
 * A round ends when all its blocks were sent and almost all are stored. Then the source finds out which blocks the
 * guest has written meanwhile. It decides whether to copy them in another round, or to go on to the next stage. While
 * the memory is copied, each pass over the memory starts a round.
 *
 * During a long round the source also checks from time to time which blocks the guest has written, and leaves them for
 * the next round. If the guest has rewritten too many blocks that were already sent, copying is wasted. The source then
 * copies only the memory, and leaves the rest of the disk for post-copy. It does so only if that rest is small, because
 * the guest depends on the source until the rest has arrived.
 *
 * The guest may use its own disks while they are copied. They are switched to the export when the memory stage begins.
 * That switch is a round too, and the first one that is sure to report every write (PROTOCOL.md §4.3).
 */

import { populationOf } from "./block-bitmap.ts";
import { paceAt } from "./pace.ts";
import { isOutrun, type PrecopyVerdict, precopyPolicy } from "./precopy-policy.ts";
import { accepted, begin } from "./source-opening.ts";
import {
  type Answer,
  blockCountsOf,
  type Copying,
  fill,
  type Phase,
  type SourceContext,
  type SourceEffect,
  type SourceEvent,
  type SourceStep,
  sendAmong,
  type Trip,
  unexpected,
} from "./source-state.ts";

/**
 * How often per round the source checks which blocks the guest has written. Between two checks it sends at least
 * `inFlightBlocksMax` blocks.
 */
const CHECKS_PER_ROUND = 64;

/**
 * If the guest rewrites more than this fraction of the blocks sent since the last check, the source jumps to a quiet
 * part of the disk.
 */
const SENT_IN_VAIN_TO_MOVE = 0.1;

/**
 * How many blocks may still be in flight when a pre-copy round ends: min(max(`count`, blocks sent in `ms`), `share` ×
 * all blocks sent). Ending early keeps the link busy while the destination starts its hypervisor.
 */
const LAST_BLOCKS = { share: 1 / 16, count: 1024, ms: 250 } as const;

export function preCopy(state: Phase<"pre-copy">, event: SourceEvent, context: SourceContext): SourceStep {
  if (event.type !== "dirty") return copying(state, event, context);
  const { trip, link } = state;
  if (event.attempt !== trip.attempt) return [state, []];
  const { atMs, carriedBlocks } = event;
  trip.pace = paceAt(trip.pace, { atMs, carriedBlocks });
  const { isCutShort } = noteWrites(trip, event, context);
  if (!isCutShort && !isRoundOver(trip) && !isAlmostOver(state)) return [state, fillIfUp(state, context)];
  const { decision, effects } = endRound(state, event, context);
  trip.iteration += 1;
  const isDone = decision === "stop-copying" || trip.isOutrun;
  if (!isDone || link !== "up") return [state, [...effects, ...fillIfUp(state, context)]];
  return beginMemory(state, context);
}

function beginMemory({ attempt, trip, link }: Phase<"pre-copy">, context: SourceContext): SourceStep {
  const memory = { attempt, ready: false, converged: false };
  const state: Copying = { phase: "memory-copy", link, attempt, trip, memory };
  return [state, [...switchDisks(trip), ...askForMemory(attempt, context), ...fillIfUp(state, context)]];
}

function switchDisks(trip: Trip): SourceEffect[] {
  if (!trip.isDirect) return [];
  trip.roundsOpen += 1;
  return [{ type: "switch-disks", attempt: trip.attempt }];
}

/**
 * Asks the destination to prepare for the memory. After a lost link, this is sent again until `memory-ready` answers
 * it.
 */
function askForMemory(attempt: number, { log, replicas }: SourceContext): SourceEffect[] {
  return [
    // Send the log of which blocks were written in earlier generations of the VM now, so that it does not add to the
    // downtime.
    { type: "send", message: { type: "log", entries: log.entries, replicas } },
    { type: "send", message: { type: "memory-begin", attempt } },
  ];
}

export function memoryCopy(
  state: Phase<"memory-copy">,
  event: SourceEvent,
  context: SourceContext,
): SourceStep {
  const { memory } = state;
  if (event.type === "memory-pass") {
    if (event.attempt !== memory.attempt) return [state, []];
    const next = { ...state, memory: { ...memory, converged: event.converged } };
    return [next, isQuiet(next) ? collect(next.trip) : []];
  }
  if (event.type === "dirty") {
    if (event.attempt !== state.trip.attempt) return [state, []];
    const { trip } = state;
    const { isCutShort } = noteWrites(trip, event, context);
    if (!isCutShort && !isRoundOver(trip)) return [state, fillIfUp(state, context)];
    const { decision, effects } = endRound(state, event, context);
    const isDone = decision === "stop-copying" || trip.isOutrun;
    if (isDone && memory.converged && isQuiet(state)) return freeze(state);
    // Send the newly written blocks, however few: the memory is still being copied, and the link has room for them.
    return [state, [...effects, ...fillIfUp(state, context)]];
  }
  if (event.type === "received") {
    const { message } = event;
    if (message.type === "memory-taken") return [state, [{ type: "forget-memory", offset: message.offset }]];
    if (message.type === "memory-ready") {
      if (message.attempt !== memory.attempt || memory.ready) return [state, []];
      const ready = { ...state, memory: { ...memory, ready: true } };
      return [ready, [{ type: "begin-memory", attempt: memory.attempt }]];
    }
  }
  return copying(state, event, context);
}

/** Freezes the VM. The blocks that were not sent yet are missing at the destination, and follow after the handover. */
function freeze({ attempt, trip, memory }: Phase<"memory-copy">): SourceStep {
  return [
    { phase: "freezing", attempt, trip, memory, memoryBytes: undefined },
    [{ type: "freeze-domain", attempt }],
  ];
}

/** Handles the events that are treated in the same way while the disk is copied and while the memory is copied. */
function copying(state: Copying, event: SourceEvent, context: SourceContext): SourceStep {
  const { trip } = state;
  switch (event.type) {
    case "connected":
      return [{ ...state, link: "negotiating" }, [begin(context)]];
    case "peer-lost":
      trip.sender.takeBack();
      return [{ ...state, link: "down" }, []];
    case "withheld":
      // The ticket is unknown if the link was lost meanwhile. All its blocks are then queued for sending again already.
      if (!trip.sender.withhold(event.ticket, event.runs)) return [state, []];
      // `withhold` has lowered `sentBlocks`, and `sentAtCheck` must not exceed it.
      trip.sentAtCheck = Math.min(trip.sentAtCheck, trip.sender.sentBlocks);
      return [state, goOn(state, context)];
    case "fenced":
      // This is a late answer to the `fence` of a freeze that a lost link cancelled. Its blocks must still be sent, or
      // the guest's last writes would be lost. Ignore it only if the set of blocks to send has been recomputed since.
      if (event.attempt < trip.attempt) return [state, []];
      trip.roundsOpen -= 1;
      trip.sender.add(event.dirty);
      return [state, goOn(state, context)];
    case "received": {
      const { message } = event;
      if (message.type === "accept") return acceptedAgain(state, message, context);
      if (message.type !== "stored" || !trip.sender.acknowledge(message.ticket)) {
        return unexpected(state, message);
      }
      return [state, goOn(state, context)];
    }
    default:
      return [state, []];
  }
}

function acceptedAgain(state: Copying, accept: Answer<"accept">, context: SourceContext): SourceStep {
  if (state.link !== "negotiating") return unexpected(state, accept);
  if (accept.session !== state.trip.session) {
    // The destination's daemon was restarted, and may have lost blocks that it had acknowledged. Find out again what
    // to send.
    const [next, effects] = accepted(state.attempt + 1, accept, context);
    const cancel: SourceEffect[] = state.phase === "memory-copy" ? [{ type: "cancel-memory" }] : [];
    return [next, [...cancel, { type: "stop-tracking" }, ...effects]];
  }
  const up: Copying = { ...state, link: "up" };
  return [
    up,
    [
      // Repeat `ladder` (the sync methods), because the first one may have been lost with the link.
      { type: "send", message: { type: "ladder", choices: up.trip.choices } },
      ...(up.phase === "memory-copy" ? memoryAgain(up, accept, context) : []),
      ...goOn(up, context),
    ],
  ];
}

/** Continues the memory stream after a lost link, from where the destination's hypervisor stopped reading. */
function memoryAgain(
  { memory }: Phase<"memory-copy">,
  { memoryTaken }: Answer<"accept">,
  context: SourceContext,
): SourceEffect[] {
  const { attempt } = memory;
  if (!memory.ready) return askForMemory(attempt, context);
  return [
    // The last `memory-taken` may have been lost with the link. Free the bytes that were read; otherwise the buffer
    // stays full and the stream stops.
    { type: "forget-memory", offset: memoryTaken },
    { type: "resume-memory", attempt, offset: memoryTaken },
  ];
}

/** Sends more blocks. Asks for the guest's new writes at the end of a round, or when a check is due. */
function goOn(state: Copying, context: SourceContext): SourceEffect[] {
  const { trip } = state;
  const look = isCheckDue(state, context) ? collect(trip, { isCheck: true }) : [];
  const effects = [...look, ...fillIfUp(state, context)];
  if (effects.length > 0 || !(isQuiet(state) || isAlmostOver(state))) return effects;
  // While memory is copied, the next round begins when a pass over the memory ends. Without this condition, empty
  // rounds would follow each other without pause.
  if (state.phase === "memory-copy" && !state.memory.converged) return [];
  return collect(state.trip);
}

function fillIfUp({ link, trip }: Copying, context: SourceContext): SourceEffect[] {
  return link === "up" && !trip.isOutrun ? fill(trip.sender, "precopy", context) : [];
}

/** Whether the source should find out now, in the middle of a round, what the guest has written. */
function isCheckDue({ link, trip }: Copying, { inFlightBlocksMax }: SourceContext): boolean {
  const { sender, roundsOpen, sentAtCheck, isOutrun } = trip;
  if (link !== "up" || roundsOpen > 0 || isOutrun || sender.remainingBlocks === 0) return false;
  const sent = sender.sentBlocks - sentAtCheck;
  return sent >= Math.max(inFlightBlocksMax, (sent + sender.remainingBlocks) / CHECKS_PER_ROUND);
}

/** Whether all blocks of the round were sent and stored, except those that the guest has written meanwhile. */
function isRoundOver({ sender }: Trip): boolean {
  return !sender.hasInFlight && sender.remainingBlocks === 0;
}

/** Whether a round of pre-copy ends now, although its last blocks are still in flight. */
function isAlmostOver({ phase, link, trip }: Copying): boolean {
  const { inFlightBlocks, remainingBlocks, sentBlocks } = trip.sender;
  const blocksInTime = LAST_BLOCKS.ms / (trip.pace?.msPerBlock ?? Number.POSITIVE_INFINITY);
  const lastBlocks = Math.min(Math.max(LAST_BLOCKS.count, blocksInTime), sentBlocks * LAST_BLOCKS.share);
  const isAlmostSent = remainingBlocks === 0 && inFlightBlocks <= lastBlocks;
  return phase === "pre-copy" && link === "up" && trip.roundsOpen === 0 && isAlmostSent;
}

/** Whether no block is in flight and no query for new writes is unanswered. Only then may the VM be frozen. */
function isQuiet({ link, trip }: Copying): boolean {
  return link === "up" && !trip.sender.hasInFlight && trip.roundsOpen === 0;
}

function collect(trip: Trip, how: { isCheck?: true } = {}): SourceEffect[] {
  trip.roundsOpen += 1;
  return [{ type: "collect-dirty", attempt: trip.attempt, ...how }];
}

/** Sends the first blocks. If there are none, asks at once which blocks the guest has written meanwhile. */
export function startCopying(trip: Trip, context: SourceContext): SourceEffect[] {
  const first = sendAmong(trip.sender, context.firstBlocks ?? []);
  const effects = [...first, ...fill(trip.sender, "precopy", context)];
  return effects.length > 0 ? effects : collect(trip);
}

/**
 * Leaves the blocks that the guest has just written for the next round, because it will probably write them again. Then
 * decides whether copying the disk is still worthwhile. Returns `isCutShort` if the round must end now, although some
 * of its blocks are not sent.
 */
function noteWrites(
  trip: Trip,
  { blocks }: Extract<SourceEvent, { type: "dirty" }>,
  context: SourceContext,
): { isCutShort: boolean } {
  const { sender, written, deferred, isOutrun: wasOutrun } = trip;
  const sentBefore = trip.sentAtCheck;
  const inVainBefore = sender.sentInVain;
  trip.roundsOpen -= 1;
  trip.sentAtCheck = sender.sentBlocks;
  sender.putOff(blocks);
  for (const [vbd, bitmap] of blocks.entries()) written[vbd]!.union(bitmap);
  const { sentBlocks, sentInVain, upToDateBlocks, remainingBlocks, inFlightBlocks } = sender;
  const notSentBlocks = remainingBlocks + populationOf(written) + populationOf(deferred);
  const neededBlocks = upToDateBlocks + notSentBlocks;
  const leftBlocks = notSentBlocks + inFlightBlocks;
  const leftMs = leftBlocks === 0 ? 0 : leftBlocks * (trip.pace?.msPerBlock ?? Number.POSITIVE_INFINITY);
  trip.isOutrun = isOutrun({ sentBlocks, sentInVain, neededBlocks, leftMs }, context);
  // Sending was paused, so leave the blocks counted so far out of this round's statistics.
  if (wasOutrun) trip.doneBeforeRound = sender.sentBlocks + sender.skippedBlocks;
  const isMuch = sentInVain - inVainBefore > SENT_IN_VAIN_TO_MOVE * (sentBlocks - sentBefore);
  if (isMuch && !isRoundOver(trip)) sender.moveAwayFrom(blocks);
  return { isCutShort: wasOutrun || trip.isOutrun };
}

/**
 * Adds the blocks that the guest wrote during a round to those that have to be sent. `precopy-policy.ts` then decides
 * whether another round is worth the bytes that it costs.
 */
function endRound(
  { trip }: Copying,
  { atMs }: Extract<SourceEvent, { type: "dirty" }>,
  context: SourceContext,
): { decision: PrecopyVerdict["decision"]; effects: SourceEffect[] } {
  const { sender, written, deferred } = trip;
  const dirtiedBlocks = populationOf(written);
  for (const [vbd, hot] of sender.hot(written).entries()) {
    deferred[vbd]!.union(hot);
    written[vbd]!.subtract(hot);
  }
  sender.add(written);
  for (const bitmap of written) bitmap.clear();
  const doneBlocks = sender.sentBlocks + sender.skippedBlocks;
  const { msPerBlock = Number.POSITIVE_INFINITY } = trip.pace ?? {};
  const verdict = precopyPolicy(
    {
      iteration: trip.iteration,
      dirtiedBlocks,
      sentBlocks: doneBlocks - trip.doneBeforeRound,
      remainingBlocks: sender.remainingBlocks,
      // Without a measured pace, the rest cannot be called long.
      leftMs: Number.isFinite(msPerBlock) ? sender.remainingBlocks * msPerBlock : 0,
      totalSentBlocks: sender.sentBlocks,
      diskBlocks: blockCountsOf(context).reduce((sum, count) => sum + count, 0),
      writeShare: trip.writeShare,
    },
    context,
  );
  trip.roundStartedAtMs = atMs;
  trip.doneBeforeRound = doneBlocks;
  const { decision } = verdict;
  if (decision !== "throttle") return { decision, effects: [] };
  trip.writeShare = verdict.share;
  return { decision, effects: [{ type: "throttle-writes", share: verdict.share }] };
}
