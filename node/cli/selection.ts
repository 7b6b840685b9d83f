/** Finds the VMs that a command is about. */

import { Option } from "commander";
import { hasLabels, type Labels } from "../../protocol/labels.ts";
import { ID_BEGINNING_MIN } from "../../protocol/names.ts";
import type { DomainRow, StatusProblem } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { unlistedNotice } from "../contract/unlisted.ts";
import { NodeError } from "../errors/errors.ts";
import { labelList } from "./label-arguments.ts";
import { printable, UsageError } from "./output.ts";

export type Selected = Pick<DomainRow, "id" | "name">;

export type SelectOptions = { label?: Labels; all?: boolean };

/** `partial`: further VMs may have the labels, but this host does not know them. */
export type Selection<Vm = Selected> = { vms: readonly Vm[]; partial?: StatusProblem | undefined };

export function labelOption(description = "all VMs with this label; may be repeated"): Option {
  return new Option("--label <key=value>", description).argParser(labelList);
}

/** Returns the name if exactly one VM was typed, and undefined for several or for a label. Throws UsageError. */
export function onlyName(names: readonly string[], { label, all }: SelectOptions): string | undefined {
  if (all && (label !== undefined || names.length > 0))
    throw new UsageError("--all means every VM: leave out the names and --label");
  if (all) return undefined;
  if (label === undefined && names.length === 0) throw new UsageError("missing required argument 'vm'");
  if (label !== undefined && names.length > 0) throw new UsageError("name VMs or give --label, but not both");
  return names.length === 1 ? names[0] : undefined;
}

export async function select(
  client: ControlClient,
  names: readonly string[],
  { all, label = all ? {} : undefined }: SelectOptions,
): Promise<Selection> {
  if (label === undefined) return { vms: await namedDomains(client, names) };
  const partial = unlistedNotice(await client.call("members", {}));
  const vms = (await client.call("list", {}))
    .filter(({ state, labels = {} }) => state !== "gone" && hasLabels(labels, label))
    .sort((a, b) => (a.name < b.name ? -1 : 1));
  if (all || vms.length > 0 || partial !== undefined) return { vms, partial };
  const typed = Object.entries(label).map((pair) => pair.join("="));
  throw new UsageError(`no VM has the label ${typed.join(" and ")}`);
}

/** Returns each named VM once. Throws DOMAIN_UNKNOWN, DOMAIN_AMBIGUOUS. */
async function namedDomains(client: ControlClient, names: readonly string[]): Promise<Selected[]> {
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

export function printNotice({ says, remedy = "" }: Pick<StatusProblem, "says" | "remedy">): void {
  process.stderr.write(`sojourn: ${printable(says)}\n  remedy: ${printable(remedy)}\n`);
}
