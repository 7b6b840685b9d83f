/**
 * Proves that a copy on a logical volume was not written during a reboot, which resets the kernel's write counter. The
 * volume is read-only from the host's shutdown to the daemon's next start, and LVM's metadata shows that it has stayed so.
 *
 * After a crash or an error at any step, the copy keeps its identity from the last boot, and is compared. The disks of
 * this host's own VMs stay writable, because libvirt may start them before the daemon.
 */

import { isDeepStrictEqual } from "node:util";
import { z } from "zod";
import { messageOf } from "../../../../protocol/errors.ts";
import { afterBoot, type FileIdentity, fingerprint } from "../../../../storage/files/file-identity.ts";
import { type LogicalVolume, logicalVolumeAt } from "../../../../storage/files/logical-volume.ts";
import { ownCopy, withIdentity } from "../../../../storage/metadata/own-copy.ts";
import { VbdRecord } from "../../../../storage/metadata/records.ts";
import { allowWrites, forbidWrites, readOnlyVersions } from "../../../hypervisors/read-only-volumes.ts";
import { isHostShuttingDown } from "../../../system/host-shutdown.ts";
import { JsonFile } from "../../../system/json-file.ts";
import type { DataDeps } from "../../deps.ts";
import type { WithGate } from "../disks/gate/gate.ts";
import { changeOf } from "../disks/vbd-identity.ts";
import { refuseOpenElsewhere, refuseOtherDomains } from "../disks/vbd-users.ts";

type Deps = DataDeps<"self" | "metadata" | "paths" | "log"> & WithGate;

type Identity = NonNullable<VbdRecord["identity"]>;

/** `vbd` has the identity with which the copy was closed. `index`: its position among the VM's disks. */
type Copy = LogicalVolume & { vbd: VbdRecord & { identity: Identity }; index: number };

/** By a volume's UUID: the identity that it had when it was read-only in this version of its group. */
const Proofs = z.record(
  z.string().regex(/^[\w-]+$/),
  z.object({ version: z.string(), identity: VbdRecord.shape.identity.unwrap() }),
);
type Proofs = z.infer<typeof Proofs>;

/**
 * Call this when all disks are closed. Does nothing unless the host shuts down: a restart of the daemon needs no proof,
 * and guests wait for it. Never rejects.
 */
export function protectVolumes(deps: Deps): Promise<void> {
  return attempt(deps, "copies on logical volumes will be compared after the boot", async () => {
    const closed = await closedCopies(deps);
    if (closed.length === 0 || !(await isHostShuttingDown())) return;
    const copies = await untouched(deps, closed);
    if (copies.length === 0) return;
    const uuids = copies.map(({ uuid }) => uuid);
    await attempt(deps, "not all copies could be made read-only", () => forbidWrites(uuids));
    const versions = await readOnlyVersions(uuids);
    const proofs: Proofs = {};
    // Examine them again: the counter must cover all the time before these versions.
    for (const { uuid, vbd } of await untouched(deps, copies)) {
      const version = versions.get(uuid);
      if (version !== undefined) proofs[uuid] = { version, identity: vbd.identity };
    }
    await proofFile(deps).change(() => proofs);
  });
}

/**
 * Renews the identity of each proven copy, and allows writes again. Call this before any disk is opened. Never rejects:
 * a volume that stays read-only is made writable when it is opened.
 */
export function resumeVolumes(deps: Deps): Promise<void> {
  return attempt(deps, "copies on logical volumes stay read-only until they are used", async () => {
    const file = proofFile(deps);
    const proofs = file.read();
    const copies = (await closedCopies(deps)).filter(({ isReadOnly }) => isReadOnly);
    const uuids = [...new Set([...Object.keys(proofs), ...copies.map(({ uuid }) => uuid)])];
    if (uuids.length === 0) return;
    await attempt(deps, "copies on logical volumes will be compared", () => renew(deps, copies, proofs));
    await allowWrites(uuids);
    await file.change(() => ({}));
  });
}

async function renew(deps: Deps, copies: readonly Copy[], proofs: Readonly<Proofs>): Promise<void> {
  const renewed = new Map<Copy, FileIdentity>();
  for (const copy of copies) {
    const { path, identity } = copy.vbd;
    // A renewed counter is 0, which a volume that was written and activated again also has.
    if (!copy.showsActivation) continue;
    if (!isDeepStrictEqual(proofs[copy.uuid]?.identity, identity)) continue;
    const before = identity as unknown as FileIdentity;
    const next = afterBoot(before, await fingerprint(path, { seed: before.seed }));
    if (next !== undefined) renewed.set(copy, next);
  }
  if (renewed.size === 0) return;
  // Ask LVM last: the versions must cover all the time before the new counters.
  const versions = await readOnlyVersions(Object.keys(proofs));
  for (const [copy, identity] of renewed) {
    const { domain, path } = copy.vbd;
    if (versions.get(copy.uuid) === proofs[copy.uuid]!.version)
      await store(deps, copy, identity as unknown as Identity);
    else deps.log.info("a copy will be compared, because its volume group has changed", { domain, path });
  }
}

async function store({ metadata, self }: Deps, { vbd, index }: Copy, identity: Identity): Promise<void> {
  const { point } = await ownCopy({ metadata, self }, vbd.domain);
  await metadata.journal.commit(withIdentity(point, { vbd, index }, identity));
}

/** Returns the cleanly closed copies of other hosts' VMs that are active logical volumes. */
async function closedCopies({ metadata, self }: Deps): Promise<Copy[]> {
  const copies: Copy[] = [];
  for (const record of await metadata.vbds.list()) {
    // Leave files alone: their file system may hang.
    if (record.identity !== undefined && record.identity.taken === undefined) continue;
    const { known, disks } = await ownCopy({ metadata, self }, record.domain);
    const disk = disks.find(({ vbd }) => vbd.name === record.name);
    const identity = disk?.closed.identity;
    if (known?.owner === self || disk === undefined || identity?.taken === undefined) continue;
    const volume = await logicalVolumeAt(record.path);
    if (volume !== undefined) copies.push({ ...volume, vbd: { ...record, identity }, index: disk.index });
  }
  return copies;
}

/** Returns the copies that are unwritten, and that nothing else uses. Does not ask libvirt, which may have ended. */
async function untouched(deps: Deps, copies: readonly Copy[]): Promise<Copy[]> {
  const found: Copy[] = [];
  for (const copy of copies) {
    const { vbd } = copy;
    await attempt(deps, "a copy will be compared after the boot", async () => {
      await deps.domains.vbds.gate.refuseForeign(vbd);
      await refuseOtherDomains(deps.metadata, [vbd]);
      await refuseOpenElsewhere(vbd.path);
      if ((await changeOf(vbd)) === undefined) found.push(copy);
    });
  }
  return found;
}

function proofFile({ paths, log }: Deps): JsonFile<Proofs> {
  const onDamage = (error: unknown): void =>
    log.warn("the proofs for logical volumes are damaged", { reason: messageOf(error) });
  return new JsonFile(paths.volumeProofs, { schema: Proofs, empty: {}, onDamage });
}

function attempt({ log }: Deps, warning: string, work: () => Promise<void>): Promise<void> {
  return work().catch((error: unknown) => log.warn(warning, { reason: messageOf(error) }));
}
