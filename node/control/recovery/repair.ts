/**
 * `sojourn repair`: runs LevelDB's repair on a damaged metadata folder, and makes its result safe.
 *
 * The repaired records may be outdated: a VM that was handed over may look owned. So this host owns no VM after a
 * repair. Frozen and running guests stay as they are. A VM runs here again only after `recover --adopt`, and never if
 * another host claims it.
 */

import { randomUUID } from "node:crypto";
import { toType } from "../../../protocol/command-text.ts";
import { repaired } from "../../../protocol/failover/guard.ts";
import { OWN_END_KEPT_MS } from "../../../protocol/points/kept.ts";
import { NOBODY } from "../../../protocol/recovery.ts";
import { SpaceReserve } from "../../../storage/files/space-reserve.ts";
import { LevelMetadata, type Metadata } from "../../../storage/metadata/metadata.ts";
import {
  finishRepair,
  isRepairUnfinished,
  repairMetadata,
} from "../../../storage/metadata/metadata-repair.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { keyFile } from "../../config/data-folder.ts";
import { hostPaths } from "../../config/host-paths.ts";
import { NodeError } from "../../errors/errors.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import { loadIdentity } from "../../transport/identity.ts";

export type RepairReport = {
  /** The folder that holds a copy of the data as it was before the repair. */
  copy: string;
  /**
   * Names of the VMs that this host owned before the repair, and no longer owns. Names that could not be read are
   * missing.
   */
  domains: readonly string[];
  /** The database keys of the records that cannot be read. All other records are intact. */
  unreadable: readonly string[];
};

const REASON = "the journal was repaired, and may be out of date";

/**
 * Repairs the metadata in the data folder. Run it only while no daemon runs. Throws HOST_KEY_…, DATA_FOLDER_…, and
 * USAGE for a folder that holds no host. `beforeDisown` gets each VM that this host gives up, and the paths of its
 * disks.
 */
export async function repairHost(
  dataDir: string,
  beforeDisown?: (record: DomainRecord, disks: readonly string[]) => Promise<void>,
): Promise<RepairReport> {
  const identity = await loadIdentity(keyFile(dataDir));
  if (identity === undefined)
    throw new NodeError("USAGE", { reason: `${dataDir} is not a host's data folder: it has no host key` });
  const { metadata: folder, reserve } = hostPaths(dataDir);
  try {
    // Free the disk space that the host keeps in reserve, because the repair copies the folder first. The
    // daemon reserves it again.
    await new SpaceReserve(folder, reserve).free();
    const { copy } = await repairMetadata(folder);
    const metadata = await LevelMetadata.open({ folder });
    try {
      await metadata.guards.doubt((record) => repaired(record, identity.hostId));
      const unreadable = (await metadata.verify()).map(({ key }) => key);
      const owned = (await metadata.domains.list()).filter(({ owner }) => owner === identity.hostId);
      const whose = { host: identity.hostId, reason: REASON };
      for (const record of owned) {
        // A damaged disk record must not stop the repair: `unreadable` names it.
        const vbds = await metadata.vbds.list(record.id).catch(() => []);
        const disks = vbds.map(({ path }) => path);
        await beforeDisown?.(record, disks);
        await disown(metadata, record, whose);
      }
      await finishRepair(folder);
      return { copy, domains: owned.map(({ name }) => name), unreadable };
    } finally {
      await metadata.close();
    }
  } catch (error) {
    throw nodeErrorOf(error);
  }
}

/** Throws DATA_FOLDER_CORRUPT until a repair that has begun is finished: the host may still own VMs and votes. */
export async function refuseUnfinishedRepair(dataDir: string): Promise<void> {
  if (!(await isRepairUnfinished(hostPaths(dataDir).metadata))) return;
  const repair = toType`sojourn repair --data-dir ${dataDir}`;
  throw new NodeError("DATA_FOLDER_CORRUPT", {
    reason: `the repair of ${dataDir} has not finished, so a VM could run twice. If it was interrupted, run ${repair} again. If it keeps failing, restore the folder from a backup, and repair that`,
  });
}

/**
 * Marks the VM as owned by no host, and raises its generation, the number that normally grows with each move. This
 * host's copy stays, as a replica of the generation before. It counts as a last state (POINTS.md §22.7): another host
 * may have adopted the VM, and lack the last writes.
 */
export async function disown(
  metadata: Metadata,
  record: DomainRecord,
  { host, reason }: { host: string; reason: string },
): Promise<void> {
  const { id, generation, guestGeneration = generation } = record;
  const nowMs = Date.now();
  const newest = { generation, atMs: nowMs, ownEndUntilMs: nowMs + OWN_END_KEPT_MS };
  const replica = { domain: id, host, generation, updatedAt: nowMs, state: "whole", reason } as const;
  const entries = (await metadata.journal.list()).filter(
    ({ domain, role }) => domain === id && role === "source",
  );
  await metadata.journal.commit({
    // Remove the records of unfinished migrations: because of them, the daemon could let the VM run again.
    journalRemoved: entries.map(({ record: { migration } }) => migration),
    // `guestGeneration` remembers the old generation: a guest that still runs has that number in the names of its
    // disks.
    domain: { ...record, owner: NOBODY, generation: generation + 1, state: "away", guestGeneration },
    replicas: [replica],
    point: { domain: id, labelledAt: nowMs, source: host, state: randomUUID(), whole: { generation } },
    keptPoints: { domain: id, keep: 1, newest, older: [] },
  });
}
