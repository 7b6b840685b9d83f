/** Detects disks that were enlarged by hand or need more room, and updates records, guests and other hosts. */

import { setImmediate as nextTurn } from "node:timers/promises";
import { messageOf } from "../../../../protocol/errors.ts";
import { qcow2Names } from "../../../../protocol/qcow2-names.ts";
import { mayNeedRoom, roomOf } from "../../../../storage/blocks/qcow2-layout.ts";
import { hangs, unlessHanging } from "../../../../storage/files/hanging-disks.ts";
import { sizeOfPathLater } from "../../../../storage/files/path-size.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { DomainRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import type { Log } from "../../../system/log.ts";
import type { HostDomains } from "../host-domains.ts";
import { awaitDisks } from "./answering-disks.ts";

export type SizeWatchDeps = { self: string; metadata: Metadata; domains: HostDomains; log: Log };

/** Guests' requests get a turn after this many disks. */
const DISKS_AT_ONCE = 32;

/** Checks the size of all disks every `everyMs`. Returns a function that stops the checks. */
export function watchSizes(deps: SizeWatchDeps, everyMs: number): () => void {
  /** The last error of each VM, so that each is logged once. */
  const reported = new Map<string, string>();
  let isLooking = false;
  const timer = setInterval(() => {
    if (isLooking) return;
    isLooking = true;
    void lookAtSizes(deps, reported).finally(() => {
      isLooking = false;
    });
  }, everyMs);
  timer.unref();
  return () => clearInterval(timer);
}

/** Checks the size of all disks once, and records the new size of those that have grown. Never rejects. */
export async function lookAtSizes(
  { self, metadata, domains, log }: SizeWatchDeps,
  reported = new Map<string, string>(),
): Promise<void> {
  const resized = new Set<string>();
  const records = new Map((await metadata.domains.list().catch(() => [])).map((each) => [each.id, each]));
  for (const [index, vbd] of (await metadata.vbds.list().catch(() => [])).entries()) {
    const record = records.get(vbd.domain);
    // A drive without running guests may be asleep, and must stay so.
    const reads = domains.vbds.attachment(vbd.domain) !== undefined;
    if (record?.owner !== self || (await hangs(vbd.path, { reads }))) continue;
    if (await isResized(vbd, record, domains).catch(() => false)) resized.add(vbd.domain);
    if (index % DISKS_AT_ONCE === 0) await nextTurn();
  }
  for (const domain of reported.keys()) if (!resized.has(domain)) reported.delete(domain);
  for (const id of resized) {
    try {
      await domains.exclusive(id, async () => {
        const record = await metadata.domains.get(id);
        // Only check VMs that this host owns. The disks of a replica are enlarged when the VM migrates here.
        if (record?.owner !== self) return;
        await awaitDisks({ metadata }, id);
        await domains.fit(record);
      });
    } catch (error) {
      const reason = messageOf(error);
      if (reported.get(id) !== reason)
        log.error("a disk's new size could not be applied", { domain: id, reason });
      reported.set(id, reason);
    }
  }
}

/** Whether the disk's recorded size needs an update. Throws if the file is missing; its next use reports that. */
async function isResized(vbd: VbdRecord, record: DomainRecord, domains: HostDomains): Promise<boolean> {
  const { domain, name, sizeBytes } = vbd;
  const held = domains.vbds.guestFiles(domain)?.held.find((file) => file.path === vbd.path);
  const path = held !== undefined && (await held.isDisplacedLater()) ? held.link : vbd.path;
  const foundBytes = (await unlessHanging(vbd.path, () => sizeOfPathLater(path))) ?? sizeBytes;
  if (!qcow2Names(record).includes(name)) return foundBytes !== sizeBytes;
  // A running `sojourn export` fails if the disk grows. So during one, grow the disk only once the file has outgrown
  // it.
  if (domains.vbds.attachment(domain)?.roundOf(0) !== undefined) return foundBytes > sizeBytes;
  // The recorded size of a qcow2 image must grow before the file reaches it, because our export refuses writes beyond
  // that size.
  if (!(await unlessHanging(vbd.path, () => mayNeedRoom(path, sizeBytes)))) return false;
  return (roomOf(path, sizeBytes) ?? sizeBytes) > sizeBytes;
}
