/** The control API's methods that are about this host's daemon itself. */

import { PROTOCOL_VERSION } from "../../../protocol/limits.ts";
import type { ApiHandlers, HostInfo } from "../../contract/api.ts";
import { VERSION } from "../../version.ts";
import type { ApiParts } from "../parts.ts";

/** How many entries of the audit log `audit` returns if the user does not say. */
const LAST_CHANGES = 50;

type Methods = "info" | "audit" | "arm-fault" | "stop-daemon" | "host-stopping";

export function hostHandlers(parts: ApiParts): Pick<ApiHandlers, Methods> {
  return {
    info: () => hostInfo(parts),
    audit: ({ last = LAST_CHANGES, ...wish }) => parts.audit.read({ ...wish, last }),
    "arm-fault": async ({ point, action }) => {
      await parts.data().armFault(action === "" ? point : `${point}:${action}`);
      return { armed: true };
    },
    "host-stopping": (_, { signal }) => {
      parts.shutdown.lastsUntil(signal);
      return {};
    },
    "stop-daemon": () => {
      parts.stop();
      return { stopping: true };
    },
  };
}

async function hostInfo(parts: ApiParts): Promise<HostInfo> {
  const { self, hostName, metadata } = parts;
  const { id: cluster } = parts.cluster;
  return {
    host: self,
    hostName,
    version: VERSION,
    protocolVersion: PROTOCOL_VERSION,
    pid: process.pid,
    startedAt: new Date(parts.startedAtMs).toISOString(),
    dataDir: parts.dataDir,
    ...(cluster === undefined ? {} : { cluster }),
    addresses: parts.addresses(),
    hypervisors: await parts.hypervisors(),
    domains: (await metadata.domains.list()).filter(({ owner }) => owner === self).length,
    migrationsAtOnceMax: parts.migrationsAtOnceMax,
  };
}
