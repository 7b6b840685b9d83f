/** All RPC methods of the daemon. Each subject has a file in `methods/`. */

import type { MethodDefinition } from "./method.ts";
import { backupScheduleMethods } from "./methods/backup-schedules.ts";
import { backupMethods } from "./methods/backups.ts";
import { checkMethods } from "./methods/checks.ts";
import { clusterMethods } from "./methods/cluster.ts";
import { consoleMethods } from "./methods/consoles.ts";
import { domainMethods } from "./methods/domains.ts";
import { drainMethods } from "./methods/drain.ts";
import { exportMethods } from "./methods/export.ts";
import { failoverMethods } from "./methods/failover.ts";
import { hostMethods } from "./methods/host.ts";
import { maintainMethods } from "./methods/maintain.ts";
import { migrationMethods } from "./methods/migrations.ts";
import { networkMethods } from "./methods/networks.ts";
import { replicationMethods } from "./methods/replication.ts";
import { statusMethods } from "./methods/status.ts";
import { trialMethods } from "./methods/trials.ts";

export const METHODS = {
  ...backupMethods,
  ...backupScheduleMethods,
  ...checkMethods,
  ...clusterMethods,
  ...consoleMethods,
  ...exportMethods,
  ...domainMethods,
  ...drainMethods,
  ...hostMethods,
  ...maintainMethods,
  ...migrationMethods,
  ...networkMethods,
  ...replicationMethods,
  ...failoverMethods,
  ...statusMethods,
  ...trialMethods,
};

type Method = keyof typeof METHODS;

export const API_METHODS = Object.keys(METHODS) as readonly Method[];

export function isApiMethod(method: string): method is Method {
  return Object.hasOwn(METHODS, method);
}

/** Whether the daemon forwards this method without the help of its handler. Only such a method takes `onHost`. */
export function isForwardedByContract(method: Method): boolean {
  const to = methodOf(method).forwarded?.to;
  return to === "owner" || to === "named";
}

/** Returns an RPC method's definition with all optional fields in its type, for code that treats all methods alike. */
export function methodOf(method: Method): MethodDefinition {
  return METHODS[method];
}
