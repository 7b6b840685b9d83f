/** The gate's second question: does anything else use a file or device? */

import { dirname } from "node:path";
import { messageOf } from "../../../../../protocol/errors.ts";
import { lastNodeOf, nodeOfPath } from "../../../../../storage/files/file-identity.ts";
import type { Metadata } from "../../../../../storage/metadata/metadata.ts";
import { untilAborted } from "../../../../../storage/queues.ts";
import type { HostPaths } from "../../../../config/host-paths.ts";
import { NodeError } from "../../../../errors/errors.ts";
import type { FileUse } from "../../../../hypervisors/layer-support.ts";
import { refuseOpenElsewhere } from "../vbd-users.ts";
import { type Copy, isInDataFolder, type Managed } from "./own-copies.ts";

const ANSWER_MS = 20_000;

export type UsersDeps = {
  metadata: Pick<Metadata, "domains" | "vbds">;
  paths: HostPaths;
  hypervisors: ReadonlyMap<string, Managed>;
};

/** `title` names the file in errors. `isLeftOver`: the file is no disk of its VM any more, so that VM counts as a user. */
export type UseOptions = { title: string; isLeftOver?: boolean };

/**
 * Throws VBD_BUSY if a record of Sojourn, a VM of libvirt, a process or the kernel uses the file under any name, and if
 * libvirt cannot tell.
 */
export async function refuseUsed(deps: UsersDeps, copy: Copy, options: UseOptions): Promise<void> {
  await refuseRecorded(deps, copy, options);
  await refuseDefined(deps, copy, options);
  await refuseOpenElsewhere(copy.path, { vbd: options.title });
}

async function refuseRecorded(
  { metadata }: UsersDeps,
  copy: Copy,
  { title, isLeftOver }: UseOptions,
): Promise<void> {
  const node = nodeOfPath(copy.path);
  for (const { domain, name, path } of await metadata.vbds.list()) {
    if ((domain === copy.domain && !isLeftOver) || !(await leadsTo(path, node))) continue;
    const other = await metadata.domains.get(domain);
    if (domain === copy.domain && !other?.vbds.some((vbd) => vbd.name === name)) continue;
    const holder = `VM ${other?.name ?? domain}`;
    throw new NodeError("VBD_BUSY", {
      vbd: title,
      holder,
      ...(other && { domain: other.name, id: other.id }),
    });
  }
}

/** A path that cannot be examined does not lead to the file, which can. */
async function leadsTo(path: string, node: string | undefined): Promise<boolean> {
  return node !== undefined && (await lastNodeOf(path).catch(() => undefined)) === node;
}

async function refuseDefined(deps: UsersDeps, copy: Copy, { title, isLeftOver }: UseOptions): Promise<void> {
  const node = nodeOfPath(copy.path);
  for (const { path, isOwn, vm } of await definedUses(deps, copy, title)) {
    if ((isOwn && !isLeftOver) || !(await leadsTo(path, node))) continue;
    const remedy = `give ${vm} another file, or undefine it, and try again`;
    throw new NodeError("VBD_BUSY", { vbd: title, holder: `libvirt's VM ${vm}`, remedy });
  }
}

/**
 * Returns all files that libvirt's VMs have now. `isOwn`: the VM is the one that `copy` belongs to. Throws VBD_BUSY if
 * libvirt does not answer, unless the file has nothing to do with it: most hosts without libvirt look like that.
 */
export async function definedUses(
  { metadata, paths, hypervisors }: UsersDeps,
  { domain, path }: Omit<Copy, "name">,
  title: string,
): Promise<(FileUse & { isOwn: boolean })[]> {
  const record = await metadata.domains.get(domain);
  const found: (FileUse & { isOwn: boolean })[] = [];
  for (const [kind, { manager }] of hypervisors) {
    if (manager === undefined) continue;
    const ownUuid = record?.hypervisor === kind ? manager.uuidOf(record.config) : undefined;
    const isInItsFolder = dirname(path) === dirname(manager.arrivingFile(domain, ""));
    try {
      for (const use of await untilAborted(manager.overlays.filesInUse(), AbortSignal.timeout(ANSWER_MS)))
        found.push({ ...use, isOwn: use.uuid === ownUuid });
    } catch (cause) {
      if (!isInItsFolder && (ownUuid === undefined || isInDataFolder(paths, { domain, path }))) continue;
      const holder = `one of ${kind}'s VMs, perhaps: it does not answer (${messageOf(cause)})`;
      throw new NodeError(
        "VBD_BUSY",
        { vbd: title, holder, remedy: `start ${kind}, and try again` },
        { cause },
      );
    }
  }
  return found;
}
