/**
 * Joins the control API's methods, which have a file for each subject. `Dispatcher` calls them, whether a request
 * came by the unix socket or by HTTP.
 */

import type { ApiHandlers } from "../contract/api.ts";
import { accessHandlers } from "./cluster/access-methods.ts";
import { allowHandlers } from "./cluster/allow-methods.ts";
import { clusterHandlers } from "./cluster/cluster-methods.ts";
import { hostHandlers } from "./cluster/host-methods.ts";
import { memberHandlers } from "./cluster/member-methods.ts";
import { operatorHandlers } from "./cluster/operator-methods.ts";
import { domainHandlers } from "./domains/domain-methods.ts";
import { readingHandlers } from "./domains/reading-methods.ts";
import { travellingHandlers } from "./domains/travelling-methods.ts";
import { courierHandlers } from "./export/courier-methods.ts";
import { restartHandlers } from "./failover/restart-methods.ts";
import { migrationHandlers } from "./migrations/migration-methods.ts";
import type { ApiParts } from "./parts.ts";
import { protectionHandlers } from "./replication/protection-methods.ts";
import { statusHandlers } from "./status/status-methods.ts";
import { backupHandlers } from "./trials/backup-methods.ts";
import { lastBackupHandlers } from "./trials/last-backups.ts";
import { restoreHandlers } from "./trials/restore-methods.ts";
import { trialHandlers } from "./trials/trial-methods.ts";
import { TriedCopies } from "./trials/tried-copies.ts";
import { withTypedNames } from "./typed-names.ts";

export function apiHandlers(parts: ApiParts): ApiHandlers {
  const own = { ...domainHandlers(parts), ...migrationHandlers(parts) };
  const tried = new TriedCopies(parts);
  const status = statusHandlers(parts, tried);
  return withTypedNames(parts, {
    ...hostHandlers(parts),
    ...memberHandlers(parts),
    ...clusterHandlers(parts),
    ...operatorHandlers(parts),
    ...own,
    ...travellingHandlers(parts, own),
    ...readingHandlers(parts, own),
    ...protectionHandlers(parts),
    ...courierHandlers(parts),
    ...restartHandlers(parts),
    ...allowHandlers(parts),
    ...backupHandlers(parts),
    ...restoreHandlers(parts, protectionHandlers(parts)),
    ...trialHandlers(parts, tried),
    ...status,
    ...lastBackupHandlers(parts, { ...own, ...status }),
    ...accessHandlers(parts),
  });
}
