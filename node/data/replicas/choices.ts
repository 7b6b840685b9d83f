/**
 * Stores which hosts the operator chose for a VM's replicas, so that its schedules can return to them (POINTS.md §22.6).
 * This is a file of its own, because earlier releases refuse a `TermsRecord` with more fields.
 */

import { z } from "zod";
import type { Choice } from "../../../protocol/messages.ts";
import { makeDomainFolder } from "../../config/host-paths.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { DataDeps } from "../deps.ts";
import type { HostDomains } from "../domains/host-domains.ts";

export type ChoicesDeps = DataDeps<"paths" | "log"> & { domains: Pick<HostDomains, "locks"> };

type Stay = { id: string; generation: number };

const Choices = z.array(
  z.object({ generation: z.int(), host: z.string(), chosen: z.string(), home: z.string() }),
);

export function choicesOf(deps: DataDeps<"paths">, { id, generation }: Stay): Choice[] {
  const all = fileOf(deps, id).read();
  return all.flatMap(({ generation: of, ...choice }) => (of === generation ? [choice] : []));
}

/** Never rejects: without its choices, a VM is still replicated. */
export async function changeChoices(
  deps: ChoicesDeps,
  { id, generation }: Stay,
  change: (choices: Choice[]) => readonly Choice[],
): Promise<void> {
  const store = async (): Promise<void> => {
    const choices = change(choicesOf(deps, { id, generation })).map((choice) => ({ generation, ...choice }));
    if (choices.length > 0) makeDomainFolder(deps.paths, id);
    // Keep those of the generation before: `takeOverTerms` reads them again after a crash.
    await fileOf(deps, id).change((all) => [
      ...all.filter((each) => each.generation === generation - 1),
      ...choices,
    ]);
  };
  await deps.domains.locks.terms.run(id, store).catch((error: unknown) => {
    deps.log.warn("the hosts that were chosen for a VM's replicas could not be saved", { domain: id, error });
  });
}

function fileOf({ paths }: DataDeps<"paths">, id: string): JsonFile<z.infer<typeof Choices>> {
  return new JsonFile(paths.replicaChoices(id), { schema: Choices, empty: [], onDamage: () => undefined });
}
