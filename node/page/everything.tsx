/**
 * Shows where every VM is. In a small cluster this is a table with all VMs; in a large one, a list that the user can
 * search.
 */

import type { DomainRow, MemberRow, Status } from "../contract/api.ts";
import type { List } from "./client.ts";
import { sought } from "./find.tsx";
import type { Moves } from "./moving.tsx";
import { useLatest, useResource } from "./resources.ts";
import { Waiting } from "./states.tsx";
import { AsText, agedHosts, ROWS_MAX, Where } from "./where.tsx";

/**
 * If the cluster has more VMs or hosts than these, the daemon does the search. Loading the whole list would take too
 * long.
 */
const DOMAINS_MAX = 500;
const HOSTS_MAX = 64;

type EverythingProps = { counts: Status["counts"]; moves: Moves };

export function Everything({ counts, moves }: EverythingProps) {
  const isLarge = counts.domains > DOMAINS_MAX || counts.hosts > HOSTS_MAX;
  return isLarge ? <Searched moves={moves} /> : <Whole moves={moves} />;
}

function Whole({ moves }: { moves: Moves }) {
  const domains = useResource<List<DomainRow>>(`/domains?limit=${DOMAINS_MAX}`);
  const hosts = useResource<List<MemberRow>>(`/hosts?limit=${HOSTS_MAX}`);
  if (domains.value === undefined || hosts.value === undefined) return <Waiting known={domains} />;
  return <Where domains={domains.value.items} hosts={agedHosts(hosts)} moves={moves} />;
}

function Searched({ moves }: { moves: Moves }) {
  const find = sought.value;
  const known = useLatest<List<DomainRow>>(
    `/domains?limit=${ROWS_MAX}${find === "" ? "" : `&find=${encodeURIComponent(find)}`}`,
  );
  if (known.value === undefined) return <Waiting known={known} />;
  const { items, total = items.length } = known.value;
  if (items.length === 0) return <p class="quiet">No VM and no host has “{find}” in its name.</p>;
  return (
    <>
      <p class="quiet">
        {items.length < total ? `The first ${items.length} of ${total}. ` : ""}Find takes a part of a VM's or
        a host's name.
      </p>
      <AsText rows={items} moves={moves} />
    </>
  );
}
