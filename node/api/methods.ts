/**
 * Joins the control API's methods, which have a file for each subject. `Dispatcher` calls them, whether a request
 * came by the unix socket or by HTTP.
 */

import type { ApiHandlers } from "../contract/api.ts";
import { afterBackupHandler } from "./backups/after-backup.ts";
import { backupHandlers } from "./backups/backup-methods.ts";
import { BackupRuns } from "./backups/backup-runs.ts";
import { folderBackupHandlers } from "./backups/folder-backups.ts";
import { type LastBackups, lastBackupHandlers } from "./backups/last-backups.ts";
import { restoreHandlers } from "./backups/restore-methods.ts";
import { noticingContinued, scheduleHandlers } from "./backups/schedule-methods.ts";
import { checkHandlers } from "./checks/check-methods.ts";
import { accessHandlers } from "./cluster/access-methods.ts";
import { allowHandlers } from "./cluster/allow-methods.ts";
import { clusterHandlers } from "./cluster/cluster-methods.ts";
import { hostHandlers } from "./cluster/host-methods.ts";
import { Inventories } from "./cluster/inventories.ts";
import { memberHandlers } from "./cluster/member-methods.ts";
import { operatorHandlers } from "./cluster/operator-methods.ts";
import { consoleHandlers } from "./consoles/console-methods.ts";
import type { ApiDeps } from "./deps.ts";
import { domainHandlers } from "./domains/domain-methods.ts";
import { rowOf } from "./domains/domain-rows.ts";
import { readingHandlers } from "./domains/reading-methods.ts";
import { travellingHandlers } from "./domains/travelling-methods.ts";
import { drainHandlers } from "./drain/drain-methods.ts";
import { exportHandlers } from "./export/export-methods.ts";
import { failoverHandlers } from "./failover/failover-methods.ts";
import { withForwarding } from "./forwarding.ts";
import { ClusterHealth } from "./health/cluster-health.ts";
import { knownCheckHandlers, OwnChecks } from "./health/known-checks.ts";
import { labelHandlers } from "./labels/label-methods.ts";
import { withDrainNotices, withRules } from "./labels/ruled-migrations.ts";
import { maintainHandlers, sparingServicedHosts } from "./maintain/maintain-methods.ts";
import { migrationHandlers } from "./migrations/migration-methods.ts";
import { withCards } from "./networks/domain-cards.ts";
import { networkHandlers } from "./networks/network-methods.ts";
import { CopyCensus } from "./replication/copy-census.ts";
import { replicationHandlers } from "./replication/replication-methods.ts";
import { toldReplicaHandlers } from "./replication/told-replicas.ts";
import { statusHandlers } from "./status/status-methods.ts";
import { trialHandlers } from "./trials/trial-methods.ts";
import { TriedCopies } from "./trials/tried-copies.ts";
import { withTypedNames } from "./typed-names.ts";

function forwardingWithTypedNames(deps: ApiDeps, own: ApiHandlers): ApiHandlers {
  return withTypedNames(deps, withForwarding(deps, own));
}

export function apiHandlers(deps: ApiDeps, backups: LastBackups): ApiHandlers {
  const own = sparingServicedHosts(deps, {
    ...withDrainNotices(deps, withCards(deps, domainHandlers(deps))),
    ...withRules(deps, migrationHandlers(deps)),
  });
  const travelling = travellingHandlers(deps, own);
  const health = new ClusterHealth(deps);
  const tried = new TriedCopies(deps, () => health.refresh());
  const checks = new OwnChecks(deps);
  const inventories = new Inventories(deps);
  const status = statusHandlers(deps, { tried, health, checks, backups, inventories });
  const census = new CopyCensus(deps);
  const withReplicas = toldReplicaHandlers(
    deps,
    { health, census },
    { ...own, ...replicationHandlers(deps) },
  );
  const withBackups = lastBackupHandlers(deps, backups, {
    ...own,
    ...travelling,
    ...withReplicas,
    ...status,
  });
  const { places } = backups;
  const steps = { ...backupHandlers(deps), ...withBackups, "after-backup": afterBackupHandler(deps, places) };
  const runs = new BackupRuns(deps, places, steps);
  deps.runWhileUp(runs);
  return forwardingWithTypedNames(deps, {
    ...hostHandlers(deps),
    ...memberHandlers(deps, inventories),
    ...clusterHandlers(deps, health),
    ...operatorHandlers(deps),
    ...own,
    ...travelling,
    ...readingHandlers(deps, own),
    ...replicationHandlers(deps),
    ...networkHandlers(deps),
    ...exportHandlers(deps),
    ...failoverHandlers(deps, rowOf),
    ...allowHandlers(deps),
    ...labelHandlers(deps),
    ...drainHandlers(deps),
    ...steps,
    ...folderBackupHandlers(deps, steps),
    ...scheduleHandlers(deps, { places, runs, backups }),
    ...consoleHandlers(deps),
    ...checkHandlers(deps),
    ...restoreHandlers(deps, replicationHandlers(deps)),
    ...trialHandlers(deps, tried),
    ...status,
    ...census.handlers(),
    ...withReplicas,
    ...withBackups,
    "backup-news": noticingContinued(deps, places, withBackups["backup-news"]),
    ...knownCheckHandlers({ checks, health }, { ...withReplicas, ...withBackups, ...checkHandlers(deps) }),
    ...accessHandlers(deps),
    ...maintainHandlers(deps),
  });
}
