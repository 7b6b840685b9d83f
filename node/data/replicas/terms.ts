/**
 * Lets a VM's replication settings (its "terms") follow the VM (POINTS.md §22.6). The owner sends its schedules to the
 * hosts with replicas, and to the destination of a migration. Whichever host owns the VM next goes on with them.
 */

import { SCHEDULES_MAX } from "../../../protocol/limits.ts";
import type { Choice, Point, Schedule } from "../../../protocol/messages.ts";
import { type ScheduleChange, termsAfter } from "../../../protocol/points/moved-schedules.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { TermsRecord } from "../../../storage/metadata/point-records.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { type ChoicesDeps, changeChoices, choicesOf } from "./choices.ts";

type TermsDeps = { self: string; metadata: Pick<Metadata, "domains" | "journal" | "replications" | "terms"> };

export type MoveDeps = TermsDeps &
  ChoicesDeps & {
    hostName: string;
    nameOf(host: string): Promise<string>;
    /** By default, every host counts as a member of the cluster. */
    isMember?(host: string): Promise<boolean>;
  };

/** The schedules that a VM's owner has sent. */
export type Told = { domain: string; owner: string; generation: number; schedules: readonly Schedule[] };

/** Returns the schedules of a VM of this host, then those that have ended: their hosts still have replicas. */
export async function schedulesOf({ metadata, self }: TermsDeps, domain: string): Promise<Schedule[]> {
  const terms = await metadata.terms.get(domain);
  const records = (await metadata.replications.list(domain))
    .toSorted((a, b) => Number(a.everyMs === undefined) - Number(b.everyMs === undefined))
    .slice(0, SCHEDULES_MAX);
  return records.map(({ domain: _domain, state: _state, ...schedule }) => {
    const more =
      terms?.owner === self ? terms.schedules.find(({ host }) => host === schedule.host) : undefined;
    return { ...schedule, ...(more?.keep && { keep: more.keep }), ...(more?.quiesce && { quiesce: true }) };
  });
}

/** Changes the terms (schedules and related facts, see `TermsRecord`) of a VM that this host owns. */
export function changeTerms(
  { metadata, self, domains }: TermsDeps & { domains: Pick<HostDomains, "locks"> },
  { id, generation }: DomainRecord,
  change: (terms: TermsRecord) => TermsRecord,
): Promise<void> {
  return domains.locks.terms.run(id, async () => {
    const known = await metadata.terms.get(id);
    const own = known?.owner === self ? known : { domain: id, owner: self, schedules: [] };
    await metadata.journal.commit({ terms: change({ ...own, generation }) });
  });
}

/** Stores the schedules that another host has sent. The caller has checked that this other host owns the VM. */
export async function keepTerms({ metadata, self }: TermsDeps, told: Told): Promise<void> {
  if ((await metadata.domains.get(told.domain))?.owner === self) return;
  const known = await metadata.terms.get(told.domain);
  const terms = { ...told, schedules: [...told.schedules] };
  const isNeeded = known !== undefined || terms.schedules.length > 0;
  // Store an empty list too if this host once replicated the VM, or those schedules would resume when it returns.
  if (!isNeeded && (await metadata.replications.list(told.domain)).length === 0) return;
  if (known === undefined || gistOf(known) !== gistOf(terms)) await metadata.journal.commit({ terms });
}

/**
 * Stores that the VM was exported in `generation` or before. So this host, if it comes to own the VM, believes an adoption
 * from that file (OWNERSHIP.md §15.4). The caller has checked that the host which says so owns the VM.
 */
export async function keepExport(
  { metadata }: { metadata: Pick<Metadata, "exports"> },
  { domain, generation }: Pick<Told, "domain" | "generation">,
): Promise<void> {
  if ((await metadata.exports.list(domain)).length === 0)
    await metadata.exports.put({ domain, generation, number: 1 }, { sync: true });
}

/**
 * Returns a text by which terms are compared. It leaves out the hosts' last recovery points, which change all the time.
 */
function gistOf({ owner, generation, schedules }: Told): string {
  const rows = schedules.map(({ host, everyMs, keep, quiesce, bandwidth }) => [
    host,
    everyMs,
    keep,
    quiesce,
    bandwidth,
  ]);
  return JSON.stringify([owner, generation, rows]);
}

/** Returns the names of the hosts between which a migration would move the VM's schedules. */
export async function changesOfMove(
  deps: MoveDeps,
  record: DomainRecord,
  to: string,
): Promise<ScheduleChange[]> {
  const { self, hostName, nameOf } = deps;
  const changes = await movedSchedules(deps, record, to);
  const named = async (host: string): Promise<string> => (host === self ? hostName : nameOf(host));
  return Promise.all(
    changes.map(async (change) => ({ from: await named(change.from), to: await named(change.to) })),
  );
}

/** Like `changesOfMove`, with the hosts' ids. */
export async function movedSchedules(
  deps: MoveDeps,
  record: DomainRecord,
  to: string,
): Promise<ScheduleChange[]> {
  const schedules = await schedulesOf(deps, record.id);
  const choices = choicesOf(deps, record);
  return termsAfter({ schedules, choices }, { from: deps.self, to, gone: await goneOf(deps, choices) })
    .changes;
}

async function goneOf({ self, isMember }: MoveDeps, choices: readonly Choice[]): Promise<string[]> {
  const gone: string[] = [];
  for (const { chosen } of choices)
    if (chosen !== self && (await isMember?.(chosen)) === false) gone.push(chosen);
  return gone;
}

/**
 * Makes the former owner's schedules this host's, as `termsAfter` says, if this host has just got the VM. Returns whether
 * there were such schedules. May be repeated after a crash.
 */
export async function takeOverTerms(deps: MoveDeps, { id, generation }: DomainRecord): Promise<boolean> {
  const { metadata, self } = deps;
  const terms = await metadata.terms.get(id);
  if (terms === undefined || terms.owner === self || terms.generation !== generation - 1) return false;
  const told = choicesOf(deps, { id, generation: terms.generation });
  const move = { from: terms.owner, to: self, gone: await goneOf(deps, told) };
  const { schedules, choices } = termsAfter({ schedules: terms.schedules, choices: told }, move);
  for (const { host } of await metadata.replications.list(id))
    if (schedules.every((each) => each.host !== host))
      await metadata.replications.put({ domain: id, host }, { sync: true });
  for (const { keep: _keep, quiesce: _quiesce, ...schedule } of schedules)
    await metadata.replications.put({ domain: id, ...schedule }, { sync: true });
  await changeChoices(deps, { id, generation }, () => choices);
  await metadata.journal.commit({ terms: { ...terms, owner: self, generation, schedules: [...schedules] } });
  return true;
}

/**
 * Returns the terms to store with an adoption, so that `takeOverTerms` goes on with them. `point`: the point whose
 * blocks the replica has, if that is certain.
 */
export async function termsOfAdoption(
  { metadata, self }: TermsDeps,
  { id, generation }: DomainRecord,
  point: Point | undefined,
): Promise<TermsRecord | undefined> {
  const terms = await metadata.terms.get(id);
  if (terms === undefined || terms.owner === self) return undefined;
  const origin = point?.generation === terms.generation && { generation, source: terms.owner, point };
  return { ...terms, generation: generation - 1, ...(origin && { origin }) };
}
