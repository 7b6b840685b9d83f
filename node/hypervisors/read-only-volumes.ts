/**
 * Makes logical volumes read-only in LVM's metadata, and writable again. A tag marks them in the same commit, so a volume
 * that an administrator has made read-only is never taken for one of these. Each function takes the volumes' UUIDs, is
 * idempotent, and throws HYPERVISOR_PROCESS_FAILED.
 */

import { logicalVolumeAt } from "../../storage/files/logical-volume.ts";
import { lvmReport, run } from "./volume-commands.ts";

const TAG = "sojourn-read-only";
const TAGGED = `lv_tags={${TAG}}`;
const READ_ONLY = `${TAGGED} && lv_permissions=read-only`;
const ALLOW = ["--permission", "rw", "--deltag", TAG];
/** The first attribute of a thick snapshot, or of an origin that waits for a merge. These change without a command. */
const UNSTEADY = /^[sSO]/;

/** The shell command that undoes `forbidWrites` for all volumes. */
export const ALLOW_ALL_WRITES: string = `lvchange ${ALLOW.join(" ")} @${TAG}`;

export async function forbidWrites(uuids: readonly string[]): Promise<void> {
  await run("lvchange", "--permission", "r", "--addtag", TAG, ...select(uuids, "lv_permissions!=read-only"));
}

export async function allowWrites(uuids: readonly string[]): Promise<void> {
  await run("lvchange", ...ALLOW, ...select(uuids, READ_ONLY));
  // An administrator may have made a volume writable, and left its tag.
  await run("lvchange", "--deltag", TAG, ...select(uuids, TAGGED));
}

/** Like `allowWrites`, for any file or device. Runs no program unless that is a read-only volume. */
export async function allowWritesAt(path: string): Promise<void> {
  const volume = await logicalVolumeAt(path);
  if (volume?.isReadOnly) await allowWrites([volume.uuid]);
}

/**
 * Returns the version of the group's metadata for each volume that is still as `forbidWrites` has left it. Every change
 * in the group raises the version. So a volume with the same version at two times was read-only in between.
 */
export async function readOnlyVersions(uuids: readonly string[]): Promise<Map<string, string>> {
  const rows = await lvmReport("lvs", "lv_attr,lv_uuid,vg_uuid,vg_seqno", ...select(uuids, READ_ONLY));
  const steady = rows.filter(([attributes]) => !UNSTEADY.test(attributes!));
  return new Map(steady.map(([, uuid, group, number]) => [uuid!, `${group} ${number}`]));
}

function select(uuids: readonly string[], condition: string): string[] {
  return ["--select", `(${uuids.map((uuid) => `lv_uuid="${uuid}"`).join(" || ")}) && ${condition}`];
}
