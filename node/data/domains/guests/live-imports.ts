/** Finishes or undoes the take-overs of running guests that the daemon's end has interrupted: see `LiveImport`. */

import { rm } from "node:fs/promises";
import { messageOf, quietly } from "../../../../protocol/errors.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { NodeError } from "../../../errors/errors.ts";
import type { Hypervisor, LiveImport } from "../../../hypervisors/hypervisor.ts";
import type { HostVbds, HostVbdsDeps } from "../disks/host-vbds.ts";

type Deps = Pick<HostVbdsDeps, "metadata" | "paths" | "hypervisors" | "log"> & { vbds: HostVbds };

/**
 * Throws HYPERVISOR_FAILED while the VM's take-over is unfinished. Its original may run, or be resumed by the next
 * daemon, so no other guest may write to the disks.
 */
export function refuseHalfImported({ liveImport }: Hypervisor, { id, name }: DomainRecord): void {
  // A damaged list must not keep every VM from starting. `settleLiveImports` logs it, and resumes nothing.
  if (!quietly(() => liveImport?.unfinished().includes(id))) return;
  const reason = `${name} was not fully taken over from xl; \`systemctl restart sojourn\` finishes or undoes that`;
  throw new NodeError("HYPERVISOR_FAILED", { reason });
}

/** Never rejects. */
export async function settleLiveImports(deps: Deps): Promise<void> {
  const report = (error: unknown): void =>
    deps.log.error("an interrupted `create` of a running VM could not be finished or undone", {
      reason: messageOf(error),
    });
  for (const { liveImport } of deps.hypervisors.values()) {
    if (liveImport === undefined) continue;
    try {
      for (const id of liveImport.unfinished()) await settle(deps, liveImport, id).catch(report);
    } catch (error) {
      report(error);
    }
  }
}

async function settle(
  { metadata, paths, vbds, log }: Deps,
  liveImport: LiveImport,
  id: string,
): Promise<void> {
  const record = await metadata.domains.get(id);
  if (record !== undefined && (await liveImport.canFinish(id))) {
    if (record.state === "running") await vbds.open(record);
    await liveImport.finish(id);
    log.info("an interrupted `create` of a running VM was finished", { domain: id });
    return;
  }
  await metadata.domains.remove(id, { sync: true });
  await liveImport.undo(id);
  await rm(paths.domainFolder(id), { recursive: true, force: true });
  log.warn("an interrupted `create` of a running VM was undone", { domain: id });
}
