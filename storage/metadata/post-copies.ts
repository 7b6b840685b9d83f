/** Finds the VMs that are migrating to this host: those before the handover, and those in post-copy. */

import { isOffState, unpacked } from "../../protocol/travelling-state.ts";
import type { Metadata } from "./metadata.ts";

/** `generation`: the VM's generation on this host. */
export type PostCopy = {
  migration: string;
  domain: string;
  name: string;
  generation: number;
  source: string;
};

/** Returns the VMs that have not been handed over yet. On a first visit they have no record. */
export async function arrivals({
  journal,
}: Pick<Metadata, "journal">): Promise<{ domain: string; source: string }[]> {
  return (await journal.list()).flatMap(({ role, domain, record }) =>
    role === "destination" && (record.phase === "receiving" || record.phase === "prepared")
      ? [{ domain, source: record.source }]
      : [],
  );
}

/** Returns the VMs that were handed over. Asks the journal, because after a restart a migration may not have gone on yet. */
export async function postCopies({ journal }: Pick<Metadata, "journal">): Promise<PostCopy[]> {
  return (await journal.list()).flatMap(({ role, domain, record }) => {
    if (role !== "destination" || record.phase !== "owner") return [];
    // A VM that moves while it is off has all its blocks before the handover.
    if (isOffState(unpacked(record.domain).state)) return [];
    const { migration, source, generation } = record;
    return [{ migration, domain, name: record.domain.name, generation: generation + 1, source }];
  });
}

export async function postCopyOf(
  metadata: Pick<Metadata, "journal">,
  { id, generation }: { id: string; generation: number },
): Promise<PostCopy | undefined> {
  return (await postCopies(metadata)).find((each) => each.domain === id && each.generation === generation);
}
