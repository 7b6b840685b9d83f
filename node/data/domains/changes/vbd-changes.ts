/** Finds out what a request of `sojourn set` means for each disk of the VM. Changes nothing. */

import { toType } from "../../../../protocol/command-text.ts";
import { VBDS_MAX } from "../../../../protocol/limits.ts";
import { isPresent } from "../../../../storage/files/missing.ts";
import type { VbdRecord } from "../../../../storage/metadata/records.ts";
import type { HostPaths } from "../../../config/host-paths.ts";
import type { SetParams, VbdRequest } from "../../../contract/api.ts";
import { usage } from "../../../errors/errors.ts";
import { isVbdName } from "../copies/copies.ts";
import { wholeBlocks } from "../disks/vbd-size.ts";
import { refuseSize, vbdNamed } from "./resize-vbd.ts";

export type VbdChanges = {
  /** The disks that the VM keeps, in their order. `name`: what each is called afterwards. */
  kept: readonly { vbd: VbdRecord; name: string }[];
  removed: readonly VbdRecord[];
  grown: readonly { vbd: VbdRecord; sizeBytes: number }[];
  /** New disks, which come after the others. */
  added: readonly VbdRequest[];
};

type Wish = Pick<SetParams, "vbds" | "renamedVbds" | "removedVbds">;

type Domain = {
  id: string;
  name: string;
  /** The disks that the VM has now, in its order. */
  vbds: readonly VbdRecord[];
  /** All of this host's disk records for the VM, including those of disks that it no longer has. */
  known: readonly VbdRecord[];
  paths: Pick<HostPaths, "vbdFile">;
  /** The names of its disks that are qcow2 images. */
  qcow2?: readonly string[];
};

/** Throws USAGE, VBD_DEVICE_SMALL. */
export function vbdChanges(domain: Domain, wish: Wish): VbdChanges {
  const { vbds: requests = [], renamedVbds = [], removedVbds = [] } = wish;
  const { vbds } = domain;
  const removed = [...new Set(removedVbds)].map((name) =>
    settled(domain, vbdNamed(domain.vbds, { domain: domain.name, name })),
  );
  for (const { from } of renamedVbds)
    settled(domain, vbdNamed(domain.vbds, { domain: domain.name, name: from }));
  const kept = vbds
    .filter((vbd) => !removed.includes(vbd))
    .map((vbd) => ({ vbd, name: renamedVbds.find(({ from }) => from === vbd.name)?.to ?? vbd.name }));
  for (const { from, to } of renamedVbds) {
    if (from !== to) refuseTaken(domain, to);
    if (removedVbds.includes(from)) throw usage(`disk ${from} cannot be renamed and removed at once`);
  }
  const grown: VbdChanges["grown"][number][] = [];
  const added: VbdRequest[] = [];
  for (const request of requests) {
    const { name, sizeBytes, path, image } = request;
    const same = kept.find((each) => each.name === name && each.vbd.name === name)?.vbd;
    if (same === undefined) {
      refuseTaken(domain, name);
      added.push(request);
      continue;
    }
    if (path !== undefined || image !== undefined || sizeBytes === undefined)
      throw usage(`${domain.name} has a disk ${name} already: choose another name for the new one`);
    if (domain.qcow2?.includes(name))
      throw usage(
        `${name} is a qcow2 image: ${toType`sojourn resize ${domain.name} ${name} ${sizeBytes}`} enlarges it`,
      );
    // Round a new size up to whole blocks, as `create` does. Keep an unchanged size: an image may end within a block.
    const wanted = sizeBytes === same.sizeBytes ? sizeBytes : wholeBlocks(sizeBytes);
    refuseSize(domain.name, same, wanted);
    if (wanted > same.sizeBytes) grown.push({ vbd: same, sizeBytes: wanted });
  }
  const names = [...kept, ...added].map(({ name }) => name);
  const twice = names.find((name, index) => names.indexOf(name) !== index);
  if (twice !== undefined) throw usage(`two disks would be called ${twice}`);
  if (names.length > VBDS_MAX) throw usage(`a VM has at most ${VBDS_MAX} disks`);
  return { kept, removed, grown, added };
}

/** Throws USAGE if older copies are kept beside the disk: only its record lists them, so that record must stay. */
function settled({ name: domain }: Domain, vbd: VbdRecord): VbdRecord {
  if (vbd.kept === undefined) return vbd;
  throw usage(
    `older replicas of disk ${vbd.name} are kept beside it: ${toType`sojourn purge ${domain}`} deletes them, with the VM's other left-over files; then run this again`,
  );
}

/** Throws USAGE if the name belongs to another disk, or if the file that a disk of this name gets exists already. */
function refuseTaken({ id, name: domain, vbds, known, paths }: Domain, name: string): void {
  if (!isVbdName(name))
    throw usage(`"${name}" cannot be a disk's name: use at most 64 letters, digits, ".", "_" and "-"`);
  if (vbds.some((vbd) => vbd.name === name))
    throw usage(
      `${domain} has a disk ${name} now: choose another name, or remove that disk in a separate command first`,
    );
  const former = known.find((vbd) => vbd.name === name);
  if (former !== undefined)
    throw usage(
      `${former.path} is an older replica of a disk ${name} that ${domain} had: ${toType`sojourn purge ${domain}`} deletes it, with the VM's other left-over files; or choose another name`,
    );
  const path = paths.vbdFile(id, name);
  if (isPresent(path)) throw usage(`${path} is there already: move it away, or choose another name`);
}
