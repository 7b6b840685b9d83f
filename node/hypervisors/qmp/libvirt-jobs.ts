/** libvirt's block jobs, as QEMU lists them. libvirt names each KIND-DISK-NODE, such as `copy-vda-libvirt-1-format`. */

import { setTimeout as pause } from "node:timers/promises";
import { busyWith, diskOf, isBlockJob } from "./block-jobs.ts";
import type { JobInfo } from "./commands.ts";
import { ignoreRefusal } from "./errors.ts";
import type { LibvirtDisk } from "./libvirt-disks.ts";
import type { QmpClient } from "./qmp-client.ts";

const POLL_MS = 20;
const NO_NODE = "sojourn-lock";

/**
 * Throws VBD_BUSY if a block job runs. Backups of the disks named in `backedUp` are allowed, unless they occupy QEMU's
 * one NBD server, through which we read the dirty bitmaps.
 */
export async function refuseJobs(qmp: QmpClient, backedUp: readonly string[] = []): Promise<void> {
  const jobs = await blockJobs(qmp);
  if (jobs.length === 0) return;
  const isServing = (await qmp.execute("query-block-exports")).length > 0;
  const job = jobs.find((one) => isServing || one.type !== "backup" || !backedUp.includes(diskOf(one)));
  if (job !== undefined) throw await busyWith(qmp, job);
}

/** Cancels the jobs of these disks, and waits for their end. libvirt reports them as failed. */
export async function cancelJobs(qmp: QmpClient, disks: readonly LibvirtDisk[]): Promise<void> {
  const isLeft = (job: JobInfo): boolean =>
    job.status !== "concluded" && disks.some(({ name }) => name === diskOf(job));
  for (;;) {
    const jobs = (await blockJobs(qmp)).filter(isLeft);
    if (jobs.length === 0) return;
    for (const { id } of jobs) await qmp.execute("job-cancel", { id }).catch(ignoreRefusal);
    await pause(POLL_MS);
  }
}

/** Takes the id that libvirt would give this job, so that QEMU refuses to start it. See `reserveId`. */
export function reserveJobId(
  qmp: QmpClient,
  kind: "backup" | "pull",
  { name, format, node }: LibvirtDisk,
): Promise<void> {
  return reserveId(qmp, `${kind}-${name}-${(format ?? node)["node-name"]}`);
}

/**
 * Starts a job that fails at once, because its node does not exist. QEMU keeps its id until `releaseJobIds`. Throws
 * QMP_ERROR if libvirt has a job with this id.
 */
export async function reserveId(qmp: QmpClient, id: string): Promise<void> {
  try {
    const options = { driver: "qcow2", file: NO_NODE, size: 0 };
    await qmp.execute("blockdev-create", { "job-id": id, options });
  } catch (error) {
    if (!(await qmp.execute("query-jobs")).some((job) => job.id === id && isReservation(job))) throw error;
  }
}

/** Releases our reserved job ids that match `isChosen`, including those reserved by an earlier process. */
export async function releaseJobIds(qmp: QmpClient, isChosen: (id: string) => boolean): Promise<void> {
  for (;;) {
    const jobs = (await qmp.execute("query-jobs")).filter((job) => isReservation(job) && isChosen(job.id));
    const ended = jobs.filter(({ status }) => status === "concluded");
    for (const { id } of ended) await qmp.execute("job-dismiss", { id }).catch(ignoreRefusal);
    if (ended.length === jobs.length) return;
    await pause(POLL_MS);
  }
}

async function blockJobs(qmp: QmpClient): Promise<JobInfo[]> {
  return (await qmp.execute("query-jobs")).filter(isBlockJob);
}

/** Whether this job only reserves an id for us. libvirt also uses `create-…` ids; the job's error tells them apart. */
function isReservation({ id, type, error = "" }: JobInfo): boolean {
  return type === "create" && (/^(backup|pull)-/.test(id) || error.includes(NO_NODE));
}
