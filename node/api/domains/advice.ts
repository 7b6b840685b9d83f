/** The advice that `show` gives about a VM: what is safe to do now, and what is not. */

import { toType } from "../../../protocol/command-text.ts";
import { OWN_END_KEPT_MS } from "../../../protocol/points/kept.ts";
import { NOBODY } from "../../../protocol/recovery.ts";
import { presentAmong } from "../../../storage/files/hanging-disks.ts";
import type { HistoryRecord } from "../../../storage/metadata/records.ts";
import type { DomainRow } from "../../contract/api.ts";
import type { DomainReport } from "../../ipc/data-side.ts";
import { olderText } from "./older-rows.ts";

/**
 * Returns a warning about the VM that the user must not overlook, such as a conflict over who owns it; undefined if
 * there is none. `points`: the names of the recovery points that this host keeps, if they are known.
 */
export async function alarmOf(
  row: DomainRow,
  {
    newest,
    isMine,
    points,
  }: { newest: HistoryRecord | undefined; isMine: boolean; points?: readonly string[] | undefined },
): Promise<string | undefined> {
  const { conflict, name } = row;
  const older = olderText(row);
  if (older !== undefined)
    return `OLDER STATE: ${older}; ${toType`sojourn recover ${name}`} says how to choose a copy`;
  if (conflict !== undefined) {
    const claims = conflict
      .map(({ hostName, generation }) => `${hostName} generation ${generation}`)
      .join(", ");
    return `CONFLICT: ${claims}; neither copy is changed; ${toType`sojourn recover ${name}`} says how to settle it`;
  }
  // A migration back to this host adds no record to this host's history, so the `fenced` record may still be the
  // newest. Ignore it if this host owns the VM again.
  if (newest?.outcome !== "fenced" || isMine) return undefined;
  const { files, point } = JSON.parse(newest.figures) as { files: readonly string[]; point?: string };
  if (point !== undefined) {
    const isDeleted = points !== undefined && !points.includes(point);
    if (isDeleted || Date.now() - newest.endedAt > OWN_END_KEPT_MS) return undefined;
    return `FENCED: another host adopted the VM while it was here; what this host had then is kept for a week as point ${point}, which ${toType`sojourn points ${name}`} lists`;
  }
  const kept = await presentAmong(files);
  if (files.length > 0 && kept.length === 0) return undefined;
  return `FENCED: another host adopted the VM while it was here; what this host wrote since is kept as ${kept.join(", ")}`;
}

/** Tells the user where the VM's only valid copy is, and which step is safe next. */
export function adviceOf(
  row: DomainRow,
  {
    isMine,
    hypervisor,
    seen,
    ownerName,
    wasOff,
  }: {
    isMine: boolean;
    hypervisor: string;
    seen: DomainReport | undefined;
    ownerName: string;
    /** The VM was off when it left this host. */
    wasOff: boolean;
  },
): string {
  if (row.restarting) {
    return "this host's data process is restarting, so this state comes from the journal; run this again in a moment";
  }
  if (row.waitsForDisk) {
    return "this host waits for a disk that is frozen or hangs, so this state comes from the journal; the VM goes on when the disk does";
  }
  if (isMine && row.hangingDisks !== undefined)
    return `${row.hangingDisks[0]?.path} does not answer; the VM goes on when that disk does`;
  if (row.restart !== undefined && ["cut-off", "electing", "restarting"].includes(row.restart.state))
    return "it has automatic failover: neither start it nor resume its guest by hand, or it may run twice";
  if (row.state === "undecided" && !isMine) {
    return `it was handed over to ${ownerName}, which has not confirmed yet; it is ${wasOff ? "off" : "frozen"} here and must not be started by hand`;
  }
  if (seen?.incoming === "prepared") {
    return "a complete copy waits here, suspended, until the source hands the VM over or takes it back; keep both hosts up";
  }
  if (row.fullDisks !== undefined) {
    const full = [...new Set(row.fullDisks.map(({ fullPath }) => fullPath))].join(" and ");
    const away =
      seen?.incoming === undefined ? `, or ${toType`sojourn migrate ${row.name} HOST`} moves it away` : "";
    return `it runs here, and its writes wait because ${full} is full: make space there, and it continues by itself${away}`;
  }
  if (seen?.incoming !== undefined && isMine) {
    return "it runs here and still fetches blocks from its source; keep both hosts up until the migration is complete";
  }
  if (row.state === "gone") {
    return `the VM was removed for good, or replaced by a restore; this host has a replica: ${toType`sojourn create NAME --hypervisor ${hypervisor} --memory SIZE --image FILE`} makes a new VM of its disk, ${toType`sojourn destroy ${row.id} --purge --only-copy`} removes it`;
  }
  if (row.host === NOBODY) {
    return `this host's journal was repaired, or it has a new key, and no host claims the VM; ${toType`sojourn recover ${row.name}`} says how to run it again`;
  }
  if (!isMine)
    return `the VM is on ${row.hostName}; this host keeps a replica, so that it can come back quickly`;
  const how = row.state === "running" ? "runs" : `is ${row.state}`;
  if (row.migration !== undefined) {
    const way = row.migration.phase === "waiting" ? "and waits for its turn to move" : "on its way";
    return `it ${how} here, ${way} to ${row.migration.toName}; ${toType`sojourn cancel ${row.name}`} is safe, and keeps it here`;
  }
  if (row.state === "running") {
    const protect = row.protection?.length
      ? ""
      : `; ${toType`sojourn protect ${row.name} --on HOST`} replicates it`;
    return `it runs here, and the only up-to-date copy of its disks is here${protect}`;
  }
  return `it is ${row.state} here, and the only up-to-date copy of its disks is here; ${toType`sojourn start ${row.name}`} runs it`;
}

export function revocationAdvice({ self }: { self: string }, row: DomainRow): string | undefined {
  if (row.revoked === undefined) return undefined;
  const { byName, reason } = row.revoked;
  const why = `was revoked by ${byName} (${reason})`;
  if (row.host === self) return `this host ${why}: the VM is here, out of the others' reach`;
  const next = row.restart?.takesOver;
  if (next !== undefined) return `its host ${row.hostName} ${why}; it fails over to ${next}`;
  return `its host ${row.hostName} ${why}, and may run it still; ${toType`sojourn recover ${row.name}`} says what can be done`;
}
