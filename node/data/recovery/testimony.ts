/**
 * Collects what this host's journal and hypervisor say about a VM. `recover` decides from such reports (`Testimony`) of
 * both hosts.
 */

import type { GuestState, Testimony } from "../../../protocol/recovery.ts";
import type { Generation } from "../../../protocol/units.ts";
import { presentAmong } from "../../../storage/files/hanging-disks.ts";
import type { JournalEntry } from "../../../storage/metadata/journal-records.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import { isBootable } from "../../../storage/metadata/own-copy.ts";
import { presentPoint } from "../../../storage/metadata/point-repository.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { HostPaths } from "../../config/host-paths.ts";
import { yieldsToTwin } from "../domains/guests/twins.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { peekPresence } from "../migration/destination/presence-logs.ts";

export type TestimonyDeps = { self: string; metadata: Metadata; domains: HostDomains; paths: HostPaths };

type DestinationEntry = Extract<JournalEntry, { role: "destination" }>["record"];
type Incoming = Exclude<DestinationEntry, { phase: "aborted" }>;

export async function testimonyOf(deps: TestimonyDeps, id: string): Promise<Testimony> {
  const { self, metadata, domains, paths } = deps;
  const record = await metadata.domains.get(id);
  const entries = (await metadata.journal.list()).filter(({ domain }) => domain === id);
  let outgoing: Testimony["outgoing"];
  let incoming: Incoming | undefined;
  for (const { role, record: entry } of entries) {
    if (role === "source") {
      const { migration, destination: peer, generation, phase } = entry;
      // The journal may also have older migrations that were given up. Use the migration with the latest generation.
      if (outgoing === undefined || generation >= outgoing.generation) {
        outgoing = { migration, peer, generation, phase };
      }
    } else if (entry.phase !== "aborted" && entry.phase !== "synchronised") {
      incoming = entry;
    }
  }
  const hypervisor = record?.hypervisor ?? incoming?.domain.hypervisor;
  const replica = await wholeGeneration(deps, record);
  const isPaused = record?.owner === self && record.state === "suspended";
  const files =
    record === undefined || replica === undefined ? [] : await domains.vbds.vbdsOf(record).catch(() => []);
  const isTwins =
    record !== undefined && (await yieldsToTwin(metadata, domains.hypervisor(record.hypervisor), record));
  return {
    host: self,
    claim: record === undefined ? undefined : { owner: record.owner, generation: record.generation },
    guest:
      hypervisor === undefined || isTwins
        ? "none"
        : guestOf((await domains.hypervisor(hypervisor).status(id)).state, { isPaused }),
    isStopped: record?.state === "stopped",
    outgoing,
    incoming: incoming === undefined ? undefined : await incomingOf(incoming, { domains, paths }),
    replica:
      files.length > 0 && (await presentAmong(files.map(({ path }) => path))).length === files.length
        ? replica
        : undefined,
  };
}

/**
 * Returns the generation of this host's copy, which shows the end of that generation or a recovery point within it.
 * Undefined if the copy cannot be started. While a newer point arrives, the last complete one counts.
 */
async function wholeGeneration(
  { self, metadata }: TestimonyDeps,
  record: DomainRecord | undefined,
): Promise<Generation | undefined> {
  if (record === undefined) return undefined;
  const replica = await metadata.replicas.get(record.id, self);
  if (isBootable(replica)) return replica.generation;
  if (record.owner === self) return undefined;
  const whole = (await presentPoint(metadata, { domain: record.id, self }))?.whole;
  return whole?.point?.generation ?? whole?.generation;
}

/** A guest that its operator has paused counts as running: `recover` must not resume it. */
function guestOf(state: string, { isPaused }: { isPaused: boolean }): GuestState {
  if (isPaused && state === "suspended") return "running";
  return state === "running" || state === "suspended" || state === "incoming" ? state : "none";
}

async function incomingOf(
  incoming: Incoming,
  { domains, paths }: { domains: HostDomains; paths: HostPaths },
): Promise<NonNullable<Testimony["incoming"]>> {
  const { migration, source: peer, generation, phase, domain } = incoming;
  let missingBlocks: number | undefined = domains.vbds
    .attachment(domain.id)
    ?.missing()
    .reduce((sum, { population }) => sum + population, 0);
  if (missingBlocks === undefined && (phase === "prepared" || phase === "owner")) {
    // If a log cannot be read, the number is unknown.
    const presence = await peekPresence(incoming, { paths, bootId: domains.vbds.bootId }).catch(
      () => undefined,
    );
    missingBlocks = presence?.missingBlocks;
  }
  return { migration, peer, generation, phase, missingBlocks };
}
