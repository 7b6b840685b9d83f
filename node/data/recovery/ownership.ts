/** Makes this host the owner of a VM during `recover`: first records that durably, and only then lets the VM run. */

import { rm } from "node:fs/promises";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { diskLayersOf, withoutFileLayers } from "../../../protocol/layers.ts";
import type { Testimony } from "../../../protocol/recovery.ts";
import { isOffState } from "../../../protocol/travelling-state.ts";
import { blockCountOf } from "../../../protocol/units.ts";
import type { TermsRecord } from "../../../storage/metadata/point-records.ts";
import type {
  CustodyRecord,
  DomainRecord,
  HistoryRecord,
  StoredLogEntry,
} from "../../../storage/metadata/records.ts";
import { isOff } from "../../hypervisors/hypervisor.ts";
import { traitsOf } from "../../hypervisors/kinds.ts";
import { certify } from "../../transport/certificates.ts";
import type { HostSigner } from "../../transport/host-signer.ts";
import type { DataDeps } from "../deps.ts";
import { refuseOtherFile, withFormats } from "../domains/disks/qcow2-vbds.ts";
import { closeGeneration, readGenerationLog, storedEntries } from "../domains/disks/stored-log.ts";
import { changeOf, identified, isUnwritten } from "../domains/disks/vbd-identity.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { runningLabel } from "../replicas/copy-labels.ts";

export type OwnershipDeps = DataDeps<"self" | "metadata" | "paths" | "clock" | "changed"> & {
  domains: HostDomains;
  sign: HostSigner;
};

export type Ownership = {
  mine: Testimony;
  /**
   * Whether the VM may have run in the generations between the last one closed here and the new one. `unwritten`: it
   * has not. `unknown`: it may have, so older copies can no longer be compared by bitmaps.
   */
  log: "unwritten" | "unknown";
  journalRemoved: string | undefined;
  history: HistoryRecord;
  /** The schedules by which this host sends recovery points of the VM from now on. */
  terms?: TermsRecord | undefined;
};

/**
 * Makes this host the VM's owner, and then runs the VM, unless the record says that it is off or paused. The caller
 * holds the VM's lock, and no migration of it is running.
 */
export async function own(
  deps: OwnershipDeps,
  record: DomainRecord,
  { mine, log, journalRemoved, history, terms }: Ownership,
): Promise<void> {
  const { self, metadata, domains, paths, clock } = deps;
  const { id, generation } = record;
  await domains.vbds.close(id);
  const { guestGeneration: known, ...rest } = record;
  const isFrozen = mine.guest === "suspended";
  // The names of exports contain the number of a generation (the VM's time on one host). A frozen guest still uses the
  // names of the generation in which it was started, or in which it was to start on this host.
  const promised = mine.incoming === undefined ? generation : mine.incoming.generation + 1;
  const names = mine.claim?.owner === self ? mine.claim.generation : (mine.outgoing?.generation ?? promised);
  // An adopted VM may have run further on another host, so its guest goes back in time.
  const config = log === "unknown" && !isFrozen ? await withNewGenerationId(deps, record) : record.config;
  const next: DomainRecord = isFrozen ? { ...rest, guestGeneration: known ?? names } : { ...rest, config };
  const files = await domains.vbds.vbdsOf(next);
  // Refuse an image that names an unexpected file: it came from another host, and QEMU would open that file.
  for (const { path, isQcow2, layer } of withFormats(next, files)) if (isQcow2) refuseOtherFile(path, layer);
  // Check the base images first: a guest that boots on a changed one would damage its disk.
  if (!isFrozen && diskLayersOf(next).length > 0) await domains.layers.place(withoutFileLayers(next), files);
  await domains.vbds.startGeneration(next, files);
  const entries = log === "unknown" ? [] : await unwritten(deps, next);
  const sums = await domains.vbds.sums.editCopy(id);
  await metadata.journal.commit({
    sums: await sums.live(generation).finally(() => sums.close()),
    ...(journalRemoved === undefined ? {} : { journalRemoved }),
    domain: next,
    replicas: [runningLabel({ domain: id, host: self, updatedAt: clock.wallMs() })],
    log: { domain: id, entries },
    history,
    ...(terms && { terms }),
    custody: [await certificateOf(deps, next, { history, log })],
  });
  for (const { name } of next.vbds) await rm(paths.presenceLog(id, name), { force: true });
  // Compare the sizes of this host's disks with the record: a disk may have been enlarged here before this host owned
  // the VM.
  const fitting = await domains.fitIfPossible(next);
  const hypervisor = domains.hypervisor(next.hypervisor);
  if (isOffState(next.state)) {
    const vbds = await domains.vbds.identify(fitting);
    await metadata.journal.commit({ vbds });
    return hypervisor.manager?.resting.arrives(domains.vbds.spec(fitting, vbds));
  }
  if (isFrozen) {
    await domains.vbds.open(fitting);
    return next.state === "suspended" ? undefined : hypervisor.resume(id);
  }
  try {
    if (log === "unknown") await keepDamageFindable(deps, fitting);
    await domains.vbds.open(fitting);
    await hypervisor.destroy(id);
    await hypervisor.start(domains.vbds.spec(fitting, await domains.vbds.vbdsOf(fitting)));
  } catch (error) {
    await noteFailedBoot(deps, fitting).catch(() => undefined);
    throw error;
  }
  void domains.vbds.gate.use(files);
  await domains.endWindow(id);
}

/**
 * Renews the identity of each adopted disk in which only a sampled block has changed. That is damage, and no write. If all
 * blocks counted as written, their checksums would be dropped, and the damage would replace the sound copies.
 */
async function keepDamageFindable({ domains, metadata }: OwnershipDeps, record: DomainRecord): Promise<void> {
  for (const vbd of await domains.vbds.vbdsOf(record)) {
    if ((await changeOf(vbd)) !== undefined && (await isUnwritten(vbd)))
      await metadata.journal.commit({ vbds: [await identified(vbd)] });
  }
}

async function withNewGenerationId(
  { domains }: OwnershipDeps,
  { hypervisor, config }: DomainRecord,
): Promise<string> {
  const renewed = traitsOf(hypervisor).withNewGenerationId(config);
  if (renewed !== config) await domains.hypervisor(hypervisor).manager?.renewGenerationId(config);
  return renewed;
}

/** Records a failed boot as a crash. Otherwise the VM would count as running, or as shut down on purpose. */
async function noteFailedBoot(
  { domains, metadata, changed }: OwnershipDeps,
  record: DomainRecord,
): Promise<void> {
  const { state, isSilent } = await domains.hypervisor(record.hypervisor).status(record.id);
  if (isOff(state) && !isSilent) {
    await metadata.journal.commit({ domain: { ...record, state: "crashed" } });
    await domains.closeLeft(record).catch(() => undefined);
  }
  changed(record.id);
}

/**
 * Returns the certificate that names this host as the owner of the VM's new generation. The new owner signs it, and not
 * the former one, because only the new owner knows how it got the VM.
 */
async function certificateOf(
  { metadata, self, sign }: OwnershipDeps,
  { id, generation }: DomainRecord,
  { history, log }: Pick<Ownership, "history" | "log">,
): Promise<CustodyRecord> {
  const before = (await metadata.custody.list(id)).at(-1);
  const kind = log === "unwritten" ? "taken back" : "adopted";
  const facts = { kind, domain: id, generation, from: history.from, to: self } as const;
  const word = kind === "adopted" ? history.figures : "";
  return certify(
    { ...facts, timeMs: Math.round(history.endedAt), word, before, written: undefined },
    { self, sign },
  );
}

/**
 * Returns the log of the blocks that each generation before the new one has written. Some of these generations may not
 * be in the stored log. The VM did not run in them, so they get empty entries.
 */
async function unwritten({ metadata, self }: OwnershipDeps, record: DomainRecord): Promise<StoredLogEntry[]> {
  const { id, generation } = record;
  const stored = await metadata.generations.readLog(id);
  const latest = stored.at(-1)?.last;
  if (latest === undefined || latest >= generation) return [];
  let log = await readGenerationLog(metadata, { ...record, generation: latest + 1 });
  const written = record.vbds.map(({ sizeBytes }) => new BlockBitmap(blockCountOf(sizeBytes)));
  const replicas = (await metadata.replicas.list(id))
    .filter((replica) => replica.host !== self && replica.generation > 0)
    .map((replica) => replica.generation);
  for (let closed = latest + 1; closed < generation; closed++) {
    log = closeGeneration(log, { generation: closed, written, replicas });
  }
  return storedEntries(log.entries);
}
