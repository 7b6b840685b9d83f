/**
 * Models `node/control/recovery`: the operator's commands, and what a host does when it hears that another host has
 * the domain under a higher generation (a later stay). Each host asks the other one, decides with the real `decide`,
 * and carries out only its own part.
 */

import { closeGeneration, storedEntries } from "../../node/data/domains/disks/stored-log.ts";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import type { CertificateKind } from "../../protocol/custody.ts";
import { GenerationLog } from "../../protocol/generation-log.ts";
import type { Decision, Testimony } from "../../protocol/recovery.ts";
import { isOffState } from "../../protocol/travelling-state.ts";
import type { DomainRecord } from "../../storage/metadata/records.ts";
import { certified, doubted } from "./custody.ts";
import { type Cut, commit, feed, inOrder, removeMachine } from "./daemon.ts";
import { DOMAIN_ID, domainRecord } from "./domain.ts";
import { type Draft, type Host, type HostName, hooked, Violation } from "./state.ts";

export function testimonyOf(host: Host): Testimony {
  const { domain, entries, replicas } = host.journal;
  const own = replicas.find((replica) => replica.host === host.name);
  let outgoing: Testimony["outgoing"];
  let incoming: Testimony["incoming"];
  for (const { role, record } of Object.values(entries)) {
    if (role === "source") {
      const { migration, destination: peer, generation, phase } = record;
      if (outgoing === undefined || generation >= outgoing.generation)
        outgoing = { migration, peer, generation, phase };
    } else if (record.phase !== "aborted" && record.phase !== "synchronised") {
      const { migration, source: peer, generation, phase } = record;
      const missingBlocks =
        host.presence?.generation === generation + 1 ? countOf(host.presence.now) : undefined;
      incoming = { migration, peer, generation, phase, missingBlocks };
    }
  }
  return {
    host: host.name,
    claim: domain === undefined ? undefined : { owner: domain.owner, generation: domain.generation },
    guest: host.guest?.state ?? "none",
    isStopped: domain?.state === "stopped",
    outgoing,
    incoming,
    replica:
      own?.state === "whole" && own.generation > 0 && host.disk?.isAside === false
        ? own.generation
        : undefined,
  };
}

function countOf(mask: number): number {
  return [...mask.toString(2)].filter((digit) => digit === "1").length;
}

/**
 * Begins `recover` on a host: the host asks the other one for its report, and `act` later decides what to do. This
 * may lead to another `recover`, on either host. `turns` limits how many may follow.
 */
export function ask(draft: Draft, name: HostName, other: HostName, turns: number): void {
  const host = draft.host(name);
  const theirs = testimonyOf(draft.peek(other));
  const daemon = host.daemon!;
  daemon.recoveries = [...daemon.recoveries, { asked: testimonyOf(host), theirs, turns }];
}

/** Makes the host act on the other host's report, which may be outdated by now. */
export function act(draft: Draft, name: HostName, index: number, cut?: Cut): void {
  const host = draft.host(name);
  const daemon = host.daemon!;
  const { asked, theirs, turns } = daemon.recoveries[index]!;
  daemon.recoveries = daemon.recoveries.toSpliced(index, 1);
  const { actsOnOldWord } = draft.parts.daemon;
  // Look at the host's own state again, as the real host does after it has locked the domain and stopped its state
  // machines.
  const mine = actsOnOldWord ? asked : testimonyOf(host);
  const other = theirs.host as HostName;
  const isOtherUp = draft.peek(other).daemon !== undefined;
  if (!draft.parts.isAbout(asked, mine)) {
    if (turns > 0 && isOtherUp) ask(draft, name, other, turns - 1);
    return;
  }
  const decision = draft.parts.decide({ mine, theirs });
  if (!("at" in decision)) return;
  if (decision.at === name && !carryOut(draft, host, decision, cut)) return;
  if (turns > 0 && isOtherUp) ask(draft, other, name, turns - 1);
}

/** Carries out a decision. Returns whether it was completed. */
function carryOut(
  draft: Draft,
  host: Host,
  decision: Extract<Decision, { at: string }>,
  cut: Cut | undefined,
): boolean {
  const { domain } = host.journal;
  switch (decision.do) {
    case "finish-handover":
      // Nothing to do here: the source opens its next session by itself, and the handover is completed in that
      // session.
      return true;
    case "roll-back": {
      const { migration } = decision;
      const machine = host.daemon!.machines.find((candidate) => candidate.migration === migration);
      if (machine?.role !== "destination") return true;
      const message = { type: "abort", migration, reason: "recover" } as const;
      feed(draft, host.name, migration, { type: "received", message });
      return true;
    }
    case "renounce": {
      const { migration, owner, generation } = decision;
      const base = domain ?? domainRecord({ owner, blockCount: draft.truth.newest.length });
      const away: DomainRecord = { ...base, owner, generation, state: "away" };
      return inOrder(draft, cut, [
        () => endRemains(host),
        () => commit(host, { journalRemoved: migration, domain: away }),
      ]);
    }
    case "take-back": {
      const { generation, migration } = decision;
      forsake(host);
      const { leftAs, ...known } = domain!;
      const from = known.owner;
      const changes = { kind: "taken back", from, journalRemoved: migration } as const;
      const record: DomainRecord = { ...known, generation, state: leftAs ?? "running" };
      return inOrder(draft, cut, own(draft, host, record, changes));
    }
    case "let-go":
      host.daemon!.exported = undefined;
      return inOrder(draft, cut, [
        () => endRemains(host),
        () => commit(host, { journalRemoved: decision.migration }),
      ]);
    case "resume":
    case "boot":
      // Do nothing if a migration is in progress, because the migration resumes the domain itself.
      if (host.daemon!.machines.some(isBusy) || !mayRun(draft, host)) return true;
      return inOrder(draft, cut, run(draft, host, domain!));
    case "fence":
      if (doubted(draft, host, decision) !== undefined) return true;
      return inOrder(draft, cut, fence(host, decision));
  }
}

function endRemains(host: Host): void {
  forsake(host);
  if (host.guest?.state !== "running") host.guest = undefined;
}

function isBusy(machine: { role: string; state: { phase: string } }): boolean {
  const over =
    machine.role === "source"
      ? ["aborting", "aborted", "finishing", "completed"]
      : ["idle", "aborted", "completed", "post-copy"];
  return !over.includes(machine.state.phase);
}

/** Removes the domain's state machines without telling their peers. */
function forsake(host: Host): void {
  for (const { migration } of host.daemon!.machines) removeMachine(host, migration);
}

/**
 * Returns the steps by which this host durably becomes the domain's owner, under the generation in `record`, and then
 * runs the domain, unless the record says that it is off.
 */
function own(
  draft: Draft,
  host: Host,
  record: DomainRecord,
  { kind, from, ...changes }: { kind: CertificateKind; from: string; journalRemoved?: string },
): (() => void)[] {
  const blockCount = draft.truth.newest.length;
  const { generation } = record;
  if (host.journal.domain?.owner === host.name && host.journal.domain.generation >= generation) {
    throw new Violation(
      "a generation that is this host's already is begun anew, and what it wrote is forgotten",
    );
  }
  const domain: DomainRecord = { ...record, owner: host.name };
  const empty = [new BlockBitmap(blockCount)];
  const entries = host.journal.log.map(({ first, last, written }) => {
    return { first, last, written: written.map((bytes) => BlockBitmap.decode(bytes, blockCount)) };
  });
  const latest = entries.at(-1)?.last;
  let log = GenerationLog.of([blockCount], entries, latest);
  // The log must have an entry for every generation. So add empty ones for the generations in which the domain never
  // ran.
  for (let closed = (latest ?? generation - 1) + 1; closed < generation; closed++) {
    log = closeGeneration(log, { generation: closed, written: empty, replicas: [] });
  }
  const unknown = unknownCopyOf(host);
  const owned = {
    domain,
    replicas: [unknown],
    log: { domain: DOMAIN_ID, entries: storedEntries(log.entries) },
  };
  return [
    () => {
      host.tracker = { generation, written: 0, isTrusted: true };
    },
    () => {
      commit(host, { ...changes, ...owned });
      certified(draft, host, { kind, generation, from, to: host.name });
      hooked(draft, host, "here");
    },
    ...(isOffState(domain.state) ? [] : run(draft, host, domain)),
  ];
}

function run(draft: Draft, host: Host, domain: DomainRecord): (() => void)[] {
  const { generation } = domain;
  return [
    () => {
      host.daemon!.exported = generation;
      if (host.tracker.isTrusted && host.tracker.generation === generation) return;
      host.tracker = { generation, written: -1, isTrusted: false };
    },
    () => {
      host.guest = { state: "running", memory: host.guest?.memory ?? draft.truth.memory };
      draft.truth = { ...draft.truth, ran: Math.max(draft.truth.ran, generation) };
    },
    () => commit(host, { domain: { ...domain, state: "running" } }),
  ];
}

/**
 * Whether a host may run its domain. As in `node/control/recovery/rivals.ts`, it asks the hosts that may have adopted
 * the domain (taken it over). A host that is down does not answer, and does not prevent the start.
 */
export function mayRun(draft: Draft, host: Host): boolean {
  const { domain } = host.journal;
  if (domain?.owner !== host.name) return false;
  if (draft.parts.daemon.startsWithoutAsking) return true;
  for (const other of draft.hostNames.map((name) => draft.peek(name))) {
    const claim = other.journal.domain;
    if (other.name === host.name || claim?.owner !== other.name || claim.generation < domain.generation)
      continue;
    if (other.daemon === undefined) draft.truth = { ...draft.truth, wasUnheard: true };
    else if (claim.generation === domain.generation) return false;
    else if (doubted(draft, host, claim) === undefined) {
      inOrder(draft, undefined, fence(host, claim));
      return false;
    }
  }
  return true;
}

/** Runs `start` on a host, for a domain that is off, or frozen without a migration. */
export function start(draft: Draft, name: HostName, cut?: Cut): boolean {
  const host = draft.host(name);
  const { domain } = host.journal;
  if (domain?.owner !== name || host.guest?.state === "running" || host.daemon!.machines.some(isBusy))
    return false;
  draft.truth = { ...draft.truth, isOff: false };
  if (mayRun(draft, host)) inOrder(draft, cut, run(draft, host, domain));
  return true;
}

/**
 * Runs `recover --adopt` on a host, which makes this host the domain's owner. Without `rival`, the operator confirms
 * that the other host no longer runs the domain. With `rival`, both hosts claim the domain, and the operator decides
 * that this host is right. From then on, the data of this host counts as the newest, even if another host runs the
 * domain.
 */
export function adopt(draft: Draft, name: HostName, rival?: HostName, cut?: Cut): boolean {
  const host = draft.host(name);
  const mine = testimonyOf(host);
  const theirs = rival === undefined ? "unreachable" : testimonyOf(draft.peek(rival));
  const decision = draft.parts.decide({ mine, theirs });
  if (decision.do !== (rival === undefined ? "wait" : "conflict")) return false;
  if (!("adoption" in decision) || "refused" in decision.adoption) return false;
  const { generation } = decision.adoption;
  const entry = mine.outgoing ?? mine.incoming;
  forsake(host);
  if (host.guest?.state === "incoming") host.guest = undefined;
  const base = host.journal.domain ?? domainRecord({ owner: name, blockCount: draft.truth.newest.length });
  const raised = draft.parts.daemon.adoptsWithoutRaising ? base.generation : generation;
  // `raised` differs from `generation` only with a bug that is put in on purpose: the new owner then keeps the old
  // generation. The journal would refuse a second owner of one generation, so delete its record first.
  if (raised !== generation) host.journal = { ...host.journal, domain: undefined };
  const from = mine.claim?.owner ?? entry?.peer ?? name;
  const removed = entry === undefined ? {} : { journalRemoved: entry.migration };
  const [prepare, makeOwn, ...letRun] = own(
    draft,
    host,
    { ...base, generation: raised, state: "running" },
    {
      kind: "adopted",
      from,
      ...removed,
    },
  );
  const believe = (): void => {
    const { newest, memory, adoptions, wordWasFalse } = draft.truth;
    const others = draft.hostNames.filter((other) => other !== name);
    draft.truth = {
      ...draft.truth,
      newest: newest.map((_, block) => host.disk!.now[block]!),
      writtenOn: newest.map(() => name),
      memory: host.guest?.memory ?? memory,
      adoptions: adoptions + 1,
      isOff: false,
      wordWasFalse: wordWasFalse || others.some((other) => runsUnasked(draft.peek(other))),
    };
    makeOwn!();
  };
  inOrder(draft, cut, [prepare!, believe, ...letRun]);
  return true;
}

/**
 * Whether the host runs the domain, or could resume its guest without asking another host. It could if its daemon is
 * up, or if the domain was being migrated to this host.
 */
function runsUnasked({ guest, daemon, journal }: Host): boolean {
  const isPromised = Object.values(journal.entries).some(({ role }) => role === "destination");
  return guest !== undefined && (guest.state === "running" || daemon !== undefined || isPromised);
}

/**
 * Makes a host hear that another host owns the domain under a higher generation, that is, has received it later. The
 * host then gives the domain up.
 */
export function learn(draft: Draft, name: HostName, from: HostName, cut?: Cut): boolean {
  const claim = draft.peek(from).journal.domain;
  const { domain } = draft.peek(name).journal;
  if (draft.parts.daemon.neverFences || claim?.owner !== from || domain === undefined) return false;
  if (domain.generation >= claim.generation || domain.owner !== name) return false;
  if (doubted(draft, draft.peek(name), claim) !== undefined) return false;
  inOrder(draft, cut, fence(draft.host(name), claim));
  return true;
}

/** Returns the replica record for a copy with unknown contents. */
function unknownCopyOf({ name: host }: Host) {
  return { domain: DOMAIN_ID, host, generation: 0, updatedAt: 0, state: "unknown" } as const;
}

/**
 * Returns the steps that fence a host, that is, make it give up the domain. Its vbds are set aside: what it wrote is
 * neither deleted nor sent to another host.
 */
function fence(host: Host, { owner, generation }: { owner: string; generation: number }): (() => void)[] {
  const unknown = unknownCopyOf(host);
  return [
    () => {
      forsake(host);
      host.daemon!.exported = undefined;
      if (host.guest !== undefined) host.guest = { ...host.guest, state: "suspended" };
    },
    () => {
      if (host.disk !== undefined) host.disk = { ...host.disk, isAside: true };
    },
    () => {
      const domain: DomainRecord = { ...host.journal.domain!, owner, generation, state: "away" };
      commit(host, { domain, journalRemoved: Object.keys(host.journal.entries), replicas: [unknown] });
      host.presence = undefined;
    },
    () => {
      host.guest = undefined;
    },
  ];
}
