/** The real gate, for tests of code that needs no other part of a host. */

import type { HostPaths } from "../../../../../../node/config/host-paths.ts";
import { Gate, type WithGate } from "../../../../../../node/data/domains/disks/gate/gate.ts";
import type { Managed } from "../../../../../../node/data/domains/disks/gate/own-copies.ts";
import { HostSums } from "../../../../../../node/data/domains/disks/host-sums.ts";
import { systemClock } from "../../../../../../node/system/clock.ts";
import { NO_LOG } from "../../../../../../node/system/log.ts";
import { OpenUndoLogs } from "../../../../../../storage/logs/open-undo-logs.ts";
import type { Metadata } from "../../../../../../storage/metadata/metadata.ts";

type Host = {
  self: string;
  metadata: Metadata;
  paths: HostPaths;
  hypervisors?: ReadonlyMap<string, Managed>;
};

export function withGate<Given extends Host>(host: Given): Given & WithGate {
  const undoLogs = new OpenUndoLogs();
  const common = { hostName: host.self, clock: systemClock, log: NO_LOG, hypervisors: new Map() };
  const gate = new Gate({ ...common, ...host, undoLogs, sums: new HostSums(host, undoLogs) });
  return { ...host, domains: { vbds: { gate } } };
}
