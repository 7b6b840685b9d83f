/** Finds the VMs that a command is about. */

import { ID_BEGINNING_MIN } from "../../protocol/names.ts";
import type { DomainRow, Want } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { NodeError } from "../errors/errors.ts";
import { printable, UsageError } from "./output.ts";

export type Selected = Pick<DomainRow, "id" | "name">;

/** Returns the name if exactly one VM was typed, and undefined for several. Throws if none was typed. */
export function onlyName(names: readonly string[]): string | undefined {
  if (names.length === 0) throw new UsageError("missing required argument 'vm'");
  return names.length === 1 ? names[0] : undefined;
}

/** Returns each named VM once. Throws DOMAIN_UNKNOWN, DOMAIN_AMBIGUOUS. */
export async function namedDomains(client: ControlClient, names: readonly string[]): Promise<Selected[]> {
  const byName = Map.groupBy(await client.call("list", {}), ({ name }) => name);
  const found = new Map<string, Selected>();
  for (const query of names) {
    const [only, namesake] = byName.get(query) ?? [];
    // The daemon resolves ids and namesakes, and explains a mistyped name.
    const { id, name } = only && !namesake ? only : await client.call("show", { domain: query });
    if (name !== query && query.length < ID_BEGINNING_MIN)
      throw new NodeError("DOMAIN_UNKNOWN", { query, nearest: name });
    found.set(id, { id, name });
  }
  return [...found.values()];
}

export function printNotice({ says, remedy = "" }: Want): void {
  process.stderr.write(`sojourn: ${printable(says)}\n  remedy: ${printable(remedy)}\n`);
}
