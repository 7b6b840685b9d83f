/**
 * Opens and closes the disks of this host's VMs. Each VM has an attachment, which connects the guest with its disks,
 * and a log beside each disk's file, which names the written blocks. Both belong to one generation: the VM's present
 * time on this host.
 */

import { existsSync } from "node:fs";
import { dirname, join } from "node:path";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { assert, messageOf } from "../../../../protocol/errors.ts";
import { diskLayersOf, layerName } from "../../../../protocol/layers.ts";
import type { DomainDescription } from "../../../../protocol/messages.ts";
import { blockCountOf } from "../../../../protocol/units.ts";
import { readLayout } from "../../../../storage/blocks/qcow2-layout.ts";
import { currentBootId } from "../../../../storage/files/boot-id.ts";
import { FdByteFile } from "../../../../storage/files/byte-file.ts";
import { type HeldFile, usedPath } from "../../../../storage/files/held-file.ts";
import { isMissing, isPresent } from "../../../../storage/files/missing.ts";
import { DirtyLog } from "../../../../storage/logs/dirty-log.ts";
import { OpenUndoLogs } from "../../../../storage/logs/open-undo-logs.ts";
import { postCopyOf } from "../../../../storage/metadata/journal-queries.ts";
import type { DomainRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import type { ExportRegistry } from "../../../../storage/nbd/export-registry.ts";
import { makeDomainFolder } from "../../../config/host-paths.ts";
import { NodeError } from "../../../errors/errors.ts";
import type { LowerFile } from "../../../hypervisors/backing-chain.ts";
import {
  type DomainSpec,
  type DomainStatus,
  type Hypervisor,
  hasEnded,
  isOff,
} from "../../../hypervisors/hypervisor.ts";
import { allowWritesAt } from "../../../hypervisors/read-only-volumes.ts";
import type { Attachment } from "../../attachment/attachment.ts";
import type { CopyFile } from "../../attachment/copy-attachment.ts";
import {
  type NbdAttachmentOptions,
  type NbdVbd,
  readersNameOf,
  reserveExports,
} from "../../attachment/nbd-attachment.ts";
import type { DataDeps } from "../../deps.ts";
import { type Closed, ClosedWrites, disksOf } from "./closed-writes.ts";
import { CrashNotes } from "./crash-notes.ts";
import { Gate } from "./gate/gate.ts";
import { generationContexts } from "./generation-contexts.ts";
import {
  differsFromNote,
  type FilesOfDomain,
  GuestFiles,
  locate,
  locateNoted,
  removeNote,
} from "./guest-files.ts";
import { HostSums } from "./host-sums.ts";
import { shortenClosed, withFormats } from "./qcow2-vbds.ts";
import { changeOf, identifiedAsHeld, wasWritten, wasWrittenBeforeStart } from "./vbd-identity.ts";

export type HostVbdsDeps = DataDeps<"self" | "hostName" | "metadata" | "paths" | "clock" | "log"> & {
  hypervisors: ReadonlyMap<string, Hypervisor>;
  exports: ExportRegistry;
  /** Opens a VM's disks with the attachment that suits its hypervisor. */
  attach(domain: DomainRecord, options: NbdAttachmentOptions): Promise<Attachment>;
};

type LateContexts = { contexts?: NonNullable<NbdAttachmentOptions["contexts"]> };

export class HostVbds {
  /** Called when disks of a VM on this host were renamed, with each new name by the former one. Never rejects. */
  onRename: (domain: string, names: ReadonlyMap<string, string>) => Promise<void> = async () => undefined;
  /** Awaited before a VM's disks are opened, if another program has written to them while the VM was off. */
  onForeignWrite: (record: DomainRecord) => Promise<void> = async () => undefined;
  readonly #deps: HostVbdsDeps;
  readonly #attachments = new Map<string, Attachment>();
  readonly #late = new WeakMap<Attachment, LateContexts>();
  readonly #files = new WeakMap<Attachment, GuestFiles>();
  /** By VM: the error from opening a running guest's disks after a file was moved, replaced or deleted. */
  readonly #refusals = new Map<string, NodeError>();
  /** By VM: why its disks were abandoned, until they are opened again. */
  readonly #abandoned = new Map<string, string>();
  readonly #crashes = new CrashNotes();
  readonly closedWrites = new ClosedWrites();
  readonly bootId = currentBootId();
  readonly undoLogs = new OpenUndoLogs();
  readonly sums: HostSums;
  /** Every write to a stored disk, and every deletion of one, passes this. */
  readonly gate: Gate;

  constructor(deps: HostVbdsDeps) {
    this.#deps = deps;
    this.sums = new HostSums(deps, this.undoLogs);
    this.gate = new Gate({ ...deps, undoLogs: this.undoLogs, sums: this.sums });
  }

  /** The VMs whose disks are open. */
  get attached(): readonly string[] {
    return [...this.#attachments.keys()];
  }

  attachment(domain: string): Attachment | undefined {
    return this.#attachments.get(domain);
  }

  /** Undefined while the VM's disks are closed. */
  guestFiles(domain: string): GuestFiles | undefined {
    const attachment = this.#attachments.get(domain);
    return attachment && this.#files.get(attachment);
  }

  /** Returns VBD_REPLACED for each disk whose path no longer leads to the file that the VM's guest uses. */
  displacements(domain: string): NodeError[] {
    const refusal = this.#refusals.get(domain);
    return this.guestFiles(domain)?.displacements ?? (refusal === undefined ? [] : [refusal]);
  }

  /**
   * Returns the id of the migration that has brought the VM here, while its disks may lack blocks. Only that migration's
   * attachment knows which ones.
   */
  async postCopyOf(record: DomainRecord): Promise<string | undefined> {
    return (await postCopyOf(this.#deps.metadata, record))?.migration;
  }

  /** Throws MIGRATION_BUSY if the VM's disks may lack blocks, and its migration has not opened them yet. */
  async refuseIncomplete(record: DomainRecord): Promise<void> {
    const migration = this.#attachments.has(record.id) ? undefined : await this.postCopyOf(record);
    if (migration !== undefined) throw new NodeError("MIGRATION_BUSY", { domain: record.name, migration });
  }

  /**
   * Opens and exports the VM's disks. Throws NOT_OWNER if this host does not own the VM, VBD_REPLACED, and
   * MIGRATION_BUSY.
   */
  async open(record: DomainRecord, incoming?: NbdAttachmentOptions["incoming"]): Promise<Attachment> {
    this.#refuseForeign(record);
    const open = this.#attachments.get(record.id);
    if (open !== undefined) return open;
    if (incoming === undefined) await this.refuseIncomplete(record);
    const hypervisor = hypervisorOf(this.#deps, record.hypervisor);
    const untrustedReasons = incoming === undefined ? await this.#untrustedReasonsOf(record) : undefined;
    const options = { ...(untrustedReasons && { untrustedReasons }), ...(incoming && { incoming }) };
    const known = await this.#recognised(record, {
      hasGuest: untrustedReasons === undefined || untrustedReasons.length === 0,
    });
    const attachment = await this.#notingRefusal(record, this.#export(record, options));
    this.#attachments.set(record.id, attachment);
    void this.gate.use(known.map((vbd) => ({ ...vbd, link: this.usedPathOf(vbd) })));
    this.#abandoned.delete(record.id);
    this.#crashes.forget(record.id);
    this.#logExported(record);
    // The attachment relies on QEMU for the writes that it has missed. So check that QEMU has not ended meanwhile.
    const isLeftToGuest =
      hypervisor.manager !== undefined && untrustedReasons?.length === 0 && record.vbds.length > 0;
    if (!isLeftToGuest || !hasEnded(await hypervisor.status(record.id))) return attachment;
    await this.abandon(record, "its guest ended before its writes were tracked");
    return this.open(record);
  }

  /**
   * Returns the disks whose files are known to be the VM's. While the VM was off, a path may have come to lead to other
   * data. Opening that for a backup or a takeover must not make it ours.
   */
  async #recognised(record: DomainRecord, { hasGuest }: { hasGuest: boolean }): Promise<VbdRecord[]> {
    const all = await this.vbdsOf(record);
    const known: VbdRecord[] = [];
    for (const vbd of all)
      if (hasGuest || (await this.gate.refuseForeign(vbd).catch(() => undefined))) known.push(vbd);
    if (known.length === all.length) return all;
    // A guest may have begun to write since the disks were found unchanged.
    const { state } = await hypervisorOf(this.#deps, record.hypervisor).status(record.id);
    return isOff(state) ? known : all;
  }

  /**
   * Lets a guest that a killed daemon has left on our exports use its files again, and closes the disks. `detached`: the
   * paths of recorded disks that the guest no longer has.
   */
  async leaveExports(record: DomainRecord, detached: readonly string[]): Promise<void> {
    if (!this.#attachments.has(record.id))
      this.#attachments.set(record.id, await this.#export(record, {}, { detached }));
    await this.close(record.id);
  }

  async #notingRefusal<T>({ id }: DomainRecord, work: Promise<T>): Promise<T> {
    try {
      const result = await work;
      this.#refusals.delete(id);
      return result;
    } catch (error) {
      if (error instanceof NodeError && error.code === "VBD_REPLACED") this.#refusals.set(id, error);
      throw error;
    }
  }

  /**
   * Closes the disks, and durably counts all their blocks as written. So the next migration, recovery point and backup
   * compare them. The caller holds the VM's lock.
   */
  async abandon(record: DomainRecord, reason: string): Promise<void> {
    const { id, generation } = record;
    this.#abandoned.set(id, reason);
    this.closedWrites.forget(id);
    await this.close(id);
    for (const { name, sizeBytes } of record.vbds) {
      const options = { generation, bootId: this.bootId, blockCount: blockCountOf(sizeBytes) };
      const file = FdByteFile.open(this.#deps.paths.dirtyLog(id, name));
      await (await DirtyLog.create(file, options, BlockBitmap.full(options.blockCount))).close({
        clean: true,
      });
    }
  }

  /** Call this when a guest is found to have ended by itself. */
  async noteEnd(record: DomainRecord, { holdsDisks }: Pick<DomainStatus, "holdsDisks">): Promise<void> {
    this.guestFiles(record.id)?.ended();
    // QEMU may still write to an image when it closes it, and so may a migration.
    if (holdsDisks || (await this.postCopyOf(record)) !== undefined) return;
    const { id } = record;
    // Open disks are about to go back to our exports, which enlarges a qcow2 image.
    const isOpen = this.#attachments.has(id);
    const vbds = withFormats(record, await this.#deps.metadata.vbds.list(id));
    const unclosed = vbds.filter(({ identity, isQcow2 }) => identity === undefined && !(isOpen && isQcow2));
    await this.#crashes.note(id, unclosed);
  }

  /** Reports another program's write since `noteEnd`. Call this before this host or the next guest writes to the disks. */
  async examineEnded(record: DomainRecord): Promise<void> {
    if (await this.#crashes.take(record.id, await this.vbdsOf(record))) await this.onForeignWrite(record);
  }

  /** Runs `change`, in which this host writes to closed disks. That must not count as another program's write. */
  async changeEnded<T>(record: DomainRecord, change: () => Promise<T>): Promise<T> {
    const { id } = record;
    if (!this.#crashes.has(id)) return change();
    await this.examineEnded(record);
    try {
      return await change();
    } finally {
      await this.noteEnd(record, {});
    }
  }

  /**
   * Per disk: why another process may have changed it since it was closed. Empty if the guest still has the disks open.
   */
  async #untrustedReasonsOf(record: DomainRecord): Promise<readonly (string | undefined)[]> {
    const abandoned = this.#abandoned.get(record.id);
    if (abandoned !== undefined) return record.vbds.map(() => abandoned);
    const hypervisor = hypervisorOf(this.#deps, record.hypervisor);
    const isManaged = hypervisor.manager !== undefined;
    const untrustedReasons = await Promise.all(
      withFormats(record, await this.vbdsOf(record)).map(async (vbd) => {
        if (isMissing(vbd.path)) return "it was deleted";
        // libvirt's QEMU opens an image before we can move it to our exports, so we miss what it writes then.
        const isMissed = isManaged && vbd.isQcow2 && readLayout(vbd.path)?.isWrittenAtOpen;
        return (await changeOf(vbd)) ?? (isMissed ? "QEMU writes to this image when it opens it" : undefined);
      }),
    );
    if (untrustedReasons.every((untrustedReason) => untrustedReason === undefined)) return untrustedReasons;
    const { state } = await hypervisor.status(record.id);
    if (!isOff(state)) {
      await this.#examineStarted(record, hypervisor);
      return [];
    }
    await this.examineEnded(record);
    this.#deps.log.warn("a VM's disks may have been changed while they were closed", {
      domain: record.id,
      doubts: untrustedReasons,
    });
    // A file that is missing or unreadable counts too: another one will take its place.
    const others = await Promise.all(
      (await this.vbdsOf(record)).map((vbd) => this.#hasOtherData(vbd).catch(() => true)),
    );
    if (others.includes(true)) await this.onForeignWrite(record);
    return untrustedReasons;
  }

  /** Reports another program's write before the manager has started the guest. Call this before opening the disks. */
  async #examineStarted(record: DomainRecord, { manager }: Hypervisor): Promise<void> {
    if (manager === undefined) return;
    const times = await manager.timesBeforeStart(record.config);
    // Ignore the error: a file that is missing or unreadable is examined again when the guest has ended.
    const written = (await this.vbdsOf(record)).map((vbd) =>
      wasWrittenBeforeStart(vbd, times).catch(() => false),
    );
    if ((await Promise.all(written)).includes(true)) await this.onForeignWrite(record);
  }

  /** A crash leaves no identity. The gate's note then still shows another file. */
  async #hasOtherData(vbd: VbdRecord): Promise<boolean> {
    return vbd.identity === undefined
      ? (await this.gate.examine(vbd)).foreign !== undefined
      : wasWritten(vbd);
  }

  /**
   * Announces the exports of a VM that is being received. Its hypervisor connects while the memory arrives, and its
   * requests wait until `stage` adds the exports.
   */
  reserve({ vbds }: DomainSpec, generation: number): void {
    reserveExports(this.#deps.exports, vbds, generation);
  }

  /** Withdraws reserved exports, because the VM does not come. Does nothing for disks that are exported. */
  async unreserve({ vbds }: DomainSpec): Promise<void> {
    for (const { exportName } of vbds) await this.#deps.exports.unreserve(exportName);
  }

  /**
   * Exports the disks of a VM that is about to arrive, and that this host does not own yet. The VM's writes wait until
   * `takeOver` is called. If the VM does not come, the caller calls `unstage`, which ends the exports. `ways`: per disk,
   * a path that leads to the file which has got the blocks.
   */
  stage(
    record: DomainRecord,
    incoming: NbdAttachmentOptions["incoming"],
    ways?: readonly string[],
  ): Promise<Attachment> {
    return this.#export(record, { ...(incoming && { incoming }), held: true }, { ways });
  }

  async unstage(staged: Attachment): Promise<void> {
    await staged.close().finally(() => this.#files.get(staged)?.close());
  }

  /**
   * Call this when the journal has made this host the VM's owner. From then on, the disks that `stage` has exported
   * accept the VM's writes.
   */
  takeOver(record: DomainRecord, staged: Attachment): Attachment {
    this.#refuseForeign(record);
    assert(staged.generation === record.generation, "a VM is staged for the generation that it comes with");
    staged.unfence();
    this.#attachments.set(record.id, staged);
    // Do the rest in a later turn of the event loop, so that the guest is resumed first.
    setImmediate(() => {
      this.#logExported(record);
      void this.#contextsLater(record, staged);
    });
    return staged;
  }

  #refuseForeign({ name: domain, owner, generation }: DomainRecord): void {
    if (owner !== this.#deps.self) throw new NodeError("NOT_OWNER", { domain, owner, generation });
  }

  #logExported({ id: domain, generation }: DomainRecord): void {
    this.#deps.log.info("disks exported", { domain, generation, host: this.#deps.hostName });
  }

  /**
   * Lets the export tell backup tools which blocks have changed. This is done after the handover, so that the guest
   * does not wait until the log of generations is read.
   */
  async #contextsLater(record: DomainRecord, staged: Attachment): Promise<void> {
    try {
      this.#late.get(staged)!.contexts = await generationContexts(this.#deps.metadata, record);
    } catch (error) {
      const reason = messageOf(error);
      this.#deps.log.warn("an NBD export cannot report changed blocks", { domain: record.id, reason });
    }
  }

  async #export(
    record: DomainRecord,
    options: Pick<NbdAttachmentOptions, "incoming" | "held" | "untrustedReasons">,
    { ways, detached }: { ways?: readonly string[] | undefined; detached?: readonly string[] } = {},
  ): Promise<Attachment> {
    const { exports, metadata } = this.#deps;
    const vbds = await this.vbdsOf(record);
    // An adopted copy on a device has not passed the gate, and may still be read-only from the last shutdown.
    for (const { path, identity } of vbds) if (identity?.taken !== undefined) await allowWritesAt(path);
    const late: LateContexts = {};
    if (options.held !== true) late.contexts = await generationContexts(metadata, record);
    const domain = this.#filesOfDomain(record, vbds);
    const since = await this.closedWrites.reopen(record, vbds, {
      isManaged: domain.hypervisor.manager !== undefined,
    });
    const files = new GuestFiles(domain, ways === undefined ? await locate(domain, detached) : { ways });
    const attaching = this.#deps.attach(record, {
      vbds: withFormats(record, vbds).map((vbd, index) => ({
        ...this.#nbdVbd(record, vbd),
        held: files.held[index]!,
      })),
      guest: files,
      generation: record.generation,
      bootId: this.bootId,
      exports,
      clock: this.#deps.clock,
      ...options,
      since,
      contexts: (vbd, written) => late.contexts?.(vbd, written) ?? [],
      onFullDisk: ({ name, path }, isFull) => {
        const about = { domain: record.id, vbd: name, path };
        if (isFull) this.#deps.log.warn("a disk is full: writes to it wait until there is space", about);
        else this.#deps.log.info("writes that waited for space go on", about);
      },
    });
    const attachment = await attaching.catch((error: unknown) => {
      files.close();
      throw error;
    });
    files.note();
    this.#files.set(attachment, files);
    this.#late.set(attachment, late);
    // An identity (size, times and some hashes) shows whether a closed file has changed. These files are open for
    // writing now, so remove their stored identity. A new one is stored when they are closed cleanly.
    if (vbds.some(({ identity }) => identity !== undefined)) {
      await metadata.journal.commit({ vbds: vbds.map(({ identity: _identity, ...vbd }) => vbd) });
    }
    return attachment;
  }

  #filesOfDomain(record: DomainRecord, vbds: readonly VbdRecord[]): FilesOfDomain {
    return {
      record,
      hypervisor: hypervisorOf(this.#deps, record.hypervisor),
      paths: vbds.map(({ path }) => path),
      notePath: this.#deps.paths.guestFiles(record.id),
    };
  }

  async close(domain: string): Promise<void> {
    const files = this.guestFiles(domain);
    // If a file was moved or deleted, keep the note of the guest's files: the guest may still be running.
    if (files?.isDisplaced === false) removeNote(this.#deps.paths.guestFiles(domain));
    await this.#closeAttachment(domain).finally(() => files?.close());
    await this.gate.settle(domain);
  }

  async #closeAttachment(domain: string): Promise<void> {
    const attachment = this.#attachments.get(domain);
    this.#attachments.delete(domain);
    this.#refusals.delete(domain);
    await attachment?.close();
  }

  /**
   * Creates an empty log of written blocks for each disk, for the generation in `record`: the VM's time on this host,
   * which begins now. The logs are durable before the first write can come.
   */
  async startGeneration(record: DomainRecord, vbds: readonly VbdRecord[]): Promise<void> {
    const { paths } = this.#deps;
    makeDomainFolder(paths, record.id);
    for (const { name, sizeBytes } of vbds) {
      const path = paths.dirtyLog(record.id, name);
      const options = {
        generation: record.generation,
        bootId: this.bootId,
        blockCount: blockCountOf(sizeBytes),
      };
      if (await isLogOf(path, options)) continue;
      const file = isPresent(path) ? FdByteFile.open(path) : FdByteFile.create(path);
      await (await DirtyLog.create(file, options)).close({ clean: true });
    }
  }

  /** The records of a VM's disks, in the VM's order. */
  async vbdsOf(record: Pick<DomainRecord, "id" | "vbds">): Promise<VbdRecord[]> {
    const known = await this.#deps.metadata.vbds.list(record.id);
    return record.vbds.map(({ name }) => {
      const vbd = known.find((candidate) => candidate.name === name);
      if (vbd === undefined)
        throw new NodeError("INTERNAL", { reason: `no record of disk ${name} of ${record.id}` });
      return vbd;
    });
  }

  /**
   * Returns the VM's disks with their formats, for `openCopy`. The path of an open disk leads to its file, even if that
   * is displaced. Do not store the result as disk records.
   */
  async filesOf(record: Pick<DomainRecord, "id" | "vbds" | "config">): Promise<(VbdRecord & CopyFile)[]> {
    return withFormats(record, await this.vbdsOf(record)).map((vbd) => ({
      ...vbd,
      path: this.usedPathOf(vbd),
    }));
  }

  /** Returns a path to the disk's file. It works even if the open file was moved or deleted. */
  usedPathOf({ domain, path }: Pick<VbdRecord, "domain" | "path">): string {
    const held = this.guestFiles(domain)?.held.find((file) => file.path === path);
    return held === undefined ? path : usedPath({ path, held });
  }

  /** Like `filesOf`, also for a running guest whose disks are not open here yet. Throws VBD_REPLACED. */
  async guestsFilesOf(record: DomainRecord): Promise<(VbdRecord & CopyFile)[]> {
    const files = await this.filesOf(record);
    if (this.#attachments.has(record.id)) return files;
    const { ways } = await this.#notingRefusal(record, locate(this.#filesOfDomain(record, files)));
    return files.map((file, vbd) => ({ ...file, path: ways[vbd]! }));
  }

  /** Records which files a migration has opened, so that `identify` and the next daemon can detect replacements. */
  noteFiles(record: DomainRecord, vbds: readonly VbdRecord[]): void {
    const domain = this.#filesOfDomain(record, vbds);
    const files = new GuestFiles(domain, { ways: domain.paths });
    files.note();
    files.close();
  }

  /** Like `filesOf`, for a VM that an earlier daemon has handed over. Throws VBD_REPLACED. */
  async leftFilesOf(record: DomainRecord): Promise<CopyFile[]> {
    const files = await this.filesOf(record);
    const ways = locateNoted(this.#filesOfDomain(record, files));
    return files.map((file, vbd) => ({ ...file, path: ways[vbd]! }));
  }

  /**
   * Closes the disks and stores the files' identity, by which a later migration recognises the replica. `held`: the
   * files that the caller has used, if it has opened them itself. A disk gets no identity if another program has written
   * to it since its guest did.
   */
  async identify(
    record: Pick<DomainRecord, "id" | "vbds"> & { config?: string },
    held: readonly HeldFile[] = this.guestFiles(record.id)?.held ?? [],
  ): Promise<VbdRecord[]> {
    const attachment = this.#attachments.get(record.id);
    const files = this.guestFiles(record.id);
    try {
      await this.#closeAttachment(record.id);
      const witnesses = attachment?.witnesses ?? [];
      const notePath = this.#deps.paths.guestFiles(record.id);
      await this.gate.settle(record.id);
      // Without `config`, qcow2 files are not shortened: copy-state.ts omits it for a copy that will get more recovery
      // points.
      await shortenClosed(this.gate, await this.filesOf({ config: "", ...record }), witnesses);
      const vbds = await Promise.all((await this.vbdsOf(record)).map((vbd) => identifiedAsHeld(vbd, held)));
      // A file that has replaced the noted one gets no identity, so it is compared later.
      for (const vbd of vbds)
        if (held.length === 0 && differsFromNote(notePath, vbd.path)) delete vbd.identity;
      // Ask only now, so that the answer covers the moment of the identity.
      for (const [index, vbd] of vbds.entries()) {
        if (!(await witnesses[index]?.takeOthers())) continue;
        delete vbd.identity;
        const about = { domain: record.id, path: vbd.path };
        this.#deps.log.warn("another program has written to a disk: every block counts as written", about);
      }
      removeNote(notePath);
      // A guest that used its disks directly until the end may have written blocks that only its tracker knew.
      if (attachment?.isNative !== true)
        this.#keepWrites(
          record.id,
          attachment,
          vbds,
          vbds.map(({ identity }) => identity),
        );
      return vbds;
    } finally {
      files?.close();
    }
  }

  #keepWrites(
    id: string,
    attachment: Attachment | undefined,
    vbds: readonly VbdRecord[],
    identities?: Closed["identities"],
  ): void {
    const since = attachment?.points?.since;
    if (since !== undefined)
      this.closedWrites.keep(id, { since, disks: disksOf(attachment!, vbds), identities });
  }

  /** By disk name: the URI of its read-only export, for backup tools. Leaves out disks that are not exported now. */
  async readersUris(record: DomainRecord): Promise<Record<string, string>> {
    const { exports, paths } = this.#deps;
    const socket = encodeURIComponent(paths.nbdSocket).replaceAll("%2F", "/");
    const uris: Record<string, string> = {};
    for (const vbd of await this.vbdsOf(record)) {
      const name = readersNameOf(this.#nbdVbd(record, vbd).exportName);
      if (exports.has(name)) uris[vbd.name] = `nbd+unix:///${name}?socket=${socket}`;
    }
    return uris;
  }

  /** Returns what a hypervisor needs to know of the VM, with the exports of its disks. */
  spec(
    domain: DomainDescription & { generation: number; guestGeneration?: number },
    vbds: readonly VbdRecord[],
  ): DomainSpec {
    const { id, name, memoryBytes, config, generation, guestGeneration } = domain;
    return {
      id,
      name,
      memoryBytes,
      config,
      vbds: withFormats(domain, vbds).map((vbd) => ({
        ...(vbd.isQcow2 && { isQcow2: true }),
        ...(vbd.layer !== undefined && { layers: layerFilesOf(domain, vbd) }),
        name: vbd.name,
        sizeBytes: vbd.sizeBytes,
        path: vbd.path,
        socketPath: this.#deps.paths.nbdSocket,
        exportName: exportNameOf(vbd, guestGeneration ?? generation),
      })),
    };
  }

  #nbdVbd(record: DomainRecord, vbd: VbdRecord & CopyFile): NbdVbd {
    const { paths } = this.#deps;
    return {
      ...(vbd.isQcow2 && { isQcow2: true }),
      ...(vbd.layer !== undefined && { layer: vbd.layer }),
      name: vbd.name,
      path: vbd.path,
      sizeBytes: vbd.sizeBytes,
      identity: vbd.identity,
      exportName: exportNameOf(vbd, record.guestGeneration ?? record.generation),
      dirtyLogPath: paths.dirtyLog(record.id, vbd.name),
      presenceLogPath: paths.presenceLog(record.id, vbd.name),
    };
  }

  /** Closes all disks, and keeps the notes for the next daemon. */
  async stopAll(): Promise<void> {
    for (const domain of this.attached) {
      const [attachment, files] = [this.attachment(domain), this.guestFiles(domain)];
      await this.#closeAttachment(domain).finally(() => files?.close());
      await this.gate.settle(domain);
      // Ignore the error: without its writes, the VM's copies are compared, and the other VMs still have to be closed.
      await this.#deps.metadata.domains
        .get(domain)
        .then(async (record) => record && this.#keepWrites(domain, attachment, await this.vbdsOf(record)))
        .catch(() => undefined);
    }
  }
}

/** Returns this host's adapter of that kind. Throws HYPERVISOR_UNSUPPORTED. */
export function hypervisorOf({ hypervisors, hostName }: HostVbdsDeps, kind: string): Hypervisor {
  const hypervisor = hypervisors.get(kind);
  if (hypervisor === undefined)
    throw new NodeError("HYPERVISOR_UNSUPPORTED", { host: hostName, hypervisor: kind });
  return hypervisor;
}

/** Returns the files below a qcow2 image, from the top. They lie beside it. */
function layerFilesOf(domain: { config: string }, { name, path }: VbdRecord): LowerFile[] {
  return diskLayersOf(domain, name).map((layer) => {
    return { path: join(dirname(path), layerName(layer)), format: layer.format };
  });
}

function exportNameOf({ name, exportToken }: VbdRecord, generation: number): string {
  return `${name}-${generation}-${exportToken}`;
}

async function isLogOf(
  path: string,
  options: { generation: number; bootId: string; blockCount: number },
): Promise<boolean> {
  if (!existsSync(path)) return false;
  const file = FdByteFile.open(path);
  const opened = await DirtyLog.open(file, options);
  if (opened.trusted) await opened.log.close({ clean: true });
  else await file.close();
  return opened.trusted;
}
