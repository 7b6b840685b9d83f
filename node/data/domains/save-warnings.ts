/** The warnings about a VM that is saved although a part of it is left out. */

import { unsavedDisks, unsavedParts } from "../../../protocol/unsaved-disks.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { DomainRow } from "../../contract/api.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import { HypervisorError } from "../../hypervisors/errors.ts";

export type SaveWarning = NonNullable<DomainRow["saveWarnings"]>[number];

/**
 * Returns the warning for a VM that was saved although it cannot migrate. `obstacle`: the error with which a migration
 * of the VM is refused.
 */
export function saveWarningOf(saved: DomainRecord, obstacle: unknown): SaveWarning {
  const { reason, remedy } = obstacleOf(obstacle);
  const unsaved = unsavedDisks(saved);
  const parts = unsavedParts(saved).join(", ") || "the settings that keep it here";
  const says =
    unsaved.length > 0
      ? `${saved.name} is saved without its ${unsaved.length === 1 ? "disk" : "disks"} ${unsaved.join(", ")}: ${reason}`
      : `${saved.name} cannot migrate, so its disks are saved without ${parts}: ${reason}`;
  return { says, ...(remedy !== undefined && { remedy }), lacksDisk: unsaved.length > 0 };
}

export function warningText({ says, remedy }: SaveWarning): string {
  return remedy === undefined ? says : `${says}; ${remedy}`;
}

/** Returns an error's reason and remedy, without the words that fit only a migration. */
export function obstacleOf(error: unknown): { reason: string; remedy: string | undefined } {
  if (error instanceof HypervisorError && error.detail.code === "HYPERVISOR_IMMOVABLE") return error.detail;
  const { message, remedy } = nodeErrorOf(error);
  return { reason: message, remedy };
}
