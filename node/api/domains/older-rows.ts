/**
 * Reports a VM whose state on this host went back in time, as after a restored backup, and the newer copies elsewhere.
 */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainRow, StatusProblem } from "../../contract/api.ts";
import { describeStates, olderStateOf } from "../../control/recovery/older-state.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";

/**
 * Returns the row's field `older` if this host's state of the VM went back in time. `generation`: the VM's generation
 * in this host's journal; 0 if the journal does not know the VM.
 */
export async function olderRow(
  deps: ApiDeps,
  { id, generation }: { id: string; generation: number },
): Promise<Pick<DomainRow, "older">> {
  const { self, metadata, placements } = deps;
  // Usually this host has never published a later generation. Then return without reading from the disk.
  if (placements.laterStay(id, generation) === undefined) return {};
  const laterStay = placements.laterStay.bind(placements);
  const older = await olderStateOf({ self, metadata, laterStay }, id);
  if (older === undefined) return {};
  const { had, writtenAtMs, copies } = older;
  return {
    older: {
      generation: older.generation,
      had,
      ...(writtenAtMs !== undefined && { writtenAt: new Date(writtenAtMs).toISOString() }),
      copies: copies.map(({ host, generation, atMs }) => {
        return { hostName: hostNameOf(deps, host), generation, at: new Date(atMs).toISOString() };
      }),
    },
  };
}

/**
 * Describes this host's outdated state and the newer copies, with their times; undefined if the state is not outdated.
 */
export function olderText({ older }: DomainRow): string | undefined {
  if (older === undefined) return undefined;
  const writtenAtMs = older.writtenAt === undefined ? undefined : Date.parse(older.writtenAt);
  const copies = older.copies.map((copy) => ({ ...copy, host: copy.hostName, atMs: Date.parse(copy.at) }));
  return describeStates(
    { generation: older.generation, had: older.had, writtenAtMs, copies },
    (host) => host,
  );
}

export function olderStates({ domains }: { domains: readonly DomainRow[] }): StatusProblem[] {
  return domains.flatMap((row) => {
    const { name, hostName } = row;
    const text = olderText(row);
    if (text === undefined) return [];
    return {
      code: "DOMAIN_IN_DOUBT",
      isUrgent: true,
      domain: name,
      host: hostName,
      says: `${name} is not up to date on ${hostName}: ${text}`,
      remedy: `${toType`sojourn recover ${name}`} says how to choose a copy`,
    };
  });
}
