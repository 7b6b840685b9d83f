/**
 * Keeps work away from a VM whose disk hangs. The work opens, examines and closes files with synchronous calls, so it
 * would block the whole process.
 */

import { hasHome } from "../../../../storage/files/disk-threads.ts";
import { hangingAmong, type ProbeOptions } from "../../../../storage/files/hanging-disks.ts";
import { untilAborted } from "../../../../storage/queues.ts";
import { NodeError } from "../../../errors/errors.ts";
import type { DataDeps } from "../../deps.ts";

/** Work waits ten times as long as `status`, because a drive may be busy, or have to spin up. */
const BEFORE_WORK: ProbeOptions = { reads: true, patience: 10 };

/** By host and VM: the work that has to come first when the VM's disks answer again. */
const firstWork = new WeakMap<object, Map<string, Promise<void>>>();

/**
 * Runs `work` when the VM's disks answer, however long that takes. Other work on the VM waits for it, in `hangingDiskOf`.
 * So `work` must neither call that, nor take the VM's lock.
 */
export async function firstWhenAnswering(
  { metadata }: DataDeps<"metadata">,
  domain: string,
  { work, ...probe }: ProbeOptions & { work(): Promise<void> },
): Promise<void> {
  const waiting = firstWork.get(metadata) ?? new Map<string, Promise<void>>();
  const done = Promise.withResolvers<void>();
  firstWork.set(metadata, waiting.set(domain, done.promise));
  try {
    await hangingAmong(await metadata.vbds.list(domain), { ...probe, patience: Infinity });
    await work();
  } finally {
    waiting.delete(domain);
    done.resolve();
  }
}

/** Returns FILE_UNUSABLE if a disk of the VM hangs on this host, or one of its replica. */
export async function hangingDiskOf(
  { metadata }: DataDeps<"metadata">,
  domain: string,
  options?: ProbeOptions,
): Promise<NodeError | undefined> {
  const [disk] = hasHome() ? await hangingAmong(await metadata.vbds.list(domain), options) : [];
  if (disk === undefined) await firstWork.get(metadata)?.get(domain);
  const remedy = "bring back its drive or file server, or thaw its file system; then try again";
  return disk && new NodeError("FILE_UNUSABLE", { path: disk.path, reason: "it does not answer", remedy });
}

/** Call this before work on the VM's disks or replica. Throws FILE_UNUSABLE if one does not answer in time. */
export async function awaitDisks(
  deps: DataDeps<"metadata">,
  domain: string,
  signal?: AbortSignal,
): Promise<void> {
  if (!hasHome()) return;
  const error = await untilAborted(hangingDiskOf(deps, domain, BEFORE_WORK), signal);
  if (error !== undefined) throw error;
}
