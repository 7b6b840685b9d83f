/**
 * Examines this host's copies of a VM that is about to migrate here, and decides whether they can be trusted, and
 * whether the source may write to them. Changes nothing: an old copy may save work, but never prevents a migration
 * (architecture.md rule 7).
 */

import { statSync } from "node:fs";
import { dirname } from "node:path";
import { toType } from "../../../../protocol/command-text.ts";
import type { CopyAtDestination, DomainDescription, VbdDescription } from "../../../../protocol/messages.ts";
import { isPlainName } from "../../../../protocol/names.ts";
import { qcow2Names } from "../../../../protocol/qcow2-names.ts";
import { NOBODY } from "../../../../protocol/recovery.ts";
import type { Generation } from "../../../../protocol/units.ts";
import { isPresent } from "../../../../storage/files/missing.ts";
import { occupiedBytes, sizeOfPath } from "../../../../storage/files/path-size.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { DomainRecord, ReplicaRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import { allDone } from "../../../../storage/queues.ts";
import type { HostPaths } from "../../../config/host-paths.ts";
import { NodeError } from "../../../errors/errors.ts";
import type { Hypervisor } from "../../../hypervisors/hypervisor.ts";
import type { Need, ReceptionRoom } from "../../transfer/reception-room.ts";
import type { WithGate } from "../disks/gate/gate.ts";
import { changeOf } from "../disks/vbd-identity.ts";
import { type ArrivingNetworksDeps, refuseNetworks } from "./arriving-networks.ts";
import { placeOf, refuseFullStore } from "./arriving-places.ts";
import { KEPT_MAX } from "./kept-copies.ts";
import { disksOfOtherForm } from "./other-forms.ts";
import { renamesOf } from "./renamed-copies.ts";

export type CopiesDeps = ArrivingNetworksDeps &
  WithGate & {
    metadata: Metadata;
    paths: HostPaths;
    room: Pick<ReceptionRoom, "refuse">;
    /** Throws if this host takes nothing from the source. For channels that `VersionGate` has not checked. */
    admitSource?(source: string): Promise<void>;
  };

/**
 * Which copy of each disk this host has. `need`: the space and memory that the VM takes here. `unprovedReason`: why the source
 * has not proved that it owns the VM. The VM then gets new files, and the copies that are here stay as they are.
 */
export type ExaminedCopies = { copies: CopyAtDestination[]; need: Need; unprovedReason?: string };

type Arrival = {
  domain: DomainDescription;
  generation: Generation;
  source: string;
  bytesNeeded: number;
  /** The VM is off and stays off, so it needs no memory here. */
  isOff: boolean;
  /** True if the caller extends a truncated replica file to its full size. */
  repairsEnds?: boolean;
  hypervisor: Hypervisor;
};

/** A disk of the arriving VM. `path`: where this host has its copy, if there is one, or would create it. */
type Place = { vbd: VbdDescription; record: VbdRecord | undefined; path: string };

/**
 * Returns which copy of each disk this host has. Throws if the VM cannot come: NETWORK_NOT_ALLOWED, NOT_OWNER,
 * HYPERVISOR_BAD_SPEC, HYPERVISOR_PROCESS_FAILED, OWNERSHIP_UNPROVED, VBD_SIZE_MISMATCH, VBD_BUSY, DESTINATION_FULL,
 * DESTINATION_MEMORY, FILE_UNUSABLE. `bytesNeeded`: the space that the disks take at the source, from which the space
 * of copies that are here already is subtracted.
 */
export async function examineCopies(deps: CopiesDeps, arrival: Arrival): Promise<ExaminedCopies> {
  await deps.admitSource?.(arrival.source);
  const { domain, generation, source, isOff, hypervisor } = arrival;
  const { metadata, self, hostName, room } = deps;
  const hugePageBytes = hypervisor.manager?.hugePageBytesOf(domain.config) ?? 0;
  const memoryBytes = isOff ? 0 : Math.max(0, domain.memoryBytes - hugePageBytes);
  refuseUnsafeNames(domain);
  await refuseNetworks(deps, { domain, generation, source });
  const known = await metadata.domains.get(domain.id);
  // A generation (a VM's time on one host) has one owner. If this host knows the owner of this generation, only that
  // owner may hand the VM over. A later generation may have any owner.
  const isForeign =
    known !== undefined && known.generation === generation && ![source, NOBODY].includes(known.owner);
  if (known?.owner === self) throw ownedHere(known, hostName);
  if (known !== undefined && (isForeign || known.generation > generation))
    throw new NodeError("NOT_OWNER", {
      domain: domain.name,
      owner: known.owner,
      generation: known.generation,
    });
  await refuseNamesake(deps, domain, { isNew: known === undefined });
  // Examine the files during the hypervisor's dry run. If both fail, report the hypervisor's error.
  const dryRun = hypervisor.compatibility?.tryOut(domain) ?? Promise.resolve();
  const examining = examineFiles(deps, arrival, { known, memoryBytes });
  await allDone([dryRun, examining]);
  const examined = await examining;
  await room.refuse(examined.need, hypervisor);
  return examined;
}

/** The refusal of a VM that this host owns itself. */
export function ownedHere({ name, generation }: DomainRecord, hostName: string): NodeError {
  return new NodeError("NOT_OWNER", { domain: name, owner: hostName, generation, isHere: true });
}

/** Examines this host's files for the arriving VM without changing them. `known`: this host's record of the VM. */
async function examineFiles(
  { metadata, paths, self, hostName, control, domains }: CopiesDeps,
  { domain, generation, source, bytesNeeded, repairsEnds = false, hypervisor }: Arrival,
  { known, memoryBytes }: { known: DomainRecord | undefined; memoryBytes: number },
): Promise<ExaminedCopies> {
  const replica = await metadata.replicas.get(domain.id, self);
  const { gate } = domains.vbds;
  const renames = await renamesOf({ metadata, hypervisor }, domain);
  const places: Place[] = [];
  for (const vbd of domain.vbds) {
    const found = renames.copies.get(vbd.name) ?? (await metadata.vbds.get(domain.id, vbd.name));
    // A path that leads to other data is forgotten before anything is written: see `forgetForeignPaths`.
    const record = found && (await gate.examine(found)).foreign === undefined ? found : undefined;
    const path = await placeOf({ hypervisor, paths }, domain, { ...vbd, known: record?.path });
    await gate.refuseUnmounted([{ domain: domain.id, name: vbd.name, path }]);
    places.push({ vbd, record, path });
  }
  const folder = hypervisor.manager && dirname(hypervisor.manager.arrivingFile(domain.id, ""));
  const { fileBytesMax, ...inStore } = await refuseFullStore(
    hypervisor,
    places.map(({ vbd, path }) => ({ ...vbd, domain: domain.id, path })),
    { hostName, dataBytes: bytesNeeded },
  );
  const present = places.filter(({ path }) => isPresent(path));
  // True if this host may have a complete copy of the disk. If the VM's first migration to this host was aborted, its
  // copy was never complete, and any source may overwrite it without a proof.
  const isWhole = ({ record }: Place): boolean =>
    known !== undefined || record === undefined || replica === undefined || replica.generation > 0;
  const unprovedReason = present.some(isWhole)
    ? await control.doubtOfArrival(domain.id, { owner: source, generation })
    : undefined;
  if (unprovedReason !== undefined) {
    refuseFixedPlaces(present, { domain, host: hostName, unprovedReason });
    const need = { diskBytes: Math.min(bytesNeeded, fileBytesMax), memoryBytes, folder, ...inStore };
    return { copies: places.map(() => ({ kind: "none" })), need, unprovedReason };
  }
  const copies: CopyAtDestination[] = [];
  const replaced = await disksOfOtherForm({ metadata, paths, hypervisor, domains }, domain);
  const written = present.filter(({ vbd }) => !replaced.includes(vbd));
  await allDone(written.map(({ vbd: { name }, path }) => gate.refuseUsed({ domain: domain.id, name, path })));
  for (const place of places) {
    const { name } = place.vbd;
    if (renames.copies.has(name) || renames.namesakes.includes(name)) {
      await gate.refuseUsed({ domain: domain.id, name, path: place.path });
      copies.push({ kind: "unknown", reason: "the VM's disks have other names now" });
      continue;
    }
    if (replaced.includes(place.vbd)) {
      copies.push({ kind: "unknown", reason: "the disk has another format, base image or size now" });
      continue;
    }
    copies.push(await examineCopy(place, { domain, replica, hostName, repairsEnds }));
  }
  const presentBytes = present.reduce((sum, { path }) => sum + occupiedBytes(path), 0);
  const need = {
    diskBytes: Math.min(bytesNeeded - presentBytes, fileBytesMax),
    memoryBytes,
    folder,
    ...inStore,
  };
  return { copies, need };
}

/**
 * Throws DOMAIN_EXISTS if this host has another VM of this name. Exception: a VM that was here before may return if the
 * other one is only an old copy.
 */
async function refuseNamesake(
  { metadata, self, hostName }: CopiesDeps,
  { id, name }: Pick<DomainDescription, "id" | "name">,
  { isNew }: { isNew: boolean },
): Promise<void> {
  const namesakes = (await metadata.domains.named(name)).filter(
    (record) => record.id !== id && record.state !== "gone",
  );
  const namesake = namesakes.find(({ owner }) => owner === self) ?? (isNew ? namesakes[0] : undefined);
  if (namesake === undefined) return;
  const isCopy = namesake.owner !== self;
  throw new NodeError("DOMAIN_EXISTS", { name, domain: namesake.id, host: hostName, isCopy });
}

/**
 * Throws OWNERSHIP_UNPROVED if a disk cannot get a new file while its old copy is kept, for example because the copy is
 * a device.
 */
function refuseFixedPlaces(
  present: readonly Place[],
  {
    domain,
    host,
    unprovedReason,
  }: { domain: Pick<DomainDescription, "id" | "name">; host: string; unprovedReason: string },
): void {
  const proof = `the source has not proved that it owns the VM (${unprovedReason})`;
  const refuse = (reason: string, remedy: string): never => {
    throw new NodeError("OWNERSHIP_UNPROVED", { domain: domain.name, host, reason, remedy });
  };
  const device = present.find(({ path }) => statSync(path).isBlockDevice());
  if (device !== undefined) {
    refuse(
      `${proof}, and a device such as ${device.path} cannot be kept beside a new replica`,
      `if nobody needs that replica, ${toType`sojourn destroy ${domain.id} --purge`} on ${host} forgets the device, or deletes it if Sojourn has made it; then migrate again`,
    );
  }
  if (present.some(({ record }) => (record?.kept?.length ?? 0) >= KEPT_MAX)) {
    refuse(
      `${proof}, and ${KEPT_MAX} older replicas are kept beside it already`,
      `${toType`sojourn purge ${domain.id}`} on ${host} deletes those, with the VM's other left-over files`,
    );
  }
}

const UUID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/;
const VBD_NAME = /^[A-Za-z0-9][A-Za-z0-9_.-]{0,63}$/;

/** Ids and names become parts of paths, so a peer must not be able to choose any path. Throws PEER_MISBEHAVED. */
export function refuseUnsafeNames({
  id,
  name: called,
  vbds,
}: Pick<DomainDescription, "id" | "name" | "vbds">): void {
  if (!UUID.test(id)) throw new NodeError("PEER_MISBEHAVED", { reason: "a VM's id is not a UUID" });
  if (!isPlainName(called))
    throw new NodeError("PEER_MISBEHAVED", { reason: `"${called}" cannot be a VM's name` });
  const bad = vbds.find(({ name }) => !isVbdName(name));
  if (bad !== undefined)
    throw new NodeError("PEER_MISBEHAVED", { reason: `"${bad.name}" cannot be a disk's name` });
}

export function isVbdName(name: string): boolean {
  return VBD_NAME.test(name) && !name.includes("..");
}

async function examineCopy(
  { vbd, record, path }: Place,
  {
    domain,
    replica,
    hostName,
    repairsEnds,
  }: {
    domain: DomainDescription;
    replica: ReplicaRecord | undefined;
    hostName: string;
    repairsEnds: boolean;
  },
): Promise<CopyAtDestination> {
  if (!isPresent(path)) return { kind: "none" };
  refuseOtherSize(path, {
    domain,
    vbd,
    hostName,
    knownBytes: record && (repairsEnds ? 0 : record.sizeBytes),
  });
  if (record === undefined || replica === undefined) {
    return { kind: "unknown", reason: "this host has no record of what the file contains" };
  }
  if (replica.state !== "whole")
    return { kind: "unknown", reason: replica.reason ?? `the replica is ${replica.state}` };
  const change = await changeOf(record);
  if (change !== undefined) return { kind: "unknown", reason: change };
  return { kind: "replica", generation: replica.generation };
}

/**
 * Throws VBD_SIZE_MISMATCH if the copy's size does not fit. A smaller file is fine if it has at least its recorded
 * size, or is a qcow2 image: it is enlarged when it is opened. A device must be enlarged by the operator.
 */
function refuseOtherSize(
  path: string,
  {
    domain,
    vbd: { name, sizeBytes },
    hostName,
    knownBytes,
  }: { domain: DomainDescription; vbd: VbdDescription; hostName: string; knownBytes: number | undefined },
): void {
  const foundBytes = sizeOfPath(path);
  const isDevice = statSync(path).isBlockDevice();
  const mayBeShort = foundBytes >= (knownBytes ?? Infinity) || qcow2Names(domain).includes(name);
  const grows = !isDevice && mayBeShort && foundBytes < sizeBytes;
  if (foundBytes === sizeBytes || grows) return;
  const vbd = `${domain.name}/${name} (${path} on ${hostName})`;
  const enlarge = `enlarge ${path} on ${hostName} (${toType`lvextend --size ${sizeBytes}b ${path}`}, if it is a logical volume)`;
  const resize = `${toType`sojourn resize ${domain.name} ${name} ${foundBytes}`} enlarges the VM's disk to match`;
  const mend =
    knownBytes === undefined
      ? undefined
      : `${toType`sojourn check ${domain.name}`} repairs the truncated file`;
  const isSmaller = foundBytes < sizeBytes;
  const remedy = isSmaller ? (isDevice ? enlarge : mend) : resize;
  throw new NodeError("VBD_SIZE_MISMATCH", { vbd, sizeBytes, foundBytes, ...(remedy && { remedy }) });
}

/** Returns the fields of a VM's record that come from another host's description of the VM. */
export function describedFields(domain: DomainDescription): Pick<DomainRecord, keyof DomainDescription> {
  const { id, name, hypervisor, memoryBytes, config } = domain;
  const vbds = domain.vbds.map((vbd) => ({ name: vbd.name, sizeBytes: vbd.sizeBytes }));
  return { id, name, hypervisor, memoryBytes, config, vbds };
}
