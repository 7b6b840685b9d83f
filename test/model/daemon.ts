/**
 * Models what a host does for the two state machines of a migration, as `node/data/migration` does in the product.
 * The host gives them events, performs their effects in order, changes the journal by the same commits as the
 * product, and restores the state machines from the journal. The host may die between any two effects.
 */

import { isDeepStrictEqual } from "node:util";
import { destinationCommit } from "../../node/data/migration/destination/destination-commits.ts";
import { sourceCommit } from "../../node/data/migration/source/source-commits.ts";
import { ProtocolError } from "../../protocol/errors.ts";
import { isBeforeHandover } from "../../protocol/source.ts";
import type { JournalEntry } from "../../storage/metadata/journal-records.ts";
import type { Commit } from "../../storage/metadata/migration-journal.ts";
import type { DomainRecord } from "../../storage/metadata/records.ts";
import { certified } from "./custody.ts";
import { performDestination } from "./destination-half.ts";
import { contextOf, DOMAIN_ID, travelsOff } from "./domain.ts";
import { mayRun } from "./operator.ts";
import { performSource } from "./source-half.ts";
import {
  bitmapOf,
  cloned,
  type Daemon,
  type DestinationMachine,
  type Draft,
  type Host,
  type HostName,
  hooked,
  type Link,
  type Machine,
  type SourceMachine,
  Violation,
} from "./state.ts";

/**
 * Interrupts a step of a host after `effects` of its effects; `count` counts those that were begun. Without
 * `refusal`, the host then dies. With `refusal`, the host survives, but its journal refuses to write the last of
 * these effects. `refusal` is `due` until then, and `done` afterwards; it is `none` if that effect did not write a
 * record.
 */
export type Cut = { effects: number; count: number; refusal?: "due" | "done" | "none" };

/** Thrown when an effect fails. Handled as in the method `#failed` of the real drivers. */
export class EffectFailure extends Error {
  readonly code: string;
  /** The phase in the record that could not be written; undefined if the effect was not a record. */
  readonly record: string | undefined;
  constructor(code: string, record?: string) {
    super(code);
    this.code = code;
    this.record = record;
  }
}

export function machineOf(host: Host, migration: string): Machine | undefined {
  return host.daemon?.machines.find((machine) => machine.migration === migration);
}

/**
 * Gives an event to a state machine and performs the resulting effects. If `cut` is given, only some of the effects
 * are performed.
 */
export function feed(
  draft: Draft,
  name: HostName,
  migration: string,
  event:
    | Parameters<Draft["parts"]["source"]["step"]>[1]
    | Parameters<Draft["parts"]["destination"]["step"]>[1],
  cut?: Cut,
): void {
  const machine = machineOf(draft.host(name), migration)!;
  let effects: readonly { type: string }[];
  machine.state = cloned(machine.state);
  try {
    if (machine.role === "source") {
      const step = draft.parts.source.step(machine.state, event as never, machine.context);
      machine.state = step[0];
      effects = step[1];
    } else {
      const step = draft.parts.destination.step(machine.state, event as never, machine.context);
      machine.state = step[0];
      effects = step[1];
    }
  } catch (error) {
    if (!(error instanceof ProtocolError)) throw new Violation(`a step failed: ${String(error)}`);
    failed(draft, name, machine, error.code, cut);
    return;
  }
  perform(draft, name, migration, effects, cut);
}

/** Performs the effects that a state machine has returned for an event, a start or a restore. */
export function perform(
  draft: Draft,
  name: HostName,
  migration: string,
  effects: readonly { type: string }[],
  cut?: Cut,
): void {
  const machine = machineOf(draft.host(name), migration)!;
  try {
    for (const effect of effects) {
      if (isCut(cut)) return;
      if (isRefused(cut, effect) && !isWritten(draft.peek(name), migration, effect)) {
        throw new EffectFailure("METADATA_FULL", effect.record.phase);
      }
      if (machine.role === "source") performSource(draft, name, machine, effect as never);
      else performDestination(draft, name, machine, effect as never);
    }
  } catch (error) {
    if (!(error instanceof EffectFailure)) throw error;
    if (error.record === "handed-over") {
      feed(draft, name, migration, { type: "not-handed-over", reason: error.code }, cut);
    } else failed(draft, name, machine, error.code, cut);
  }
}

function isCut(cut: Cut | undefined): boolean {
  if (cut === undefined) return false;
  cut.count += 1;
  return cut.refusal === undefined && cut.count > cut.effects;
}

type Persist = { type: "persist"; record: JournalEntry["record"] };

function isRefused(cut: Cut | undefined, effect: { type: string }): effect is Persist {
  if (cut?.refusal !== "due" || cut.count !== cut.effects) return false;
  cut.refusal = effect.type === "persist" ? "done" : "none";
  return cut.refusal === "done";
}

/**
 * Whether the journal already contains this record. A migration repeats some of its records in each new session, and
 * these need not be written again. The real check is in `node/data/migration/records.ts`.
 */
function isWritten({ journal }: Host, migration: string, { record }: Persist): boolean {
  const isRepeated = ["handed-over", "completed", "owner", "synchronised"].includes(record.phase);
  return isRepeated && isDeepStrictEqual(journal.entries[migration]?.record, record);
}

/**
 * Runs the parts of an operator's command in order. The host may die after any part, and the parts before that stay
 * in effect. Returns whether all parts ran.
 */
export function inOrder(draft: Draft, cut: Cut | undefined, parts: readonly (() => void)[]): boolean {
  for (const part of parts) {
    if (isCut(cut)) {
      draft.truth = { ...draft.truth, wasCutShort: true };
      return false;
    }
    part();
  }
  return true;
}

/** Handles a failed effect or a protocol error, as the method `#failed` of the two real drivers does. */
function failed(draft: Draft, name: HostName, machine: Machine, code: string, cut: Cut | undefined): void {
  const { migration } = machine;
  if (machine.role === "source") {
    if (isBeforeHandover(machine.state)) feed(draft, name, migration, { type: "failed", reason: code }, cut);
    return;
  } else if (!code.startsWith("PROTOCOL_")) {
    feed(draft, name, migration, { type: "failed", code, reason: code }, cut);
    return;
  }
  endSession(draft, machine.role, migration);
}

/**
 * Ends a migration's session on one side, the source's or the destination's. This side receives nothing more. The
 * other side notices the end later.
 */
export function endSession(draft: Draft, role: Machine["role"], migration: string): void {
  const link = draft.link(migration);
  if (role === "source" ? !link.sourceIsUp : link.attached !== "now") return;
  breakLink(draft, link);
  if (role === "source") link.toSource = [];
  else link.toDestination = [];
}

/** Breaks the link: new messages are lost, while messages already sent may arrive until the receiver notices. */
export function breakLink(draft: Draft, link: Link): void {
  if (link.isBroken) return;
  link.isBroken = true;
  link.toDestination = link.toDestination.map((item) => {
    return item.type === "lazy" ? readBlocks(draft.peek(link.source), item) : item;
  });
}

export function readBlocks(source: Host, item: Extract<Link["toDestination"][number], { type: "lazy" }>) {
  if (item.read !== undefined) return item;
  const { ticket, purpose, vbd, runs } = item.effect;
  const values = runs.flatMap(({ start, count }) => source.disk!.now.slice(start, start + count));
  return {
    ...item,
    read: { type: "blocks", ticket, purpose, vbd, runs, zeroes: [], data: Uint8Array.from(values) } as const,
  };
}

/** Writes changes to the host's journal, all of them or none. */
export function commit(host: Host, changes: Commit): void {
  const { journal } = host;
  if (changes.domain !== undefined) refuseLowered(journal.domain, changes.domain);
  const entries = { ...journal.entries };
  for (const migration of [changes.journalRemoved ?? []].flat()) delete entries[migration];
  if (changes.journal !== undefined) entries[changes.journal.record.migration] = changes.journal;
  const replicas = new Map(journal.replicas.map((replica) => [replica.host, replica]));
  for (const replica of changes.replicas ?? []) replicas.set(replica.host, replica);
  host.journal = {
    domain: changes.domain ?? journal.domain,
    replicas: [...replicas.values()].toSorted((a, b) => (a.host < b.host ? -1 : 1)),
    entries: Object.fromEntries(Object.entries(entries).toSorted(([a], [b]) => (a < b ? -1 : 1))),
    log: changes.log?.entries ?? journal.log,
    custody: journal.custody,
  };
}

/**
 * Throws if a record lowers the domain's generation (the number of its present stay on a host), or gives the same
 * generation to a second owner. The real repository refuses such records, too.
 */
function refuseLowered(stored: DomainRecord | undefined, offered: DomainRecord): void {
  if (stored === undefined || offered.generation > stored.generation) return;
  if (offered.generation < stored.generation) throw new EffectFailure("METADATA_GENERATION_LOWERED");
  if (offered.owner !== stored.owner) throw new EffectFailure("METADATA_OWNER_CHANGED");
}

export function persistSource(
  draft: Draft,
  host: Host,
  machine: SourceMachine,
  record: Parameters<typeof sourceCommit>[0],
): void {
  const { context, written } = machine;
  const facts = { self: host.name, nowMs: 0, domain: host.journal.domain!, context };
  const blockCount = host.disk!.now.length;
  commit(host, sourceCommit(record, { ...facts, written: [bitmapOf(written, blockCount)] }));
  if (record.phase !== "handed-over") return;
  const generation = record.generation + 1;
  certified(draft, host, { kind: "handover", generation, from: host.name, to: record.destination });
}

export function persistDestination(
  host: Host,
  machine: DestinationMachine,
  record: Parameters<typeof destinationCommit>[1],
): void {
  const { domain, replicas } = host.journal;
  const label = replicas.find((replica) => replica.host === host.name);
  const before = { createdAt: domain?.createdAt, label };
  const facts = { self: host.name, nowMs: 0, before, prepared: machine.prepared };
  commit(host, destinationCommit(DOMAIN_ID, record, facts));
}

/**
 * Kills a host's daemon. With `power`, the host loses power: its guest ends, and its disk loses what was not flushed.
 */
export function die(draft: Draft, name: HostName, { power }: { power: boolean }): void {
  const host = draft.host(name);
  for (const [migration, { source, destination }] of Object.entries(draft.links)) {
    if (source !== name && destination !== name) continue;
    const link = draft.link(migration);
    breakLink(draft, link);
    if (source === name) {
      link.sourceIsUp = false;
      link.toSource = [];
    } else {
      link.attached = "none";
      link.toDestination = [];
    }
  }
  host.daemon = undefined;
  if (host.presence !== undefined) host.presence = { ...host.presence, now: host.presence.durable };
  if (!power) return;
  if (host.disk !== undefined) host.disk = { ...host.disk, now: host.disk.durable };
  host.tracker = { ...host.tracker, isTrusted: false };
  host.guest = undefined;
  if (host.journal.domain?.owner !== name) return;
  // A loss of power loses the guest's writes that were not flushed, as on any machine. So for the blocks that the
  // guest wrote here, the contents of the disk count as the newest from now on. Blocks that came from the source must
  // not be lost, although an untrusted tracker marks them too.
  const newest = draft.truth.newest.map((value, block) => {
    const isOwn = draft.truth.writtenOn[block] === name && (host.tracker.written & (1 << block)) !== 0;
    return isOwn ? host.disk!.now[block]! : value;
  });
  draft.truth = { ...draft.truth, newest };
}

export function boot(draft: Draft, name: HostName): void {
  const host = draft.host(name);
  const daemon: Daemon = { exported: undefined, rounds: undefined, machines: [], recoveries: [] };
  ageSessions(draft, name);
  host.daemon = daemon;
  const { domain } = host.journal;
  const entries = Object.values(host.journal.entries);
  const isIncoming = entries.some(({ role, record }) => role === "destination" && record.phase === "owner");
  const mayOpen = draft.parts.daemon.exportsWithoutLooking === true || domain?.owner === name;
  if (domain !== undefined && mayOpen && !isIncoming) {
    hooked(draft, host, "here");
    if (host.guest !== undefined) daemon.exported = domain.generation;
    if (host.guest?.state === "suspended" && draft.parts.daemon.exportsWithoutLooking) {
      host.guest = { ...host.guest, state: "running" };
    }
    if (host.guest === undefined && domain.state === "running")
      commit(host, { domain: { ...domain, state: "crashed" } });
  }
  // Do not resume a frozen guest if another host has the domain. The real check is in `node/data/migration/thaw.ts`.
  const isFrozen = host.guest?.state === "suspended" && domain?.owner === name;
  const wouldThaw = entries.some(({ record: { phase } }) => phase === "begun" || phase === "owner");
  if (isFrozen && wouldThaw && !mayRun(draft, host)) return;
  for (const entry of entries) {
    if (entry.role === "source") restoreSource(draft, host, entry.record);
    else restoreDestination(draft, host, entry.record);
  }
}

/**
 * Gives a host's sessions new numbers: 0 for the present one, 1, 2, … for earlier ones. Nothing else about old
 * sessions matters. So two worlds that differ only in the number of restarts become equal, and only one of them is
 * explored.
 */
function ageSessions(draft: Draft, name: HostName): void {
  for (const other of draft.hostNames) {
    for (const machine of draft.host(other).daemon?.machines ?? []) {
      if (machine.role === "source" && machine.peer === name) machine.state = aged(machine.state, name);
    }
  }
  for (const [migration, { destination }] of Object.entries(draft.links)) {
    if (destination !== name) continue;
    const link = draft.link(migration);
    link.toSource = link.toSource.map((message) => aged(message, name));
  }
}

function aged<T>(value: T, name: HostName): T {
  const copy = cloned(value);
  const walk = (item: unknown): void => {
    if (typeof item !== "object" || item === null || ArrayBuffer.isView(item)) return;
    const fields = item as Record<string, unknown>;
    for (const [key, field] of Object.entries(fields)) {
      if (key !== "session") walk(field);
      else if (typeof field === "string") fields[key] = `${name}${Number(field.slice(1)) + 1}`;
    }
  };
  walk(copy);
  return copy;
}

function restoreSource(
  draft: Draft,
  host: Host,
  record: Parameters<Draft["parts"]["source"]["restore"]>[0],
): void {
  const { domain } = host.journal;
  if (domain === undefined) return;
  const isOwner = domain.owner === host.name && domain.generation === record.generation;
  const [state, effects] = draft.parts.source.restore(record, { isOwner });
  const context = contextOf(
    { ...domain, generation: record.generation },
    { migration: record.migration, destination: record.destination, log: host.journal.log, replicas: [] },
  );
  addMachine(host, {
    role: "source",
    migration: record.migration,
    peer: record.destination as HostName,
    context,
    state,
    pending: [],
    stream: undefined,
    written: 0,
  });
  perform(draft, host.name, record.migration, effects);
}

export function restoreDestination(
  draft: Draft,
  host: Host,
  record: Parameters<Draft["parts"]["destination"]["restore"]>[0],
): void {
  if (record.phase === "aborted") {
    commit(host, { journalRemoved: record.migration });
    return;
  }
  const [state, effects] = draft.parts.destination.restore(record, {
    isMemoryLost: host.guest?.state !== "suspended" && !travelsOff(record.domain),
  });
  addMachine(host, destinationMachine(host, record.migration, record.source as HostName, state));
  perform(draft, host.name, record.migration, effects);
}

export function destinationMachine(
  host: Host,
  migration: string,
  source: HostName,
  state: DestinationMachine["state"],
): DestinationMachine {
  return {
    role: "destination",
    migration,
    peer: source,
    context: { source, session: `${host.name}0` },
    state,
    pending: [],
    incoming: undefined,
    isOpen: false,
    onlyBitmaps: false,
    prepared: undefined,
  };
}

export function addMachine(host: Host, machine: Machine): void {
  const daemon = host.daemon!;
  daemon.machines = [...daemon.machines.filter(({ migration }) => migration !== machine.migration), machine];
}

export function removeMachine(host: Host, migration: string): void {
  const daemon = host.daemon!;
  daemon.machines = daemon.machines.filter((machine) => machine.migration !== migration);
}
