/** Every action of a week. A new feature adds its commands to a file in `actions/`, or a new file to this list. */

import type { Action } from "./action.ts";
import { BACKUP_SCHEDULE_ACTIONS } from "./actions/backup-schedules.ts";
import { BACKUP_ACTIONS } from "./actions/backups.ts";
import { BYSTANDER_ACTIONS } from "./actions/bystanders.ts";
import { CHECK_ACTIONS, SCHEDULED_CHECK_ACTIONS } from "./actions/checks.ts";
import { DAMAGE_ACTIONS } from "./actions/damage.ts";
import { FAILOVER_ACTIONS } from "./actions/failover.ts";
import { FIRE_ACTIONS } from "./actions/fires.ts";
import { HANGING_ACTIONS } from "./actions/hanging.ts";
import { HOST_ACTIONS } from "./actions/hosts.ts";
import { LOSS_ACTIONS } from "./actions/losses.ts";
import { MAINTENANCE_ACTIONS } from "./actions/maintenance.ts";
import { MISHAP_ACTIONS } from "./actions/mishaps.ts";
import { RELEASE_ACTIONS } from "./actions/release.ts";
import { REPLICATION_ACTIONS } from "./actions/replication.ts";
import { RESTORE_ACTIONS } from "./actions/restore.ts";
import { VM_ACTIONS } from "./actions/vm.ts";

export const ACTIONS: readonly Action[] = [
  ...VM_ACTIONS,
  ...REPLICATION_ACTIONS,
  ...BACKUP_ACTIONS,
  ...RESTORE_ACTIONS,
  ...FAILOVER_ACTIONS,
  ...HOST_ACTIONS,
  ...RELEASE_ACTIONS,
  ...LOSS_ACTIONS,
  ...CHECK_ACTIONS,
  ...DAMAGE_ACTIONS,
  ...SCHEDULED_CHECK_ACTIONS,
  ...BYSTANDER_ACTIONS,
  ...MISHAP_ACTIONS,
  ...MAINTENANCE_ACTIONS,
  ...HANGING_ACTIONS,
  ...FIRE_ACTIONS,
  ...BACKUP_SCHEDULE_ACTIONS,
];
