/** Answers questions about this host's migrations. Other features ask here, and never read a migration's phase. */

import { isOffState, unpacked } from "../../protocol/travelling-state.ts";
import type { JournalEntry } from "./journal-records.ts";
import type { Metadata } from "./metadata.ts";

type Role = JournalEntry["role"];
type RecordOf<R extends Role> = Extract<JournalEntry, { role: R }>["record"];

/** For each question, the phases in which the answer is yes. */
const PHASES = {
  /** The VM comes here, and has not been handed over. On a first visit it has no record yet. */
  awaitsHandover: { source: [], destination: ["receiving", "prepared"] },
  /** This host has promised to run the VM on the blocks that have arrived. */
  isPromised: { source: [], destination: ["prepared"] },
  /** The VM is this host's, but only its migration may open the disks. A VM that is off counts: see `postCopies`. */
  holdsOwnDisks: { source: [], destination: ["owner"] },
  /** The migration may still write to this host's files. */
  writesHere: { source: [], destination: ["receiving", "prepared", "owner"] },
  /** The VM was handed over to this host. */
  hasArrived: { source: [], destination: ["owner", "synchronised"] },
  /** The VM comes or has come here, and its source may not know the end yet. */
  comesHere: { source: [], destination: ["receiving", "prepared", "owner", "synchronised"] },
  /** The VM leaves, and the destination may still need blocks. */
  leaves: { source: ["begun", "handed-over"], destination: [] },
  /** The VM has left, and the destination may still need blocks. */
  isHandedOver: { source: ["handed-over"], destination: [] },
  /** The migration or its recovery may still change the VM's owner. */
  mayChangeOwner: { source: ["begun", "handed-over"], destination: ["receiving", "prepared", "owner"] },
  /** The migration needs this host to stay up. An aborted one does not: the VM runs whether or not the peer hears of it. */
  needsHost: {
    source: ["begun", "handed-over", "completed"],
    destination: ["receiving", "prepared", "owner", "synchronised"],
  },
  /** The hosts have a message left to exchange. A source has to tell of its abort; a destination only answers. */
  isUnsettled: {
    source: ["begun", "handed-over", "completed", "aborted"],
    destination: ["receiving", "prepared", "owner", "synchronised"],
  },
} as const satisfies Record<string, { [R in Role]: readonly RecordOf<R>["phase"][] }>;

type Question = keyof typeof PHASES;
type Found<Q extends Question> = {
  domain: string;
  record: { [R in Role]: Extract<RecordOf<R>, { phase: (typeof PHASES)[Q][R][number] }> }[Role];
};
type Journal = Pick<Metadata, "journal">;

/** Returns the migrations for which the answer is yes: those of one VM, or of all. */
export async function migrationsWhere<Q extends Question>(
  { journal }: Journal,
  question: Q,
  domain?: string,
): Promise<Found<Q>[]> {
  return entriesWhere(await journal.list(), question, domain);
}

/** Whether the answer is yes for a migration of the VM. */
export async function hasMigration(metadata: Journal, question: Question, domain: string): Promise<boolean> {
  return (await migrationsWhere(metadata, question, domain)).length > 0;
}

/** Returns the other hosts of the VM's unfinished migrations, from one reading of the journal. */
export async function peersOf(
  { journal }: Journal,
  domain: string,
): Promise<{ leavingFor: string | undefined; sources: string[] }> {
  const entries = await journal.list();
  return {
    leavingFor: entriesWhere(entries, "leaves", domain)[0]?.record.destination,
    sources: entriesWhere(entries, "holdsOwnDisks", domain).map(({ record }) => record.source),
  };
}

function entriesWhere<Q extends Question>(
  entries: readonly JournalEntry[],
  question: Q,
  domain: string | undefined,
): Found<Q>[] {
  const phases: Record<Role, readonly string[]> = PHASES[question];
  return entries.filter(
    (entry) => (domain ?? entry.domain) === entry.domain && phases[entry.role].includes(entry.record.phase),
  ) as unknown as Found<Q>[];
}

/** `generation`: the VM's generation on this host. */
export type PostCopy = {
  migration: string;
  domain: string;
  name: string;
  generation: number;
  source: string;
};

/** `generation`: the VM's generation on the source. */
export type Arrival = { migration: string; domain: string; generation: number; source: string };

/** Returns the VMs that have not been handed over yet. */
export async function arrivals(metadata: Journal): Promise<Arrival[]> {
  const found = await migrationsWhere(metadata, "awaitsHandover");
  return found.map(({ domain, record: { migration, generation, source } }) => ({
    migration,
    domain,
    generation,
    source,
  }));
}

/** Returns the VMs that may lack blocks. Asks the journal, because after a restart a migration may not have gone on yet. */
export async function postCopies(metadata: Journal): Promise<PostCopy[]> {
  return (await migrationsWhere(metadata, "holdsOwnDisks")).flatMap(({ domain, record }) => {
    // A VM that moves while it is off has all its blocks before the handover.
    if (isOffState(unpacked(record.domain).state)) return [];
    const { migration, source, generation } = record;
    return [{ migration, domain, name: record.domain.name, generation: generation + 1, source }];
  });
}

export async function postCopyOf(
  metadata: Journal,
  { id, generation }: { id: string; generation: number },
): Promise<PostCopy | undefined> {
  return (await postCopies(metadata)).find((each) => each.domain === id && each.generation === generation);
}
