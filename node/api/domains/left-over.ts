/**
 * Lists and deletes left-over files: files of VMs that are still on this host, although it does not use them any more.
 */

import type { Api, LeftOver } from "../../contract/api.ts";
import { withHostNames } from "../../control/peers/host-names.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf, type Names } from "../names.ts";

type Deps = Names & Pick<ApiDeps, "metadata" | "placements" | "data">;

/** Lists the left-over files of one VM, or of all VMs. Throws DOMAIN_UNKNOWN, DOMAIN_AMBIGUOUS. */
export async function leftOver(deps: Deps, query?: string): Promise<LeftOver[]> {
  const { metadata, placements, data } = deps;
  const rows: LeftOver[] = [];
  for (const file of await data().domains.leftOver()) {
    const name = (await metadata.domains.get(file.domain))?.name ?? placements.view(file.domain)?.claim.name;
    rows.push(withHostNames({ ...file, name: name ?? file.domain }, (host) => hostNameOf(deps, host)));
  }
  if (query === undefined) return rows;
  const named = rows.filter(({ domain, name }) => domain === query || name === query);
  // A VM's name is not the beginning of another VM's id, even if that VM has no left-over files.
  const isName = named.length > 0 || (await metadata.domains.list()).some(({ name }) => name === query);
  const found = isName ? named : rows.filter(({ domain }) => domain.startsWith(query));
  const ids = [...new Set(found.map(({ domain }) => domain))];
  if (ids.length > 1) throw new NodeError("DOMAIN_AMBIGUOUS", { query, matches: ids });
  // If the VM exists and has no left-over files, return an empty list, not an error.
  if (ids.length === 0 && (await metadata.domains.find(query)) === undefined) {
    throw new NodeError("DOMAIN_UNKNOWN", { query });
  }
  return found;
}

export async function removeLeftOver(deps: Deps, query: string): Promise<Api["remove-left-over"]["result"]> {
  const [first] = await leftOver(deps, query);
  if (first === undefined) return { removed: [], left: [] };
  const { removed, left } = await deps.data().domains.removeLeftOver(first.domain);
  const rows = removed.map((file) => ({ ...file, name: first.name }));
  return { removed: withHostNames(rows, (host) => hostNameOf(deps, host)), left };
}
