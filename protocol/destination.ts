/**
 * The destination's half of a three-phase migration, paper §1.6.
 *
 *   idle ─begin─▶ examining ─examined─▶ receiving ─prepare─▶ loading ─durable, loaded─▶ prepared
 *                     │ refused             ▲ │                 │                         ║ handover
 *                     ▼                     │ │ abort, failed   │ begin (rolled back)     ║ persist owner
 *                  aborted ◀────────────────┼─┴─────────────────┤                         ▼
 *                     ▲                     └───────────────────┴──── prepared        resuming
 *                     └─abort (the source says so) ─────────────────────┘                 │ domain-resumed
 *                                                                                         ▼
 *                                          completed ◀─flushed─ (flushing) ◀─nothing── post-copy
 *                                                                            missing
 *
 * What happens to a block in each phase:
 *
 * | phase     | the block                                  | a crash of this daemon costs       | handled in              |
 * | --------- | ------------------------------------------ | ---------------------------------- | ----------------------- |
 * | examining | may be here already, in a replica          | nothing                            | this file               |
 * | receiving | is written, and not yet durable            | a comparison of the copies         | this file               |
 * | loading   | is durable, or durably listed as missing   | the same, and the memory           | this file               |
 * | prepared  | the same; the guest waits                  | nothing                            | destination-postcopy.ts |
 * | resuming  | the same; the guest is about to run        | time: the next daemon runs it      | destination-postcopy.ts |
 * | post-copy | is written only if it is still missing     | blocks not yet marked as present   | destination-postcopy.ts |
 * | completed | is durable; the source is no longer needed | nothing                            | destination-postcopy.ts |
 *
 * Only the source decides. A destination in `prepared` is in doubt: it neither runs the VM nor forgets it, across lost
 * links and restarts, until the source says `handover` or `abort`. From `owner` on, only this host runs the VM, and a
 * block that the guest writes is newest here.
 *
 * After a lost link the destination keeps its phase and waits: the source opens every session.
 */

import { accept, attach, completed, postCopy, prepared, resuming } from "./destination-postcopy.ts";
import {
  type Begun,
  type DestinationContext,
  type DestinationEffect,
  type DestinationEvent,
  type DestinationRecord,
  type DestinationState,
  type DestinationStep,
  type Order,
  type Phase,
  type Reception,
  unexpected,
} from "./destination-state.ts";
import { ProtocolError, unreachable } from "./errors.ts";
import { PROTOCOL_VERSION } from "./limits.ts";
import type { DestinationMessage, SourceMessage } from "./messages.ts";

export type * from "./destination-state.ts";

export const initial: DestinationState = { phase: "idle" };

/**
 * Returns the state and effects with which a destination resumes from its journal after a restart. `isMemoryLost` says
 * that the hypervisor no longer has the incoming VM, for example because the host lost power.
 */
export function restore(
  record: DestinationRecord,
  { isMemoryLost = false }: { isMemoryLost?: boolean } = {},
): DestinationStep {
  switch (record.phase) {
    case "receiving":
      // What this host had only in memory is lost. The received blocks stay as files with unknown contents, which the
      // next migration compares by hashes. If the source is still there, it sees the new session id and begins again.
      return [{ phase: "idle" }, FORGOTTEN];
    case "prepared":
      // This host promised to run the VM, but has lost the VM's memory, so it forgets the migration. If the source
      // later sends `handover`, this host answers that it does not know the migration. The VM then stays frozen at the
      // source until `sojourn recover` resumes it there.
      if (isMemoryLost) return [{ phase: "idle" }, FORGOTTEN];
      return [{ phase: "prepared", begun: begunOf(record), reception: undefined }, []];
    case "owner":
      return [
        {
          phase: "resuming",
          begun: begunOf(record),
          isAttached: false,
          isNothingMissing: false,
          problem: undefined,
        },
        [{ type: "resume-domain", generation: record.generation + 1 }],
      ];
    case "synchronised":
      return [{ phase: "completed", begun: begunOf(record), counts: record.counts }, []];
    case "aborted":
      return [{ phase: "aborted", migration: record.migration, reason: record.reason }, []];
    default:
      return unreachable(record);
  }
}

const FORGOTTEN: readonly DestinationEffect[] = [
  { type: "discard-memory" },
  { type: "close-copies" },
  { type: "forget" },
];

/** Copies only the `Begun` fields, so that the caller's `phase` stays out of the next record. */
function begunOf({ migration, generation, domain }: Begun): Begun {
  return { migration, generation, domain };
}

export function step(
  state: DestinationState,
  event: DestinationEvent,
  context: DestinationContext,
): DestinationStep {
  switch (state.phase) {
    case "idle":
      return idle(state, event);
    case "examining":
      return examining(state, event, context);
    case "receiving":
      return receiving(state, event, context);
    case "loading":
      return loading(state, event, context);
    case "prepared":
      // Forget the promise, as `restore` does. The source still has the guest's memory, and `recover` resumes it there.
      if (event.type === "guest-ended") return [{ phase: "idle" }, FORGOTTEN];
      return prepared(state, event, context);
    case "resuming":
      return resuming(state, event, context);
    case "post-copy":
      return postCopy(state, event, context);
    case "completed":
      return completed(state, event, context);
    case "aborted":
      return aborted(state, event);
    default:
      return unreachable(state);
  }
}

function idle(state: Phase<"idle">, event: DestinationEvent): DestinationStep {
  if (event.type !== "received") return [state, []];
  const { message } = event;
  // The source asks about a migration of which this host has no record: it never reached `prepared`, it was undone,
  // or it is over and the source missed our acknowledgement.
  if (message.type === "abort" || message.type === "handover" || message.type === "finished") {
    return [state, [send({ type: "aborted", migration: message.migration })]];
  }
  if (message.type !== "begin") return unexpected(state, message);
  if (message.version !== PROTOCOL_VERSION) {
    throw new ProtocolError({
      code: "PROTOCOL_VERSION_MISMATCH",
      ours: PROTOCOL_VERSION,
      theirs: message.version,
    });
  }
  const { migration, generation, domain } = message;
  return [
    { phase: "examining", begun: { migration, generation, domain }, isAttached: true },
    [{ type: "examine", domain, generation }],
  ];
}

function examining(
  state: Phase<"examining">,
  event: DestinationEvent,
  context: DestinationContext,
): DestinationStep {
  switch (event.type) {
    case "examined": {
      const { begun, isAttached } = state;
      const reception: Reception = {
        begun,
        link: isAttached ? "up" : "lost",
        answersOpen: 0,
        copies: event.copies,
        isOpen: false,
        memory: undefined,
        log: [],
        replicas: [],
        isPromised: false,
      };
      return [{ phase: "receiving", reception }, isAttached ? [accept(reception, context)] : []];
    }
    case "refused": {
      const { code, reason } = event;
      return [
        { phase: "aborted", migration: state.begun.migration, reason },
        [send({ type: "refuse", code, reason })],
      ];
    }
    case "failed": {
      const { code, reason } = event;
      return [
        { phase: "aborted", migration: state.begun.migration, reason },
        [send({ type: "failed", code, reason })],
      ];
    }
    case "peer-lost":
      return [{ ...state, isAttached: false }, []];
    case "received": {
      const { message } = event;
      if (message.type === "abort" && message.migration === state.begun.migration) {
        return abort(state.begun, message.reason, []);
      }
      // The source repeats `begin`, because the link was lost before it got our answer. The answer will be sent on
      // the new link.
      if (message.type === "begin" && isSame(state.begun, message)) {
        return [{ ...state, isAttached: true }, []];
      }
      return unexpected(state, message);
    }
    default:
      return [state, []];
  }
}

function receiving(
  state: Phase<"receiving">,
  event: DestinationEvent,
  context: DestinationContext,
): DestinationStep {
  const { reception } = state;
  switch (event.type) {
    case "received":
      return order(state, event.message, context);
    case "peer-lost":
      return [{ phase: "receiving", reception: { ...reception, link: "lost" } }, []];
    case "digests": {
      const { vbd, level, start, digests } = event;
      return answered(reception, [send({ type: "hashes", vbd, level, start, digests })], context);
    }
    case "blocks-stored":
      return answered(reception, [send({ type: "stored", ticket: event.ticket })], context);
    case "durable":
      // This is the late result of a `prepare` from an earlier session, so send no answer.
      return answered(reception, [], context);
    case "memory-ready": {
      const { attempt } = event;
      if (attempt !== reception.memory?.attempt) return [state, []];
      const memory = { ...reception.memory, isReady: true };
      return [
        { phase: "receiving", reception: { ...reception, memory } },
        reception.link === "up" ? [send({ type: "memory-ready", attempt })] : [],
      ];
    }
    case "memory-taken":
      return memoryTaken(state, event);
    case "failed":
      return failed(reception, event);
    default:
      return [state, []];
  }
}

/**
 * Counts one request of the source as finished. `effects` send the answer, unless the request came in an earlier
 * session. When the last such old request has finished, this host accepts the new session.
 */
function answered(
  reception: Reception,
  effects: readonly DestinationEffect[],
  context: DestinationContext,
): DestinationStep {
  const next = { ...reception, answersOpen: reception.answersOpen - 1 };
  if (next.link === "draining") return attach(next, context);
  return [{ phase: "receiving", reception: next }, next.link === "up" ? effects : []];
}

function order(
  state: Phase<"receiving">,
  message: SourceMessage,
  context: DestinationContext,
): DestinationStep {
  const { reception } = state;
  const { begun, isOpen } = reception;
  if (message.type === "begin" && isSame(begun, message)) return attach(reception, context);
  if (message.type === "abort" && message.migration === begun.migration) {
    return abort(begun, message.reason, tidy(reception));
  }
  if (reception.link !== "up") return unexpected(state, message);
  switch (message.type) {
    case "ladder": {
      if (message.choices.length !== begun.domain.vbds.length) return unexpected(state, message);
      // The source repeats `ladder` (the sync methods) after a lost link. If the files of the copies are open already,
      // there is nothing to do.
      if (isOpen) return [state, []];
      const { source } = context;
      return [
        { phase: "receiving", reception: { ...reception, isOpen: true } },
        [
          { type: "persist", record: { phase: "receiving", source, ...begun } },
          { type: "open-copies", choices: message.choices },
        ],
      ];
    }
    case "ask-hashes": {
      if (!isOpen) return unexpected(state, message);
      const { vbd, level, start, count } = message;
      return [asked(reception), [{ type: "digest", vbd, level, start, count }]];
    }
    case "blocks":
      if (!isOpen || message.purpose !== "precopy") return unexpected(state, message);
      return [asked(reception), [{ type: "store-blocks", message }]];
    case "log": {
      const { entries } = message;
      const last = entries[entries.length - 1]?.last ?? begun.generation - 1;
      if (last !== begun.generation - 1) {
        const reason = `the log of changed blocks ends at generation ${last}, but the source is at generation ${begun.generation}`;
        throw new ProtocolError({ code: "PROTOCOL_BAD_FIELD", field: "log.entries", reason });
      }
      return [
        {
          phase: "receiving",
          reception: { ...reception, log: entries, replicas: message.replicas },
        },
        [],
      ];
    }
    case "memory-begin":
      return memoryBegin(reception, message);
    case "prepare":
      return prepare(state, message);
    default:
      return unexpected(state, message);
  }
}

function asked(reception: Reception): Phase<"receiving"> {
  return { phase: "receiving", reception: { ...reception, answersOpen: reception.answersOpen + 1 } };
}

function memoryBegin(reception: Reception, { attempt }: Order<"memory-begin">): DestinationStep {
  const { memory } = reception;
  if (memory?.attempt === attempt) {
    // The source repeats its request after a lost link. The hypervisor is prepared already, or is about to be, so do
    // not prepare it twice.
    return [
      { phase: "receiving", reception },
      memory.isReady ? [send({ type: "memory-ready", attempt })] : [],
    ];
  }
  const discard: DestinationEffect[] = memory === undefined ? [] : [{ type: "discard-memory" }];
  return [
    { phase: "receiving", reception: { ...reception, memory: { attempt, taken: 0, isReady: false } } },
    [...discard, { type: "begin-memory", attempt }],
  ];
}

/**
 * Tells the source how far the hypervisor has read the memory stream. The source may free those bytes, and continues
 * from there after a lost link.
 */
function memoryTaken<State extends Phase<"receiving"> | Phase<"loading">>(
  state: State,
  { attempt, offset }: Extract<DestinationEvent, { type: "memory-taken" }>,
): DestinationStep {
  const { reception } = state;
  if (attempt !== reception.memory?.attempt || offset <= reception.memory.taken) return [state, []];
  const memory = { ...reception.memory, taken: offset };
  return [
    { ...state, reception: { ...reception, memory } },
    reception.link === "up" ? [send({ type: "memory-taken", offset })] : [],
  ];
}

function prepare(state: Phase<"receiving">, message: Order<"prepare">): DestinationStep {
  const { reception } = state;
  const { begun, log, replicas, memory, isOpen } = reception;
  // The source may send `prepare` only after `ladder` and `memory-begin`, and when all its requests are answered.
  if (!isOpen || memory === undefined || reception.answersOpen > 0) return unexpected(state, message);
  const { attempt, written, missing } = message;
  return [
    { ...asked(reception), phase: "loading", attempt, load: "tail is coming", isDurable: false },
    [{ type: "make-durable", attempt, generation: begun.generation, log, replicas, written, missing }],
  ];
}

function loading(
  state: Phase<"loading">,
  event: DestinationEvent,
  context: DestinationContext,
): DestinationStep {
  const { reception } = state;
  switch (event.type) {
    case "loaded":
      if (event.attempt !== state.attempt) return [state, []];
      return vote({ ...state, load: "done" });
    case "durable":
      return promise(state, context);
    case "memory-taken":
      return memoryTaken(state, event);
    case "failed":
      return failed(reception, event);
    case "peer-lost":
      // Without our `prepared` the source cannot hand over, so it resumes the VM and continues to copy.
      return [{ phase: "receiving", reception: { ...reception, link: "lost" } }, []];
    case "received": {
      const { message } = event;
      if (message.type === "memory-ended") return load(state, message);
      if (message.type !== "abort" || message.migration !== reception.begun.migration) {
        return unexpected(state, message);
      }
      return abort(reception.begun, message.reason, tidy(reception));
    }
    default:
      return [state, []];
  }
}

function load(state: Phase<"loading">, message: Order<"memory-ended">): DestinationStep {
  const { attempt, memoryBytes } = message;
  if (attempt !== state.attempt || state.load !== "tail is coming") return unexpected(state, message);
  return [{ ...state, load: "begun" }, [{ type: "load", attempt, memoryBytes }]];
}

/**
 * Writes to the journal that this host will run the VM if the source says so. This happens while the memory is still
 * loading, so that the frozen guest does not wait for one after the other.
 */
function promise(state: Phase<"loading">, { source }: DestinationContext): DestinationStep {
  const { reception } = state;
  const { begun, answersOpen } = reception;
  const next = { ...reception, answersOpen: answersOpen - 1, isPromised: true };
  const [voted, effects] = vote({ ...state, reception: next, isDurable: true });
  return [voted, [{ type: "persist", record: { phase: "prepared", source, ...begun } }, ...effects]];
}

/**
 * Sends `prepared` once the memory is loaded and the promise to run the VM is on disk. On this message the source hands
 * the VM over, which cannot be undone.
 */
function vote(state: Phase<"loading">): DestinationStep {
  const { reception } = state;
  if (state.load !== "done" || !state.isDurable) return [state, []];
  return [{ phase: "prepared", begun: reception.begun, reception }, [send({ type: "prepared" })]];
}

/**
 * Gives up the migration, because this host cannot continue. Nothing was handed over, so the VM continues at the
 * source.
 */
function failed(
  reception: Reception,
  { code, reason }: Extract<DestinationEvent, { type: "failed" }>,
): DestinationStep {
  const { migration } = reception.begun;
  return [
    { phase: "aborted", migration, reason },
    [
      ...tidy(reception),
      { type: "persist", record: { phase: "aborted", migration, reason } },
      send({ type: "failed", code, reason }),
    ],
  ];
}

function abort({ migration }: Begun, reason: string, effects: readonly DestinationEffect[]): DestinationStep {
  return [
    { phase: "aborted", migration, reason },
    [
      ...effects,
      { type: "persist", record: { phase: "aborted", migration, reason } },
      // Delete the record before sending the answer. On the answer, the source forgets the migration and never asks
      // again, so after a crash in between, the record would stay for ever.
      { type: "forget" },
      send({ type: "aborted", migration }),
    ],
  ];
}

function tidy({ memory, isOpen }: Reception): DestinationEffect[] {
  const effects: DestinationEffect[] = memory === undefined ? [] : [{ type: "discard-memory" }];
  return isOpen ? [...effects, { type: "close-copies" }] : effects;
}

/** Answers the source after this host has given up the migration. The source may not know of that yet. */
function aborted(state: Phase<"aborted">, event: DestinationEvent): DestinationStep {
  // The record could not be written, so the source was not told that the migration has failed. End the session. The
  // source learns of the failure when it begins the next one.
  if (event.type === "failed") return [state, [{ type: "drop-link", reason: event.reason }]];
  if (event.type !== "received") return [state, []];
  const { message } = event;
  if (message.type === "abort" || message.type === "handover") {
    return [state, [{ type: "forget" }, send({ type: "aborted", migration: message.migration })]];
  }
  if (message.type === "begin") {
    const { reason } = state;
    return [state, [send({ type: "failed", code: "MIGRATION_ABORTED", reason })]];
  }
  // The source sent this message before it heard that the migration was given up. Ignore it.
  return [state, []];
}

function isSame({ migration, generation }: Begun, message: Order<"begin">): boolean {
  return migration === message.migration && generation === message.generation;
}

function send(message: DestinationMessage): DestinationEffect {
  return { type: "send", message };
}
