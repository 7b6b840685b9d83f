/** The control API's methods that are about this host's daemon itself. */

import { PROTOCOL_VERSION } from "../../../protocol/limits.ts";
import type { ApiHandlers, HostInfo } from "../../contract/api.ts";
import { VERSION } from "../../version.ts";
import type { ApiDeps } from "../deps.ts";

/** How many entries of the audit log `audit` returns if the user does not say. */
const LAST_CHANGES = 50;

type Methods = "info" | "audit" | "arm-fault" | "send-points" | "stop-daemon" | "host-stopping";

export function hostHandlers(deps: ApiDeps): Pick<ApiHandlers, Methods> {
  return {
    info: () => hostInfo(deps),
    audit: ({ last = LAST_CHANGES, ...request }) => deps.audit.read({ ...request, last }),
    "arm-fault": async ({ point, action }) => {
      await deps.data().armFault(action === "" ? point : `${point}:${action}`);
      return { armed: true };
    },
    "send-points": async ({ domain }) => {
      const { replication } = deps.data();
      for (const host of await replication.replicaHosts(domain))
        await replication.copyAhead(domain, { host, name: deps.peers.nameOf(host) });
      return {};
    },
    "host-stopping": (_, { signal }) => {
      deps.shutdown.lastsUntil(signal);
      return {};
    },
    "stop-daemon": () => {
      deps.stop();
      return { stopping: true };
    },
  };
}

async function hostInfo(deps: ApiDeps): Promise<HostInfo> {
  const { self, hostName, metadata } = deps;
  const { id: cluster } = deps.cluster;
  return {
    host: self,
    hostName,
    version: VERSION,
    protocolVersion: PROTOCOL_VERSION,
    pid: process.pid,
    startedAt: new Date(deps.startedAtMs).toISOString(),
    dataDir: deps.dataDir,
    ...(cluster === undefined ? {} : { cluster }),
    addresses: deps.addresses(),
    hypervisors: await deps.hypervisors(),
    domains: await metadata.domains.countOwnedBy(self),
    migrationsAtOnceMax: deps.migrationsAtOnceMax,
  };
}
