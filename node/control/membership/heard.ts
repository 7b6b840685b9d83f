/**
 * Lists this host's view of each other member: status, round-trip time and last contact. Any member may ask for this
 * list, to find broken links in the cluster.
 */

import type { Heard } from "../peers/host-requests.ts";
import type { HostMembership } from "./host-membership.ts";

export function heardBy(membership: Pick<HostMembership, "views">): Heard[] {
  const now = performance.now();
  return membership.views().map(({ host, status, rttMs, heardAtMs }) => ({
    host,
    status,
    ...(rttMs !== undefined && { roundTripMs: rttMs }),
    ...(heardAtMs !== undefined && { heardSecondsAgo: Math.max(0, (now - heardAtMs) / 1000) }),
  }));
}
