/** Decides whether a VM can leave this host now, and in which state it travels. */

import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { NodeError } from "../../../errors/errors.ts";
import { isOff } from "../../../hypervisors/hypervisor.ts";
import { refuseOpenElsewhere } from "../../domains/disks/vbd-users.ts";
import type { OutgoingDeps } from "./outgoing-deps.ts";

/** Journal phases in which a guest may be frozen by its migration. */
const FROZEN: ReadonlySet<string> = new Set(["begun", "handed-over", "prepared", "owner"]);

/**
 * Returns the VM's record with its present state (running, paused or off) and the present sizes of its disks. The
 * caller holds the VM's lock. Throws DOMAIN_STATE, HYPERVISOR_IMMOVABLE, VBD_RESIZED, and VBD_BUSY if another program
 * has a disk of a VM open that is off.
 */
export async function movable(
  { domains, metadata }: Pick<OutgoingDeps, "domains" | "metadata">,
  record: DomainRecord,
): Promise<DomainRecord> {
  const { id } = record;
  const hypervisor = domains.hypervisor(record.hypervisor);
  const { state, isSilent } = await hypervisor.status(id);
  if (isOff(state) && !isSilent) {
    // QEMU outlives a guest that has powered off or panicked. This makes it close the files.
    if (hypervisor.manager === undefined) await domains.beginLastWindow(id);
    for (const { name, path } of await domains.vbds.vbdsOf(record))
      await refuseOpenElsewhere(path, { vbd: `${record.name}/${name} (${path})` });
    const hasCrashed = state === "crashed" || record.state === "crashed";
    return {
      ...(await domains.survey(await domains.fit(record))),
      state: hasCrashed ? "crashed" : "stopped",
    };
  }
  // A suspended VM was paused by its operator, unless a migration has frozen it.
  const entries = await metadata.journal.list();
  const isFrozen = entries.some(({ domain, record: { phase } }) => domain === id && FROZEN.has(phase));
  const isPaused = state === "suspended" && hypervisor.movesPaused === true && !isFrozen;
  if (state !== "running" && !isPaused)
    throw new NodeError("DOMAIN_STATE", { domain: record.name, state, wanted: "running" });
  const surveyed = await domains.survey(await domains.fit(record));
  await hypervisor.compatibility?.refuseBlocked?.(id);
  return { ...surveyed, state: isPaused ? "suspended" : "running" };
}
