/**
 * Gives a VM back to the program that runs it without Sojourn, such as xl. The VM's disks are then the same files or
 * devices as before, and nothing of Sojourn lies between them and the guest. The VM's record is removed. Each step can
 * be repeated after an interruption.
 */

import { existsSync, readFileSync } from "node:fs";
import { rm, stat } from "node:fs/promises";
import { join } from "node:path";
import { toType } from "../../../../protocol/command-text.ts";
import { nodeOfPath } from "../../../../storage/files/file-identity.ts";
import { namesIn, unlessMissing } from "../../../../storage/files/missing.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { DomainRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import type { HostPaths } from "../../../config/host-paths.ts";
import { NodeError } from "../../../errors/errors.ts";
import { readChain } from "../../../hypervisors/backing-chain.ts";
import { type DomainSpec, type Hypervisor, isOff, type Release } from "../../../hypervisors/hypervisor.ts";
import type { ReleasedHere } from "../../../ipc/data-side.ts";
import { replaceFile } from "../../../system/replace-file.ts";
import type { HostDomains } from "../host-domains.ts";
import { nameAlso, releasedPlace } from "./released-files.ts";

type ReleaseDeps = {
  domains: Pick<HostDomains, "endWindow" | "hypervisor" | "layers" | "purge" | "vbds">;
  metadata: Pick<Metadata, "journal">;
  paths: Pick<HostPaths, "vbds" | "domainFolder">;
};

/**
 * Gives the VM back to the program that runs it without Sojourn, and returns what the user has to know for that. The
 * caller holds the VM's lock, and no migration needs the VM. Throws DOMAIN_STATE if the VM is not off, and
 * RELEASE_REFUSED with a reason and a remedy.
 */
export async function releaseDomain(deps: ReleaseDeps, record: DomainRecord): Promise<ReleasedHere> {
  const { domains, metadata } = deps;
  const { id, name } = record;
  const hypervisor = domains.hypervisor(record.hypervisor);
  if (hypervisor.manager !== undefined) return releaseTheirs(deps, record);
  if (hypervisor.release === undefined) {
    const reason = "it is a test guest, which no other program runs";
    const remedy = `once it is off, ${toType`sojourn destroy ${name} --purge --only-copy`} deletes it, with its disks`;
    throw new NodeError("RELEASE_REFUSED", { domain: name, reason, remedy });
  }
  await refuseUnlessEnded(hypervisor, record);
  const vbds = await domains.vbds.vbdsOf(record);
  const places = vbds.map((vbd) => ({ ...vbd, path: releasedPlace(vbd, { ...deps, record }) }));
  for (const [index, vbd] of vbds.entries())
    if (vbd.path !== places[index]!.path) await refuseMissing(vbd, name);
  const { file } = hypervisor.release(domains.vbds.spec(record, places));
  if (file !== undefined) refuseOther(file, name);
  await hypervisor.destroy(id);
  await domains.vbds.close(id);
  for (const [index, place] of places.entries()) await nameAlso(vbds[index]!.path, place.path);
  const layerLines = await domains.layers.release(record, places);
  // Build the user's command only now, because releasing the layers has changed the disks' backing files.
  const { lines } = hypervisor.release(withPresentChains(domains.vbds.spec(record, places)));
  await metadata.journal.commit({ vbds: places });
  if (file !== undefined) await replaceFile(file.path, file.text);
  await removeFormerNames(deps.paths.domainFolder(id), places);
  // Spare the disks: a volume that Sojourn has created keeps its name, so the purge would delete it.
  const disks = places.map(({ path }) => path);
  const left = (await domains.purge(record, disks)).filter((path) => !disks.includes(path));
  return {
    vbds: places.map(({ name: vbd, path }) => ({ name: vbd, path })),
    ...(file && { file: file.path }),
    lines: [...lines, ...layerLines, ...left.map((path) => `left as it is: ${path}`)],
  };
}

async function refuseUnlessEnded(hypervisor: Hypervisor, { id, name: domain }: DomainRecord): Promise<void> {
  const { state, isSilent } = await hypervisor.status(id);
  if (isSilent) {
    const reason = "its process does not answer, so its guest may still be running";
    const remedy = `try again later; ${toType`sojourn destroy ${domain}`} ends it at once, like a power cut`;
    throw new NodeError("RELEASE_REFUSED", { domain, reason, remedy });
  }
  if (!isOff(state)) throw new NodeError("DOMAIN_STATE", { domain, state, wanted: "shutoff" });
}

async function refuseMissing({ name, path, sizeBytes }: VbdRecord, domain: string): Promise<void> {
  if ((await stat(path).catch(unlessMissing)) !== undefined) return;
  const reason = `${path}, the file of its disk ${name}, is missing`;
  const remedy = `put the file back, and run this again; if it is lost, ${toType`truncate --size ${String(sizeBytes)} ${path}`} creates an empty one`;
  throw new NodeError("RELEASE_REFUSED", { domain, reason, remedy });
}

/** Returns the spec with each layer replaced by the backing file that the overlay's header names. */
function withPresentChains(spec: DomainSpec): DomainSpec {
  const vbds = spec.vbds.map((vbd) =>
    vbd.layers === undefined ? vbd : { ...vbd, layers: readChain(vbd.path!) },
  );
  return { ...spec, vbds };
}

/** Forgets a VM that another program manages, and that may run on. Its disks stay where they are. */
async function releaseTheirs({ domains }: ReleaseDeps, record: DomainRecord): Promise<ReleasedHere> {
  const { id, name } = record;
  const vbds = await domains.vbds.vbdsOf(record);
  await domains.endWindow(id);
  const hypervisor = domains.hypervisor(record.hypervisor);
  const { state, isSilent } = await hypervisor.status(id);
  if (isSilent) {
    const reason = `${hypervisor.kind} does not answer, so its guest may still reach its disks through Sojourn`;
    const remedy = `start ${hypervisor.kind}, and try again`;
    throw new NodeError("RELEASE_REFUSED", { domain: name, reason, remedy });
  }
  const isRunning = !isOff(state);
  if (isRunning && (await mayUseExports(domains, record))) {
    const reason = "its disks are still connected to Sojourn";
    const remedy = "`journalctl -u sojourn` says why; try again";
    throw new NodeError("RELEASE_REFUSED", { domain: name, reason, remedy });
  }
  await domains.vbds.close(id);
  await hypervisor.adoption?.disown(id);
  const layerLines = await domains.layers.release(record, vbds);
  const disks = vbds.map(({ path }) => path);
  await domains.purge(record, disks);
  return {
    vbds: vbds.map(({ name: vbd, path }) => ({ name: vbd, path })),
    lines: [...(isRunning ? ["it runs on"] : []), ...layerLines],
  };
}

/** True if the running guest uses our exports, or if its hypervisor cannot tell. */
async function mayUseExports(domains: ReleaseDeps["domains"], record: DomainRecord): Promise<boolean> {
  const attachment = domains.vbds.attachment(record.id);
  if (attachment !== undefined) return attachment.isNative !== true;
  // Ask the hypervisor: the disks could not be opened, for example because the guest has other disks now.
  const spec = domains.vbds.spec(record, await domains.vbds.vbdsOf(record));
  const hypervisor = domains.hypervisor(record.hypervisor);
  return (await hypervisor.manager?.usesExports(spec).catch(() => true)) ?? true;
}

async function removeFormerNames(folder: string, vbds: readonly VbdRecord[]): Promise<void> {
  const kept = new Set(vbds.map(({ path }) => nodeOfPath(path)));
  for (const name of await namesIn(folder)) {
    const path = join(folder, name);
    if (kept.has(nodeOfPath(path))) await rm(path);
  }
}

function refuseOther({ path, text }: NonNullable<Release["file"]>, domain: string): void {
  if (!existsSync(path) || readFileSync(path, "utf8") === text) return;
  const reason = `${path} is there already, and would be overwritten`;
  const remedy = `${toType`mv ${path} ${path}.before`}, and run this again; nothing was done`;
  throw new NodeError("RELEASE_REFUSED", { domain, reason, remedy });
}
