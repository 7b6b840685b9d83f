/** Says which hosts have a VM or a copy of it. */

import { copiesOf } from "../../../storage/metadata/known-copies.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { Holders } from "../../ipc/check-side.ts";
import type { HostPlacements } from "./host-placements.ts";

type Deps = {
  self: string;
  metadata: Metadata;
  placements: Pick<HostPlacements, "find">;
  membership: { isMember(host: string): boolean };
};

/** Returns the VM's owner and the hosts with a copy or a schedule, without former members. A removed VM has no owner. */
export async function holdersOf(
  { self, metadata, placements, membership }: Deps,
  domain: string,
): Promise<Holders> {
  const record = await metadata.domains.get(domain);
  const claim = placements.find(domain)?.claim;
  const isHere = record?.owner === self;
  const isClaimNewer = !isHere && claim !== undefined && claim.generation >= (record?.generation ?? 0);
  const { host: owner, state } = isClaimNewer ? claim : { host: record?.owner, state: record?.state };
  const replications = isHere ? await metadata.replications.list(domain) : [];
  const copies = isHere
    ? copiesOf(await metadata.replicas.list(domain), replications)
    : (claim?.replicas ?? []);
  // A replica whose point is forgotten still has its files, and perhaps blocks that a check has kept aside.
  const awaited = replications.filter(({ everyMs }) => everyMs !== undefined).map(({ host }) => host);
  const all = new Set([
    ...(owner === undefined ? [] : [owner]),
    ...copies.map(({ host }) => host),
    ...awaited,
  ]);
  const hosts = [...all].filter((host) => host === self || membership.isMember(host));
  return {
    owner: hosts.find((host) => host === owner && state !== "gone"),
    hosts,
    scheduled: hosts.filter((host) => awaited.includes(host)),
  };
}
