/** Finds the disks whose writes wait for disk space, and the file systems that are full. */

import { dirname } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { statOrLast } from "../../../../storage/files/hanging-disks.ts";
import { unlessMissing } from "../../../../storage/files/missing.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import type { FullDisk } from "../../../contract/api.ts";
import { NodeError } from "../../../errors/errors.ts";
import type { DomainStatus } from "../../../hypervisors/hypervisor.ts";
import type { HostVbds } from "./host-vbds.ts";

/**
 * Returns the disks whose file system is full: those whose writes wait in our export, and those that the hypervisor
 * reports.
 */
export async function fullDisksOf(
  record: DomainRecord,
  { domains, status }: { domains: { vbds: HostVbds }; status: DomainStatus },
): Promise<FullDisk[]> {
  const waiting = new Set([
    ...(domains.vbds.attachment(record.id)?.waitForSpace() ?? []),
    ...(status.fullVbds ?? []),
  ]);
  if (waiting.size === 0) return [];
  const full = (await domains.vbds.vbdsOf(record)).filter((_, vbd) => waiting.has(vbd));
  return Promise.all(
    full.map(async ({ name, path }) => ({ vbd: name, path, fullPath: await mountPointOf(path) })),
  );
}

type Asked = { domains: { vbds: HostVbds }; status(): Promise<DomainStatus> };

const POLL_EVERY_MS = 1000;

/** Throws DOMAIN_DISK_FULL if a disk's file system is full: the guest could not finish its last writes. */
export async function refuseFullDisks(record: DomainRecord, { domains, status }: Asked): Promise<void> {
  const disks = await fullDisksOf(record, { domains, status: await status() });
  if (disks.length > 0)
    throw new NodeError("DOMAIN_DISK_FULL", { domain: record.name, full: fullPathsOf(disks) });
}

/**
 * Waits for a guest that was asked to shut down. Throws DOMAIN_DISK_FULL if its writes wait for disk space, because
 * the guest cannot end before they are done.
 */
export async function unlessFull(record: DomainRecord, asked: Asked, ending: Promise<void>): Promise<void> {
  const ended = ending.then(() => true);
  ended.catch(() => undefined);
  while (!(await Promise.race([ended, pause(POLL_EVERY_MS, false, { ref: false })]))) {
    await refuseFullDisks(record, asked);
  }
}

/** The full file systems without duplicates, as text for users. */
export function fullPathsOf(disks: readonly FullDisk[]): string {
  return [...new Set(disks.map(({ fullPath }) => fullPath))].join(" and ");
}

/** The mount point of the file's file system. For a device, its own path. */
async function mountPointOf(path: string): Promise<string> {
  const file = await statOrLast(path).catch(unlessMissing);
  if (file === undefined || file.isBlockDevice()) return path;
  let root = dirname(path);
  while (root !== "/" && (await statOrLast(dirname(root))).dev === file.dev) root = dirname(root);
  return root;
}
