/**
 * Receives one VM on this host: does what the migration's `DestinationDriver` asks of the disk copies, the metadata and
 * the hypervisor.
 */

import { rm } from "node:fs/promises";
import type { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import type { DomainDescription, MigrationId, SyncChoice, VbdIndex } from "../../../../protocol/messages.ts";
import { qcow2Names } from "../../../../protocol/qcow2-names.ts";
import { isOffState, type TravellingState } from "../../../../protocol/travelling-state.ts";
import { byteRangeOf, type Generation } from "../../../../protocol/units.ts";
import { FdByteFile } from "../../../../storage/files/byte-file.ts";
import { isPresent } from "../../../../storage/files/missing.ts";
import { dropPageCache } from "../../../../storage/files/page-cache.ts";
import { PresenceLog } from "../../../../storage/logs/presence-log.ts";
import { presentPoint } from "../../../../storage/metadata/point-repository.ts";
import type { DomainRecord, ReplicaRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import { SerialQueue } from "../../../../storage/queues.ts";
import { sumsOf } from "../../../../storage/sums/block-sum.ts";
import type { SumFile } from "../../../../storage/sums/sum-file.ts";
import { makeDomainFolder } from "../../../config/host-paths.ts";
import {
  type DomainSpec,
  type DomainStatus,
  hasEnded,
  type IncomingMemory,
} from "../../../hypervisors/hypervisor.ts";
import type { ArrivedBlocks, Attachment, Copies } from "../../attachment/attachment.ts";
import { CopyAttachment } from "../../attachment/copy-attachment.ts";
import type { NbdAttachmentOptions } from "../../attachment/nbd-attachment.ts";
import type { SummedDisk } from "../../check/known-damage.ts";
import type { DataDeps } from "../../deps.ts";
import { forgetForeignPaths } from "../../domains/copies/foreign-paths.ts";
import {
  beginOtherForms,
  removeFormerCopies,
  restoreFormerCopies,
} from "../../domains/copies/former-copies.ts";
import { forgetNotes, type Keeping, restoreKept } from "../../domains/copies/kept-copies.ts";
import type { KeptMemory } from "../../domains/copies/kept-memory.ts";
import { renameCopies, renamesOf } from "../../domains/copies/renamed-copies.ts";
import { setAsideFolders } from "../../domains/copies/undo-files.ts";
import type { DiskSums } from "../../domains/disks/disk-sums.ts";
import { refuseOtherFile, shortenClosed, withFormats } from "../../domains/disks/qcow2-vbds.ts";
import { isReplacedByHand, twinsOf } from "../../domains/guests/twins.ts";
import type { HostDomains } from "../../domains/host-domains.ts";
import type { Hooks } from "../../hooks/hooks.ts";
import { CopyEdit } from "../../replicas/copy-edit.ts";
import { createFiles, placeFiles } from "../../replicas/copy-files.ts";
import { CUT_SHORT, isFirstAttempt, restoredLabel } from "../../replicas/copy-labels.ts";
import { PostcopyUndo, type SourceLink } from "../../replicas/postcopy-undo.ts";
import type { PrecopyUndo } from "../../replicas/precopy-undo.ts";
import type { ReceptionRoom } from "../../transfer/reception-room.ts";
import type { DestinationDeps, ResumeHooks, TrustedCopy } from "./destination-deps.ts";
import { disksKnownTo, type KnownDisksDeps } from "./known-disks.ts";
import { ArrivedCopies, NO_MEMORY } from "./no-guest.ts";
import type { KnownDisks } from "./offer-reception.ts";
import { peekPresence } from "./presence-logs.ts";

export type IncomingDomainDeps = Pick<KnownDisksDeps, "templates"> &
  DataDeps<"self" | "hostName" | "metadata" | "paths" | "clock" | "log" | "faults" | "changed"> & {
    domains: HostDomains;
    hooks: Hooks;
    room: ReceptionRoom;
    keptMemory: KeptMemory;
    markKnownDamage(copy: SummedDisk): Promise<void>;
  };

export type IncomingDomain = {
  migration: MigrationId;
  /** The VM's generation at the source. It ends with the handover, and the next one begins here. */
  generation: Generation;
  domain: DomainDescription;
  /** The VM's state when the migration began. A VM that is off stays off. */
  state: TravellingState;
  /** The source host. */
  source: string;
};

const SUSPENDED: DomainStatus = { state: "suspended" };

export class DomainReception {
  /**
   * Why the source has not proved that it has the VM; undefined if it has proved it. Without a proof, the copies that
   * are here are kept, and the VM gets new files.
   */
  unprovedReason: string | undefined;
  /** Set if this host's replica has a recovery point, which has to outlast a failure of the migration. */
  undo: PrecopyUndo | undefined;
  /** Set when the migration has its driver. */
  source: SourceLink = { isUp: () => false, pointsLost: () => {} };
  /** The sums of the arriving disks. A restart of the daemon loses them. */
  sums: DiskSums | undefined;
  trusted: readonly TrustedCopy[] = [];
  /** Set if `resume` has found that the guest has ended. The disks still get their missing blocks. */
  whyGuestLost: string | undefined;
  /** True if the guest stays paused here. The operator may pause or resume it until the freeze. */
  isPaused: boolean;
  readonly keptMemory: DestinationDeps["keptMemory"];
  readonly #deps: IncomingDomainDeps;
  readonly #incoming: IncomingDomain;
  #choices: readonly SyncChoice[] = [];
  #edit: CopyEdit | undefined;
  #copies: CopyAttachment | undefined;
  /** The checksum file of each disk. */
  #sumFiles: readonly SumFile[] = [];
  #postcopyUndo: Promise<PostcopyUndo | undefined> | undefined;
  #hasWritten = false;
  /** True if this process has received the guest's memory. */
  #hasReceivedGuest = false;
  #generationStarted: Promise<void> | undefined;
  /** The receiver that was started beside pre-copy, until `prepareMemory` takes it. Never rejects. */
  #early: Promise<IncomingMemory | undefined> | undefined;
  #staged: Attachment | undefined;
  /** Set while the hypervisor that receives this VM may connect to the VM's disk exports. */
  #reserved: DomainSpec | undefined;
  /** `keepMissing` runs one call at a time, so that the record of an earlier attempt never overwrites a later one. */
  readonly #keeping = new SerialQueue();
  /**
   * Logs of missing blocks that are open, but not used by a disk export yet. The export takes them over, so it need
   * not read them from disk.
   */
  readonly #begun = new Map<VbdIndex, PresenceLog>();

  constructor(deps: IncomingDomainDeps, incoming: IncomingDomain) {
    this.#deps = deps;
    this.#incoming = incoming;
    this.isPaused = incoming.state === "suspended";
    const { domain, generation, source } = incoming;
    this.keptMemory = deps.keptMemory.arrivalOf(domain.id, { owner: source, generation });
  }

  /** True if the VM has no guest. Then only its disks and its definition arrive, and it stays off. */
  get #isOff(): boolean {
    return isOffState(this.#incoming.state);
  }

  /** Returns how much memory is left for this host's processes once the arriving VMs have their memory. */
  spareMemoryBytes(): number {
    const { domains, room } = this.#deps;
    const { domain, migration } = this.#incoming;
    if (domains.hasOwnMemory(domain.hypervisor)) return process.availableMemory();
    return room.spareMemoryBytes(migration, domain.memoryBytes);
  }

  openCopies(choices: readonly SyncChoice[]): Promise<Copies> {
    const { domain } = this.#incoming;
    return this.#deps.domains.locks.files.run(domain.id, () => this.#openCopies(choices));
  }

  async #openCopies(choices: readonly SyncChoice[]): Promise<Copies> {
    const { metadata, paths, domains } = this.#deps;
    const { domain, migration } = this.#incoming;
    const hypervisor = domains.hypervisor(domain.hypervisor);
    this.#choices = choices;
    makeDomainFolder(paths, domain.id);
    await forgetForeignPaths(this.#deps, domain.id);
    if (this.unprovedReason === undefined) await this.#followRenames();
    const replaced =
      this.unprovedReason === undefined ? await beginOtherForms({ ...this.#deps, hypervisor }, domain) : [];
    const edit = await CopyEdit.open(this.#deps, domain.id);
    const { sums } = edit;
    this.sums = sums;
    this.#edit = edit;
    await this.undo?.begin(edit);
    const keeping =
      this.unprovedReason === undefined ? undefined : await this.#reasonToKeep(this.unprovedReason);
    const vbds = await placeFiles(this.#deps, domain, { keeping });
    // Checksums outlast a crash only with undo logs, which name the blocks that have changed.
    const changes = (await this.undo?.open(vbds, { replaced, migration })) ?? { sums: await sums.atRest([]) };
    await metadata.journal.commit({ vbds, ...changes });
    // Create the new files after their records: after a crash in between, `restoreKept` finds and deletes them.
    const created = await createFiles(this.#deps, vbds);
    this.#sumFiles = vbds.map((vbd) => sums.of(vbd, { isNew: created.includes(vbd.name) }));
    this.trusted = vbds
      .map(({ path }, vbd) => ({ vbd, path, sums: this.#sumFiles[vbd]! }))
      .filter(({ vbd }) => choices[vbd]?.rung === "bitmaps");
    for (const { vbd, ...copy } of this.trusted)
      await this.#deps.markKnownDamage({ ...copy, domain: domain.id, disk: vbds[vbd]!.name });
    // After a failed flush, the cache has blocks that the disk lacks. Their hashes would match, so they would not be sent.
    for (const [vbd, { path }] of vbds.entries())
      if (choices[vbd]?.rung === "hashes") await dropPageCache(path);
    const { room } = this.#deps;
    room.begin(
      migration,
      vbds.map(({ path }) => path),
    );
    domains.vbds.noteFiles(this.#record(), vbds);
    const held = await edit.openFiles(vbds);
    this.#copies = CopyAttachment.overwriting(withFormats(domain, vbds), held, {
      sums: this.#sumFiles,
      arriving: (bytes) => this.#arriving(bytes),
      undo: this.undo,
    });
    // A way back is usually short. Ignore an error: `prepareMemory` tries again.
    if (hypervisor.receivesEarly && !this.#isOff && choices.every(({ rung }) => rung === "bitmaps"))
      this.#early = this.#startReceiver().catch(() => undefined);
    return this.#copies;
  }

  async #followRenames(): Promise<void> {
    const { domain } = this.#incoming;
    const host = { ...this.#deps, hypervisor: this.#deps.domains.hypervisor(domain.hypervisor) };
    const renames = await renamesOf(host, domain);
    if (renames.copies.size === 0) return;
    // The point is set aside, unless the operator has let it go: see `IncomingPoints.losesNewest`.
    await this.undo?.giveUp("a disk has another name now", { isSetAside: !this.undo.mayDropPoint });
    await renameCopies(host, domain.id, renames);
  }

  /** Called before blocks are written. Throws DESTINATION_FULL, unless the space of the undo logs makes them fit. */
  async #arriving(bytes: number): Promise<void> {
    this.#hasWritten = true;
    await this.#deps.room.arrived(this.#incoming.migration, bytes).catch(async (error: unknown) => {
      if (!(await this.undo?.giveWay(error))) throw error;
    });
  }

  async #reasonToKeep(reason: string): Promise<Keeping> {
    const { metadata, self, clock, log } = this.#deps;
    const { domain, migration, source } = this.#incoming;
    const generation = (await metadata.replicas.get(domain.id, self))?.generation ?? 0;
    log.warn(
      "a migration's source has not proved that it owns the VM: the disks go to new files, and the old replica is kept",
      {
        domain: domain.id,
        migration,
        source,
        reason,
        generation,
      },
    );
    return { generation, keptAt: clock.wallMs(), migration, reason };
  }

  /** Returns the disks on which this host looks for blocks that the source offers. */
  async knownDisks(): Promise<KnownDisks> {
    const own = (await this.#vbds()).map(({ path }) => path);
    return { own, others: await disksKnownTo(this.#incoming.source, this.#deps) };
  }

  /**
   * Closes the copies after a migration that ended before the handover. A replica with a recovery point keeps that.
   * Another replica may have got only the blocks that changed since (`bitmaps`). Then it still counts as that replica:
   * a later migration sends those blocks again. But no guest may boot from it (`isBootable`). Any other copy is marked
   * as unknown.
   */
  closeCopies(copies: Copies | undefined): Promise<void> {
    return this.#closeCopies(copies).finally(() => Promise.all([this.undo?.close(), this.sums?.close()]));
  }

  async #closeCopies(copies: Copies | undefined): Promise<void> {
    const { metadata, self, clock, domains } = this.#deps;
    const { domain } = this.#incoming;
    if (this.#early !== undefined) await this.discardMemory();
    await this.#closeBegun();
    await copies?.flush().finally(() => copies.close());
    const about = { domain: domain.id, migration: this.#incoming.migration };
    await domains.vbds.gate.settle(domain.id);
    const restored = await restoreFormerCopies(this.#deps, domain.id);
    const keptSinceMs = await restoreKept(this.#deps, about);
    const isFirstVisit = (await metadata.domains.get(domain.id)) === undefined;
    if (keptSinceMs !== undefined || isFirstVisit) {
      await forgetNotes(metadata, { domain: domain.id, self, sinceMs: keptSinceMs ?? 0 });
    }
    if (keptSinceMs !== undefined) return;
    const displacement = this.#edit?.displacement;
    if (displacement !== undefined) await this.undo?.giveUp(displacement);
    // Ask the records, because a restart of the daemon loses `undo`.
    if ((await presentPoint(metadata, { domain: domain.id, self }))?.whole !== undefined)
      return this.undo?.abandon();
    const replica = await metadata.replicas.get(domain.id, self);
    if (replica === undefined) return;
    const updatedAt = clock.wallMs();
    if (await this.#isAsBefore(restored, replica)) {
      return metadata.journal.commit({
        replicas: [restoredLabel(replica, { updatedAt, hasWritten: false })],
      });
    }
    const isReplica =
      copies !== undefined &&
      displacement === undefined &&
      // A partly updated qcow2 image mixes old and new tables, so such a copy must never be adopted.
      qcow2Names(domain).length === 0 &&
      replica.generation > 0 &&
      this.#choices.length > 0 &&
      this.#choices.every(({ rung }) => rung === "bitmaps");
    if (!isReplica) {
      const written = (await metadata.vbds.list(domain.id)).filter(({ name }) => !restored.includes(name));
      await shortenClosed(domains.vbds.gate, withFormats(domain, written));
      await metadata.journal.commit({
        replicas: [{ ...replica, updatedAt, state: "unknown", reason: CUT_SHORT }],
      });
      return;
    }
    const vbds = await domains.vbds.identify(domain);
    await metadata.journal.commit({
      vbds,
      sums: await this.sums?.atRest(vbds),
      replicas: [restoredLabel(replica, { updatedAt, hasWritten: this.#hasWritten })],
    });
  }

  /** Whether the migration has left a complete old copy alone, because each of its disks had got another file. */
  async #isAsBefore(restored: readonly string[], label: ReplicaRecord): Promise<boolean> {
    const { metadata, domains } = this.#deps;
    const known = restored.length > 0 ? await metadata.domains.get(label.domain) : undefined;
    // A copy that gets recovery points is not the end of a generation.
    if (known === undefined || (await metadata.points.get(known.id)) !== undefined) return false;
    if (label.generation === 0 || !isFirstAttempt(label)) return false;
    const vbds = await domains.vbds.vbdsOf(known);
    return vbds.every(({ name, identity }) => restored.includes(name) && identity !== undefined);
  }

  async prepareMemory(): Promise<IncomingMemory> {
    if (this.#early === undefined) return this.#startReceiver();
    const early = await this.#early;
    if (early === undefined || early.isLost?.())
      return this.discardMemory().then(() => this.#startReceiver());
    this.#early = undefined;
    return early;
  }

  async #startReceiver(): Promise<IncomingMemory> {
    const { domains } = this.#deps;
    const { domain, generation } = this.#incoming;
    await this.#startGeneration();
    const spec = domains.vbds.spec({ ...domain, generation: generation + 1 }, await this.#vbds());
    // Refuse an image that names another file. Arriving blocks are checked for that, but blocks of the old copy were
    // not.
    for (const { path, isQcow2, layer } of withFormats(domain, await this.#vbds()))
      if (isQcow2) refuseOtherFile(path, layer);
    await domains.layers.place(domain);
    if (this.#isOff) {
      await this.#endStrayGuest();
      const resting = domains.hypervisor(domain.hypervisor).manager?.resting;
      await resting?.forgetStay(spec);
      await resting?.leaves(spec);
      return NO_MEMORY;
    }
    this.#reserved = spec;
    this.#hasReceivedGuest = true;
    domains.vbds.reserve(spec, generation + 1);
    return this.#startGuest(spec);
  }

  /** libvirt runs the host's hooks when it starts the guest. The guest's memory would not fit a disk that they have changed. */
  async #startGuest(spec: DomainSpec): Promise<IncomingMemory> {
    const hypervisor = this.#deps.domains.hypervisor(this.#incoming.domain.hypervisor);
    if (hypervisor.manager === undefined || this.#copies === undefined) return hypervisor.migrateIn(spec);
    const { result: memory, written } = await this.#copies.watch(() => hypervisor.migrateIn(spec));
    if (written[0] === undefined) return memory;
    const reason = this.#edit!.spoil(written[0], "a hook of libvirt or another program");
    await memory.discard();
    throw new Error(`${reason} while the guest was arriving; stop the VM to move it, or change the hook`);
  }

  /** Ends a guest that an interrupted fence has left here. `start` would resume its old memory on the new disks. */
  async #endStrayGuest(): Promise<void> {
    const { domains, metadata, self } = this.#deps;
    const record = this.#record();
    const hypervisor = domains.hypervisor(record.hypervisor);
    if ((await hypervisor.status(record.id)).state !== "suspended") return;
    // A libvirt guest with this UUID may belong to another VM.
    if ((await twinsOf(metadata, hypervisor, record)).some(({ owner }) => owner === self)) return;
    if (!(await isReplacedByHand(metadata, hypervisor, record))) await hypervisor.destroy(record.id);
  }

  async hasGuestEnded(): Promise<boolean> {
    const { id, hypervisor } = this.#incoming.domain;
    return !this.#isOff && hasEnded(await this.#deps.domains.hypervisor(hypervisor).status(id));
  }

  /**
   * Ends the guest that was receiving the VM's memory, also one from before a restart of the daemon. Never ends a
   * running guest.
   */
  async discardMemory(): Promise<void> {
    const { domain } = this.#incoming;
    const hypervisor = this.#deps.domains.hypervisor(domain.hypervisor);
    const early = this.#early;
    this.#early = undefined;
    await (await early)?.discard();
    const { state } = await hypervisor.status(domain.id);
    // Call `destroy` even if the guest has ended by itself, because the VM's folder is still there.
    if (state !== "running") await hypervisor.destroy(domain.id);
    const reserved = this.#reserved;
    this.#reserved = undefined;
    if (reserved !== undefined) await this.#deps.domains.vbds.unreserve(reserved);
  }

  /**
   * Records which blocks this host still lacks. Blocks that arrived but are not flushed are noted too: after a power
   * loss they count as missing, and the source still has them. So a frozen guest need not wait for a flush.
   */
  keepMissing(missing: readonly BlockBitmap[]): Promise<void> {
    return this.#keeping.run(() => this.#keepMissing(missing));
  }

  async #keepMissing(missing: readonly BlockBitmap[]): Promise<void> {
    await this.#closeBegun();
    const displacement = this.#edit?.displacement;
    if (displacement !== undefined) throw new Error(displacement);
    if (this.#isOff) return this.#keepWhole(missing);
    const { paths, domains } = this.#deps;
    for (const [vbd, sums] of this.#sumFiles.entries()) sums.forget(missing[vbd]!);
    const unflushed = this.#copies!.unflushed();
    const { domain, generation, migration } = this.#incoming;
    await Promise.all(
      domain.vbds.map(async ({ name }, vbd) => {
        const path = paths.presenceLog(domain.id, name);
        const file = isPresent(path) ? FdByteFile.open(path) : FdByteFile.create(path);
        const presence = await PresenceLog.create(file, {
          generation: generation + 1,
          migration,
          bootId: domains.vbds.bootId,
          missing: missing[vbd]!,
          unflushed: unflushed[vbd]!,
        });
        this.#begun.set(vbd, presence);
      }),
    );
    await this.#startGeneration();
  }

  /**
   * For a VM that is off: checks that all blocks have arrived before the handover, and flushes them. The VM then needs
   * nothing more from its source, and can be started as soon as this host owns it.
   */
  async #keepWhole(missing: readonly BlockBitmap[]): Promise<void> {
    if (missing.some(({ population }) => population > 0))
      throw new Error("the source tried to hand over a stopped VM before it had sent all blocks");
    await this.#copies!.flush();
    await this.#startGeneration();
  }

  async #closeBegun(): Promise<void> {
    const begun = [...this.#begun.values()];
    this.#begun.clear();
    await Promise.all(begun.map((presence) => presence.close()));
  }

  /**
   * Creates the log of the blocks that the VM will write on this host. It must be durable before the first write, so it
   * is created while the memory is still being copied, not during the freeze.
   */
  #startGeneration(): Promise<void> {
    const { domains } = this.#deps;
    this.#generationStarted ??= this.#vbds().then((vbds) =>
      domains.vbds.startGeneration(this.#record(), vbds),
    );
    return this.#generationStarted;
  }

  /** The VM's record as it will be on this host. */
  #record(): DomainRecord {
    const { domain, generation } = this.#incoming;
    const vbds = domain.vbds.map(({ name, sizeBytes }) => ({ name, sizeBytes }));
    const { id, name, hypervisor, memoryBytes, config } = domain;
    const facts = { generation: generation + 1, owner: this.#deps.self, createdAt: 0 };
    return { id, name, hypervisor, memoryBytes, config, vbds, ...facts, state: "prepared" };
  }

  /**
   * Prepares the VM's start before the handover: exports the disks, where writes wait until the VM is this host's, and
   * connects the hypervisor to them. So `resume` has less to do while the guest is frozen. `loaded` resolves when the
   * hypervisor has the memory.
   */
  async stage(loaded: Promise<unknown>, hooks: ResumeHooks): Promise<void> {
    if (this.#isOff) return;
    const { domains } = this.#deps;
    const { domain } = this.#incoming;
    this.#staged = await domains.vbds.stage(this.#record(), this.#arrivals(hooks), this.#copies?.links);
    await domains.hypervisor(domain.hypervisor).makeReady(domain.id, loaded);
  }

  /** Undoes what `stage` has prepared for the VM's start, because the handover did not come. */
  async unstage(): Promise<void> {
    const staged = this.#staged;
    this.#staged = undefined;
    if (staged !== undefined) await this.#deps.domains.vbds.unstage(staged);
    // Pre-copy may go on, and give the point up.
    this.#postcopyUndo = undefined;
    await this.#closeBegun();
    // Let the hypervisor connect to the disk exports again: the memory stream may go on, or a new process may start.
    if (this.#reserved !== undefined)
      this.#deps.domains.vbds.reserve(this.#reserved, this.#incoming.generation + 1);
  }

  /**
   * Exports the disks for the VM's new generation (its time on this host), and lets the VM run. Also called after a
   * restart of the daemon.
   */
  async resume(copies: Copies | undefined, hooks: ResumeHooks): Promise<Copies> {
    const { domains, metadata } = this.#deps;
    const { domain } = this.#incoming;
    await copies?.close();
    await this.#edit?.complete();
    if (this.#isOff) {
      // Store the files' identity, so that the next start or migration notices changes by other programs.
      await metadata.journal.commit({ vbds: await domains.vbds.identify(domain) });
      const spec = domains.vbds.spec(this.#record(), await this.#vbds());
      await domains.hypervisor(domain.hypervisor).manager?.resting.arrives(spec);
      return new ArrivedCopies(domain.vbds);
    }
    const staged = this.#staged;
    this.#staged = undefined;
    // If `stage` has prepared the VM's start, `#record` returns the same record that the journal has. Do not read the
    // journal in that case, because the frozen guest is waiting.
    const record = staged === undefined ? await metadata.domains.get(domain.id) : this.#record();
    if (record === undefined) throw new Error(`no record of VM ${domain.id}`);
    if (staged === undefined) await this.#endGuestAfterFailedFlush();
    const attachment =
      staged === undefined
        ? await domains.vbds.open(record, this.#arrivals(hooks))
        : domains.vbds.takeOver(record, staged);
    this.#reserved = undefined;
    const hypervisor = domains.hypervisor(domain.hypervisor);
    // After a restart of the daemon the VM may already be running: guests outlive the daemon. Ask for a paused
    // guest too, because no failed `resume` would show that it has ended.
    const status = staged === undefined || this.isPaused ? await hypervisor.status(domain.id) : SUSPENDED;
    if (hasEnded(status)) await this.#noteLostGuest(status, record);
    if (status.state === "suspended" || status.state === "incoming") {
      await (this.isPaused ? hypervisor.manager?.arrivesPaused(domain.id) : hypervisor.resume(domain.id));
      void this.#deps.hooks.run("post-resume", {
        domain: domain.id,
        name: domain.name,
        migration: this.#incoming.migration,
        from: this.#incoming.source,
        to: this.#deps.hostName,
        generation: record.generation,
      });
    }
    return attachment;
  }

  /**
   * Opening the disks after a failed flush gives up the writes that were not flushed, as a power cut does. A guest that
   * has outlived the daemon would count on them: QEMU repeats only the flush.
   */
  async #endGuestAfterFailedFlush(): Promise<void> {
    const { domains, paths, log } = this.#deps;
    const { id, hypervisor } = this.#incoming.domain;
    if (domains.vbds.attachment(id) !== undefined) return;
    const presence = await peekPresence(this.#incoming, { paths, bootId: domains.vbds.bootId });
    if (!presence.hasFlushFailed) return;
    log.error("a failed flush in post-copy has lost writes, so the VM's guest is ended", { domain: id });
    await domains.hypervisor(hypervisor).destroy(id);
  }

  /**
   * Records a guest that has ended before it ran as crashed, so that `recover` boots it: libvirt reports a killed guest
   * without a definition as shut off. So do libvirt and Xen after a power cut, so the same holds for a guest from before
   * a restart of the daemon, unless it is known to have shut down. `before` is the VM's record before its disks were
   * opened: from then on, any guest that is off may be recorded as stopped.
   */
  async #noteLostGuest({ detail }: DomainStatus, before: DomainRecord): Promise<void> {
    const { domains, metadata, self, log, changed } = this.#deps;
    const { id } = this.#incoming.domain;
    this.whyGuestLost = detail ?? "its process has ended";
    log.error("a VM was handed over to this host, but its guest has ended", { domain: id, detail });
    await domains.exclusive(id, async () => {
      const record = await metadata.domains.get(id);
      if (record?.owner !== self || !(await this.hasGuestEnded())) return;
      if (!this.#hasReceivedGuest && isOffState(before.state)) return;
      await metadata.journal.commit({ domain: { ...record, state: "crashed" } });
      changed(id);
    });
  }

  #arrivals(hooks: ResumeHooks): NonNullable<NbdAttachmentOptions["incoming"]> {
    return {
      migration: this.#incoming.migration,
      presence: (vbd) => {
        const presence = this.#begun.get(vbd);
        this.#begun.delete(vbd);
        return presence;
      },
      undo: async (vbd, file) =>
        (await this.#undoOfPostcopy())?.over(this.#incoming.domain.vbds[vbd]!.name, file) ?? file,
      pull: (vbd, runs) => hooks.needBlocks({ type: "need-blocks", vbd, runs }),
      received: (vbd, blocks) => this.#sumReceived(vbd, blocks),
      complete: () => hooks.nothingMissing(),
      superseding: () => this.#deps.faults.point("destination-superseding-write"),
    };
  }

  /** Asks the records only after a restart of the daemon, because the frozen guest waits. */
  #undoOfPostcopy(): Promise<PostcopyUndo | undefined> {
    const { fallback } = this.undo ?? {};
    this.#postcopyUndo ??=
      this.#copies === undefined
        ? PostcopyUndo.resume(this.#deps, this.#incoming.domain.id, this.source).catch((error: unknown) => {
            this.#postcopyUndo = undefined;
            throw error;
          })
        : Promise.resolve(fallback && new PostcopyUndo(this.#deps, fallback, this.source, this.undo));
    return this.#postcopyUndo;
  }

  #sumReceived(vbd: VbdIndex, { runs, zeroes, data }: ArrivedBlocks): void {
    const sums = this.#sumFiles[vbd];
    if (sums === undefined) return;
    let from = 0;
    for (const run of runs) {
      const { length } = byteRangeOf(run, sums.sizeBytes);
      sums.fillUnknown(run, sumsOf(data.subarray(from, from + length)));
      from += length;
    }
    for (const run of zeroes) sums.fillUnknown(run, undefined);
  }

  /** Seals the checksums of the received disks. Never rejects: after a failure, they just count as unknown. */
  async #sealSums(): Promise<void> {
    const { metadata, log } = this.#deps;
    const { domain, generation } = this.#incoming;
    this.#copies?.acceptCompared();
    this.#sumFiles = [];
    const sums = await this.sums?.live(generation + 1);
    await this.sums?.close();
    if (sums === undefined) return;
    await metadata.journal
      .commit({ sums })
      .catch((error: unknown) =>
        log.warn("the checksums of a VM's disks were not stored", { domain: domain.id, error }),
      );
  }

  /** Post-copy is over, and all blocks are on disk: seal their sums, and delete the logs of the migration. */
  async forgetMissing(): Promise<void> {
    const { paths, domains } = this.#deps;
    const { domain } = this.#incoming;
    await (await this.#postcopyUndo)?.end();
    await this.#sealSums();
    for (const { name } of domain.vbds) await rm(paths.presenceLog(domain.id, name), { force: true });
    await domains.hypervisor(domain.hypervisor).manager?.hasAllBlocks(domain);
    await this.#removeFormerCopies().catch((error: unknown) =>
      this.#deps.log.warn("a VM's former disks could not be deleted", { domain: domain.id, error }),
    );
  }

  async #removeFormerCopies(): Promise<void> {
    const { paths, domains } = this.#deps;
    const { domain } = this.#incoming;
    const host = { ...this.#deps, hypervisor: domains.hypervisor(domain.hypervisor) };
    // Points that were set aside here may still need the former layers.
    if ((await removeFormerCopies(host, domain.id)) && (await setAsideFolders(paths, domain.id)).length === 0)
      await domains.layers.keepOnly(domain.id, [domain]);
  }

  async #vbds(): Promise<VbdRecord[]> {
    return this.#deps.domains.vbds.vbdsOf({
      id: this.#incoming.domain.id,
      vbds: [...this.#incoming.domain.vbds],
    });
  }
}
