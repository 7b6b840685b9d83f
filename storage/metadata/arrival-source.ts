/** Finds the host that a VM came from, by this host's own records. The ownership history only arrives later. */

import { migrationsWhere } from "./journal-queries.ts";
import type { Metadata } from "./metadata.ts";

/** `generation`: the one that began when the VM arrived on the host `self`. */
export async function sourceOfArrival(
  metadata: Pick<Metadata, "journal" | "replicas">,
  { self, domain, generation }: { self: string; domain: string; generation: number },
): Promise<string | undefined> {
  for (const { record } of await migrationsWhere(metadata, "comesHere", domain))
    if (record.generation === generation - 1) return record.source;
  const replicas = await metadata.replicas.list(domain);
  return replicas.find((replica) => replica.host !== self && replica.generation === generation - 1)?.host;
}
