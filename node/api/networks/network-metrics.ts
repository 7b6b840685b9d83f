/** The metrics of the cluster's networks, and of this host's links. */

import type { MetricFamily } from "../../contract/api.ts";
import type { LinkCounts } from "../../control/switch/link-plan.ts";
import type { ApiDeps } from "../deps.ts";
import { counter, gauge } from "../metric-family.ts";
import { hostNameOf } from "../names.ts";
import { isCutOff } from "./network-problems.ts";
import { networkRows } from "./network-rows.ts";

const DROPS = { late: "lateFrames", stale: "staleFrames", flood: "floodFrames" } as const;

export function networkFamilies(deps: ApiDeps): MetricFamily[] {
  // Skip another network with the same name as this host's: two series must not have the same labels.
  const ours = networkRows(deps).filter(({ id }) =>
    deps.networks.records.own().parts.some((part) => part.id === id),
  );
  const links = ours.flatMap(({ id, name }) =>
    deps.networks
      .links(id)
      .map((link) => ({ ...link, labels: { network: name, peer: hostNameOf(deps, link.peer) } })),
  );
  const counted = (field: keyof LinkCounts) =>
    links.map(({ labels, counts }) => [labels, counts?.[field]] as const);
  return [
    gauge(
      "network_cut_off",
      "1 if a VM on the network is cut off from its LAN, or from the outside",
      ours.map((network) => [{ network: network.name }, Number(isCutOff(network))]),
    ),
    gauge(
      "network_link_up",
      "0 if this host's link to that host is down",
      links.map(({ labels, state }) => [labels, Number(state !== "down")]),
    ),
    counter("network_link_sent_bytes", "since the link was connected", counted("sentBytes")),
    counter("network_link_received_bytes", "since the link was connected", counted("receivedBytes")),
    counter(
      "network_link_dropped_frames",
      "late: the link was too slow; stale: from an old copy of a VM; flood: too many broadcasts",
      Object.entries(DROPS).flatMap(([why, field]) =>
        counted(field).map(([labels, count]) => [{ ...labels, why }, count] as const),
      ),
    ),
  ];
}
