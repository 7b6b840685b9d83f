/** Finds the VMs of other hosts whose replicas a host keeps. */

import type { DomainRow, HostRow } from "../contract/api.ts";

/** `rows`: the result of `list`. If a VM's host does not answer, its last published replicas count. */
export function replicatedTo(
  { host, hostName }: Pick<HostRow, "host" | "hostName">,
  rows: readonly DomainRow[],
): DomainRow[] {
  const isKept = ({ protection, replicas, state }: DomainRow): boolean =>
    protection?.some((copy) => copy.host === host) ??
    (state === "unknown" && replicas.some((copy) => copy.hostName === hostName && copy.kind === "replica"));
  return rows
    .filter((row) => row.host !== host && row.state !== "gone" && isKept(row))
    .sort((a, b) => (a.name < b.name ? -1 : 1));
}
