/**
 * Creates, starts, stops and removes the VMs of this host. `HostVbds` handles their disks. A generation is a VM's time
 * on one host. A VM runs here only if the journal gives its newest generation to this host (architecture.md rule 5),
 * also after a restart.
 */

import { randomUUID } from "node:crypto";
import { existsSync, rmSync } from "node:fs";
import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { diskLayersOf, withLayers } from "../../../protocol/layers.ts";
import type { DomainDescription } from "../../../protocol/messages.ts";
import { withQcow2Names } from "../../../protocol/qcow2-names.ts";
import { NOBODY } from "../../../protocol/recovery.ts";
import { withFirstNames } from "../../../protocol/renamed-disks.ts";
import { isOffState } from "../../../protocol/travelling-state.ts";
import { migrationsWhere } from "../../../storage/metadata/journal-queries.ts";
import type { Commit } from "../../../storage/metadata/migration-journal.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { makeDomainFolder } from "../../config/host-paths.ts";
import type { CreateParams } from "../../contract/api.ts";
import { NodeError, usage } from "../../errors/errors.ts";
import { HypervisorError } from "../../hypervisors/errors.ts";
import { type Hypervisor, hasEnded, isOff } from "../../hypervisors/hypervisor.ts";
import { ManagedDisks } from "./changes/managed-disks.ts";
import { imagesAmong, newVbds, qcow2Among } from "./changes/new-vbd.ts";
import { sparingConfig } from "./changes/sparing-config.ts";
import { refuseUnlessOff, removeDomain } from "./copies/purge.ts";
import { awaitDisks, hangingDiskOf } from "./disks/answering-disks.ts";
import { closeAndPutBack } from "./disks/deleted-disks.ts";
import { refuseFullDisks, unlessFull } from "./disks/full-disks.ts";
import { HostVbds, type HostVbdsDeps, hypervisorOf } from "./disks/host-vbds.ts";
import { refuseOpenElsewhere, refuseOtherDomains } from "./disks/vbd-users.ts";
import { boot, isTheirs, takeOver } from "./guests/boot.ts";
import { DrainNotes } from "./guests/drain-notes.ts";
import { refuseHalfImported, settleLiveImports } from "./guests/live-imports.ts";
import { fitToGuest } from "./guests/present-guest.ts";
import { StartUpChecks } from "./guests/start-up-checks.ts";
import { isReplacedByHand, twinsOf } from "./guests/twins.ts";
import { HostLocks } from "./host-locks.ts";
import { Jobs } from "./jobs.ts";
import { HostLayers, type HostLayersDeps, layersIn } from "./layers/host-layers.ts";
import { type SaveWarning, saveWarningOf } from "./save-warnings.ts";

export type HostDomainsDeps = HostVbdsDeps &
  Pick<HostLayersDeps, "room"> & {
    /** Called when a VM's record has changed, so that watchers read it again. */
    changed(domain: string): void;
  };

/** Per disk: the blocks that were written, and why their list cannot be trusted; undefined if it can. */
export type Writes = { written: readonly BlockBitmap[]; untrusted: readonly (string | undefined)[] };

/** `isDrain`: `undrain` has to start the VM again. `isOvertaken`: `destroy` was called during the shutdown. */
type Shutdown = { isDrain: boolean; isOvertaken: boolean; ended: Promise<DomainRecord> };

/** Tells the user how the result differs from the request. */
type Note = (text: string) => void;

/** Before a VM is killed, its hypervisor gets this much time to report which blocks the guest has written. */
const LAST_WINDOW_TIMEOUT_MS = 3_000;

export class HostDomains {
  readonly #deps: HostDomainsDeps;
  readonly #areOwnedOpen = Promise.withResolvers<void>();
  readonly #drained: DrainNotes;
  readonly #shutdowns = new Map<string, Shutdown>();
  readonly jobs: Jobs;
  readonly vbds: HostVbds;
  readonly layers: HostLayers;
  readonly disks: ManagedDisks;
  /** By VM: what its last recovery point, backup or export has left out. */
  readonly saveWarnings = new Map<string, SaveWarning>();
  readonly locks = new HostLocks();
  readonly startUp: StartUpChecks;
  /** By VM: a restore that has switched the disks, while libvirt may still hold the old definition or saved memory. */
  readonly unfinishedRestores = new Map<string, { stamp: string; settle(): Promise<readonly string[]> }>();

  constructor(deps: HostDomainsDeps) {
    this.jobs = new Jobs(deps, this.locks.domain);
    this.vbds = new HostVbds(deps);
    this.layers = new HostLayers(deps);
    this.disks = new ManagedDisks(this, deps);
    this.#deps = deps;
    this.#drained = new DrainNotes(deps.paths.drained, deps.log);
    this.startUp = new StartUpChecks(this, deps);
  }

  /** Returns this host's adapter of that kind. Throws HYPERVISOR_UNSUPPORTED. */
  hypervisor(kind: string): Hypervisor {
    return hypervisorOf(this.#deps, kind);
  }

  /** True if this hypervisor's VMs do not share the kernel's free memory with this host's processes. */
  hasOwnMemory(kind: string): boolean {
    return this.#deps.hypervisors.get(kind)?.freeMemoryBytes !== undefined;
  }

  describe(record: DomainRecord): DomainDescription {
    const { id, name, hypervisor, memoryBytes, config, vbds } = record;
    return { id, name, hypervisor, memoryBytes, config, vbds };
  }

  /** Runs `work` with the VM's lock, which a migration does not hold. Commands use `jobs` instead. */
  exclusive<T>(domain: string, work: () => Promise<T>): Promise<T> {
    return this.locks.domain.run(domain, work);
  }

  /** Like `exclusive`, for commands that users wait for. Throws DOMAIN_STOPPING. */
  promptly<T>(record: DomainRecord, work: () => Promise<T>): Promise<T> {
    return this.jobs.run(record, "survey", work);
  }

  /** Returns the hypervisor that would run the VM here. Throws HYPERVISOR_UNSUPPORTED, HYPERVISOR_BAD_SPEC. */
  hypervisorFor(domain: Pick<DomainDescription, "hypervisor" | "memoryBytes" | "config">): Hypervisor {
    const hypervisor = this.hypervisor(domain.hypervisor);
    hypervisor.check(domain);
    return hypervisor;
  }

  /** Returns the record of a VM that this host owns. Throws DOMAIN_UNKNOWN, DOMAIN_ELSEWHERE. */
  async mine(query: string): Promise<DomainRecord> {
    const { metadata, self } = this.#deps;
    const record = await metadata.domains.find(query);
    if (record === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query });
    if (record.owner !== self)
      throw new NodeError("DOMAIN_ELSEWHERE", { domain: record.name, host: record.owner });
    return record;
  }

  /** Throws RESTORE_UNFINISHED if a restored disk is missing, or libvirt may still have the VM's former state. */
  refuseHalfRestored({ id, name, hypervisor }: DomainRecord): void {
    if (!this.unfinishedRestores.has(id)) return;
    if (this.hypervisor(hypervisor).manager === undefined)
      throw new NodeError("RESTORE_UNFINISHED", {
        domain: name,
        reason: "a restored disk was not found",
        remedy: `${toType`sojourn start ${name}`} finishes it and boots the VM, or names the missing file`,
      });
    const reason = `${hypervisor} has not accepted its definition`;
    throw new NodeError("RESTORE_UNFINISHED", { domain: name, reason });
  }

  /**
   * Called when the daemon starts. Exports the disks of every VM that this host owns and whose process still exists.
   * Leaves out VMs that have just arrived by a migration that is not finished: the migration opens their disks.
   */
  async openOwned(): Promise<void> {
    const { metadata, self } = this.#deps;
    await settleLiveImports({ ...this.#deps, vbds: this.vbds });
    const incoming = new Set((await migrationsWhere(metadata, "holdsOwnDisks")).map(({ domain }) => domain));
    for (const record of await metadata.domains.list()) {
      if (record.owner === self && !incoming.has(record.id)) await this.startUp.begin(record);
      else if (record.owner === NOBODY) await this.startUp.keepAway(record);
    }
    this.startUp.haveBegun = true;
    this.#areOwnedOpen.resolve();
  }

  // The next methods handle disks that have grown.

  /**
   * Makes sure that the open disks are those of the VM's present guest, detects disks that have grown, and returns the
   * VM's updated record. Call it before you use the disks, and hold the VM's lock. Throws VBD_REPLACED, VBD_RESIZED if a
   * disk has become smaller, HYPERVISOR_FAILED if a running guest cannot be told the new size, and MIGRATION_BUSY.
   */
  async fit(record: DomainRecord, { isHurried = false } = {}): Promise<DomainRecord> {
    await this.vbds.refuseIncomplete(record);
    return fitToGuest(this, this.#deps, await this.disks.follow(record, { isHurried }));
  }

  /**
   * Like `fit`, but only logs the error: a VM must be able to go on, or to end, even if the size of a disk is wrong.
   */
  async fitIfPossible(record: DomainRecord): Promise<DomainRecord> {
    return this.fit(record, { isHurried: true }).catch(async (error: unknown) => {
      const reason = messageOf(error);
      this.#deps.log.error("the size of a VM's disks could not be checked", {
        domain: record.id,
        reason,
      });
      // Read the record again: the VM's disks may have changed before the error.
      return (await this.#deps.metadata.domains.get(record.id)) ?? record;
    });
  }

  // The next methods create, start and end VMs.

  async create(params: CreateParams, note: Note = () => {}): Promise<DomainRecord> {
    const { metadata } = this.#deps;
    const hypervisor = this.hypervisorFor(params);
    const namesake = await metadata.domains.find(params.name);
    const twin = (await twinsOf(metadata, hypervisor, { ...params, id: "" })).find(
      ({ state, owner, name }) => state !== "gone" && (owner === this.#deps.self || name === params.name),
    );
    if (twin !== undefined)
      throw new NodeError("DOMAIN_EXISTS", { name: twin.name, domain: twin.id, isRegistered: true });
    if (namesake !== undefined && namesake.name === params.name && namesake.state !== "gone") {
      throw new NodeError("DOMAIN_EXISTS", { name: params.name, domain: namesake.id });
    }
    const { liveImport } = hypervisor;
    if (params.runningAs !== undefined && liveImport === undefined)
      throw usage("runningAs is only for VMs of xl");
    const id = randomUUID();
    // Hold the VM's lock, because `#create` stores the state "running" before the guest runs. The regular check for
    // ended guests takes the same lock, so it cannot mistake the new guest for one that has ended.
    return this.exclusive(id, async () => {
      const record = await this.#create(id, { params, hypervisor, note });
      if (record.state !== "running") return record;
      // This is outside `#create`, because the VM must be kept even if it fails: its guest may have run.
      if (params.runningAs !== undefined)
        await liveImport!.finish(id).catch((cause: unknown) => {
          const reason = `${record.name} is registered, but may still be paused: ${messageOf(cause)}; \`systemctl restart sojourn\` finishes that`;
          throw new NodeError("HYPERVISOR_FAILED", { reason }, { cause });
        });
      await this.endWindow(id);
      this.#deps.changed(id);
      return record;
    });
  }

  async #create(
    id: string,
    { params, hypervisor, note }: { params: CreateParams; hypervisor: Hypervisor; note: Note },
  ): Promise<DomainRecord> {
    const { metadata, paths, self, clock } = this.#deps;
    const { runningAs } = params;
    const liveImport = runningAs === undefined ? undefined : hypervisor.liveImport;
    makeDomainFolder(paths, id);
    let renamed: { name: string; path: string }[] = [];
    try {
      const mayBeOpen = hypervisor.adoption?.adopts(params.config) ?? false;
      const qcow2 = await qcow2Among(params.vbds, { hypervisor, config: params.config });
      const knowsFormats = hypervisor.manager !== undefined;
      const overlays = await this.layers.examine(params, imagesAmong(params.vbds, qcow2));
      const made = {
        domain: id,
        paths,
        mayBeOpen: mayBeOpen || liveImport !== undefined,
        knowsFormats,
        qcow2,
        overlays,
        note,
      };
      let vbds = await newVbds(params.vbds, made);
      const settings = withQcow2Names(sparingConfig(params, { hypervisor, note }), qcow2);
      const requested: DomainRecord = {
        id,
        name: params.name,
        hypervisor: params.hypervisor,
        memoryBytes: params.memoryBytes,
        config: hypervisor.newSettings(settings),
        vbds: vbds.map(({ name, sizeBytes }) => ({ name, sizeBytes })),
        generation: 1,
        owner: self,
        state: "running",
        createdAt: clock.wallMs(),
      };
      const found = this.vbds.spec(requested, vbds);
      const config = mayBeOpen
        ? await (hypervisor.manager?.firstSettings(found, note) ?? hypervisor.compatibility?.survey(found))
        : undefined;
      const surveyed = config === undefined ? requested : withSurvey(hypervisor, requested, config);
      const layers = [...layersIn(overlays), ...(mayBeOpen ? await this.layers.fileLayers(surveyed) : [])];
      const record = { ...surveyed, config: withLayers(surveyed.config, layers) };
      await this.vbds.startGeneration(record, vbds);
      if (liveImport !== undefined) {
        await refuseOtherDomains(metadata, vbds);
        await liveImport.copy(this.vbds.spec(record, vbds), runningAs!);
        // The guest has written since these identities were taken. Comparing them would only lengthen its pause.
        vbds = vbds.map(({ identity: _identity, ...vbd }) => vbd);
      }
      // Store the record first: a running VM without a record could be started twice. Create one VM at a time: two
      // could want the same file.
      await this.locks.newVbds.run(async () => {
        await refuseOtherDomains(metadata, vbds);
        renamed = vbds;
        vbds = await this.layers.takeOver(id, { overlays, vbds, note });
        await metadata.journal.commit({ domain: record, vbds });
      });
      const spec = this.vbds.spec(record, vbds);
      const open = () => this.vbds.open(record);
      if (liveImport !== undefined) {
        await (await open()).beginWindow();
        await hypervisor.makeReady(id, Promise.resolve());
      } else if (hypervisor.manager === undefined)
        await boot(hypervisor, { record, spec, attachment: await open() });
      else if (!(await takeOver(hypervisor, { spec, open }))) return await this.#setState(record, "stopped");
      return record;
    } catch (error) {
      // Resume the original first, even if the journal fails. The next daemon then sees that it runs, and drops the record.
      if (liveImport !== undefined)
        await metadata.domains.remove(id, { sync: true }).finally(() => liveImport.undo(id));
      await this.vbds.close(id);
      // Never end a guest that another program manages.
      await (hypervisor.manager !== undefined
        ? hypervisor.adoption?.disown(id)
        : hypervisor.destroy(id)
      )?.catch(() => undefined);
      // The folder was created just now for this VM, so nothing else is in it.
      rmSync(paths.domainFolder(id), { recursive: true, force: true });
      await metadata.domains.remove(id, { sync: true });
      await this.vbds.gate.forgetDomain(id);
      await this.layers.giveBack(params, renamed);
      await this.layers.forget(id);
      throw error;
    }
  }

  /**
   * Checks a VM before a migration copies anything. Throws HYPERVISOR_IMMOVABLE if it could not run at another host. A
   * VM that is off is checked only if another program can change it. Also checks its layers: throws LAYER_CHANGED,
   * LAYER_MISSING.
   */
  async survey(record: DomainRecord): Promise<DomainRecord> {
    this.refuseHalfRestored(record);
    this.disks.refuseLeftOut(record.id);
    const config = await this.#surveyedSettings(record);
    this.saveWarnings.delete(record.id);
    return this.#withLayers(record, config);
  }

  /**
   * Like `survey`, for a recovery point, a backup or an export, after `fit`. If the VM cannot move, returns it with its
   * last settings that can, and notes a warning in `saveWarnings`. Throws only if its disks cannot be saved.
   */
  async surveyToSave(record: DomainRecord): Promise<DomainRecord> {
    this.refuseHalfRestored(record);
    try {
      return await this.survey(record);
    } catch (obstacle) {
      const hypervisor = this.hypervisor(record.hypervisor);
      const { manager } = hypervisor;
      // Refuse if libvirt does not answer: the guest may be writing, and only libvirt can reach it for a snapshot.
      if (manager !== undefined && (await hypervisor.status(record.id)).isSilent) throw obstacle;
      const spec = this.vbds.spec(record, await this.vbds.vbdsOf(record));
      const config = await manager?.machines.settingsToSave(spec).catch((error: unknown) => {
        // If libvirt does not answer, throw the earlier error, which explains that better.
        throw error instanceof HypervisorError ? error : obstacle;
      });
      const saved = await this.#withLayers(record, config ?? record.config, { isToSave: true });
      this.saveWarnings.set(record.id, saveWarningOf(saved, obstacle));
      return saved;
    }
  }

  /** Like `#withSettings`, but first checks the VM's layers, and adds them to `config`. */
  async #withLayers(record: DomainRecord, config: string, { isToSave = false } = {}): Promise<DomainRecord> {
    const surveyed = { ...record, config: withFirstNames({ ...record, config }, record) };
    const disks = diskLayersOf({ config: await this.layers.checked(record, { isToSave }) });
    const layers = [...disks, ...(await this.layers.fileLayers(surveyed))];
    return this.#withSettings(record, withLayers(surveyed.config, layers));
  }

  /** Stores the VM's settings if they have changed, and returns its record with them. */
  async #withSettings(record: DomainRecord, config: string): Promise<DomainRecord> {
    if (config === record.config) return record;
    const { metadata } = this.#deps;
    const hypervisor = this.hypervisor(record.hypervisor);
    // Re-read the record to keep concurrent changes: `plan` does not hold the VM's lock, and hashing a CD is slow.
    const stored = await metadata.domains.get(record.id);
    if (
      stored?.generation === record.generation &&
      stored.owner === record.owner &&
      stored.config === record.config
    )
      await metadata.journal.commit({ domain: withSurvey(hypervisor, stored, config) });
    return withSurvey(hypervisor, record, config);
  }

  async #surveyedSettings(record: DomainRecord): Promise<string> {
    const hypervisor = this.hypervisor(record.hypervisor);
    if (hypervisor.compatibility === undefined) return record.config;
    if (hypervisor.manager === undefined && isOff((await hypervisor.status(record.id)).state))
      return record.config;
    const spec = this.vbds.spec(record, await this.vbds.vbdsOf(record));
    try {
      return await hypervisor.compatibility.survey(spec);
    } catch (error) {
      // This host cannot check whether the VM can migrate, but the destination may be able to: let the migration go on.
      if (!(error instanceof HypervisorError) || error.code !== "HYPERVISOR_PROCESS_FAILED") throw error;
      this.#deps.log.warn("this host cannot check whether the VM can migrate", {
        domain: record.id,
        reason: error.message,
      });
      return record.config;
    }
  }

  /** Accepts devices that hold other data, unless no operator has asked for the start, or it may be `undrain`'s. */
  async start(query: string, { isUnattended = false } = {}): Promise<DomainRecord> {
    const found = await this.mine(query);
    return this.jobs.run(found, isOffState(found.state) ? "switch" : "upkeep", async () => {
      for (const note of (await this.unfinishedRestores.get(found.id)?.settle()) ?? [])
        this.#deps.log.warn("an interrupted restore was finished with a problem", { domain: found.id, note });
      const record = await this.mine(found.id);
      const hypervisor = this.hypervisor(record.hypervisor);
      const { state } = await hypervisor.status(record.id);
      if (state === "running") return record;
      refuseHalfImported(hypervisor, record);
      if (state === "suspended") await hypervisor.resume(record.id);
      else await this.boot(record, { acceptsDevices: !isUnattended && !this.#drained.has(record.id) });
      return this.#setState(record, "running");
    });
  }

  /**
   * Boots the VM from its disks, whatever its last state was. The caller holds the VM's lock and knows that the VM is
   * off. Without `acceptsDevices`, throws FILE_UNUSABLE if a device's name leads to other data.
   */
  async boot(known: DomainRecord, { acceptsDevices = false } = {}): Promise<void> {
    this.refuseHalfRestored(known);
    refuseHalfImported(this.hypervisor(known.hypervisor), known);
    await this.vbds.refuseIncomplete(known);
    await this.vbds.examineEnded(known);
    const followed = await this.disks.follow(known, {});
    if (!acceptsDevices) await this.#refuseOtherDevices(followed);
    const fitting = await fitToGuest(this, this.#deps, followed, { acceptsDevices });
    const record = await this.#withSettings(fitting, await this.layers.checked(fitting));
    // If the layers have changed, close the disks that the last guest left open: they still name the former layers.
    if (record !== fitting) await this.closeLeft(record);
    const hypervisor = this.hypervisor(record.hypervisor);
    const vbds = await this.vbds.vbdsOf(record);
    if (!isTheirs(hypervisor, record)) {
      // QEMU outlives a guest that has powered off or panicked. This makes it close the files.
      await this.beginLastWindow(record.id);
      // Refuse files that another process has open: we could not track its writes.
      for (const { path } of vbds) await refuseOpenElsewhere(path);
    }
    await refuseOtherDomains(this.#deps.metadata, vbds, ({ id }) => this.vbds.attachment(id) !== undefined);
    try {
      const isLeft = this.vbds.attachment(record.id) !== undefined;
      const attachment = await this.vbds.open(record);
      // The guest must start on our exports, because nothing else tracks its first writes.
      await attachment.beginWindow();
      if (isLeft) await attachment.distrustChanged();
      await boot(hypervisor, { record, spec: this.vbds.spec(record, vbds), attachment });
      this.vbds.guestFiles(record.id)?.started();
      await this.vbds.gate.use(vbds);
    } catch (error) {
      await this.closeLeft(record).catch(() => undefined);
      throw error;
    }
    await this.#drained.remove(record.id);
    await this.endWindow(record.id);
  }

  /** After this refusal `undrain` leaves the VM off, so the next `start` is an operator's, and accepts the device. */
  async #refuseOtherDevices(record: DomainRecord): Promise<void> {
    try {
      await this.vbds.gate.refuseOtherDevices(await this.vbds.vbdsOf(record));
    } catch (error) {
      await this.#drained.remove(record.id);
      throw error;
    }
  }

  /**
   * Shuts the guest down. `isDrain`: also notes the VM, so that `undrain` starts it again. If the VM is being shut down
   * already, waits for that. Throws DOMAIN_DESTROYED if `destroy` was faster than the guest.
   */
  async stop(query: string, { isDrain = false } = {}): Promise<DomainRecord> {
    const { id, name } = await this.mine(query);
    const known = this.#shutdowns.get(id);
    if (known === undefined) {
      const ended = this.jobs.run({ id, name }, "shutdown", () => this.#stop(id, this.#shutdowns.get(id)!));
      this.#shutdowns.set(id, { isDrain, isOvertaken: false, ended });
      return ended.finally(() => this.#shutdowns.delete(id));
    }
    // A user who stops a VM does not want `undrain` to start it.
    if (!isDrain) {
      known.isDrain = false;
      await this.#drained.remove(id);
    }
    return known.ended;
  }

  async #stop(id: string, shutdown: Shutdown): Promise<DomainRecord> {
    const record = await this.fitIfPossible(await this.mine(id));
    const hypervisor = this.hypervisor(record.hypervisor);
    const disks = { domains: this, status: () => hypervisor.status(id) };
    await refuseFullDisks(record, disks);
    // Refuse to stop a guest whose disk file was deleted: its shutdown would lose the only copy.
    const files = this.vbds.guestFiles(id);
    if (files?.hasDeleted) files.refuseDisplaced();
    const isKnown = await this.beginLastWindow(id);
    if (shutdown.isDrain) await this.#drained.add(record);
    else await this.#drained.remove(id);
    try {
      await unlessFull(record, disks, hypervisor.shutdown(id));
    } catch (error) {
      // A guest that runs on keeps its note: it may only be slow, and `undrain` must start it if it ends later.
      const status = await disks.status().catch(() => undefined);
      if (shutdown.isOvertaken || (status !== undefined && hasEnded(status))) await this.#drained.remove(id);
      if (!shutdown.isOvertaken) await this.endWindow(id);
      if (!shutdown.isOvertaken) throw error;
    }
    if (shutdown.isOvertaken) throw new NodeError("DOMAIN_DESTROYED", { domain: record.name });
    await this.#closeEnded(record, { isKnown });
    const stopped = await this.#setState(record, "stopped");
    if (shutdown.isDrain) await this.#drained.confirm(record);
    return stopped;
  }

  /**
   * Ends the VM at once, like a power cut. Its record and disks stay; `start` boots it again. If other work holds the
   * VM's lock, such as `stop` that waits for the guest, ends the guest first: that work then fails.
   */
  async destroy(query: string): Promise<DomainRecord> {
    const { id, hypervisor } = await this.mine(query);
    let isFree = false;
    const destroyed = this.exclusive(id, () => {
      isFree = true;
      return this.#destroy(id);
    });
    const shutdown = this.#shutdowns.get(id);
    if (shutdown !== undefined) shutdown.isOvertaken = true;
    else await Promise.race([destroyed, after(LAST_WINDOW_TIMEOUT_MS)]);
    if (!isFree) await this.hypervisor(hypervisor).destroy(id);
    return destroyed;
  }

  async #destroy(id: string): Promise<DomainRecord> {
    const record = await this.mine(id);
    const hanging = await hangingDiskOf(this.#deps, id, { reads: true });
    if (hanging !== undefined) {
      // End the guest at once. Its disks can be closed only when they answer.
      await this.hypervisor(record.hypervisor).destroy(id);
      await awaitDisks(this.#deps, id);
    }
    // Try to save the record of the VM's last writes, but wait only a few seconds: the VM has to end even if its
    // hypervisor does not answer.
    const begun = this.fitIfPossible(record)
      .then((fitting) => this.closeLeft(fitting))
      .then(() => this.beginLastWindow(id));
    const isKnown = await Promise.race([begun.catch(() => false), after(LAST_WINDOW_TIMEOUT_MS)]);
    await this.#drained.remove(id);
    await this.hypervisor(record.hypervisor).destroy(id);
    // Read the record again: libvirt may have given the VM other disks.
    await this.#closeEnded(await this.mine(id), { isKnown: isKnown === true });
    return this.#setState(record, "stopped");
  }

  /**
   * Removes everything that this host has of a VM, whether it owns the VM or has only a replica. Returns the files that
   * it did not delete (see `removeDomain`). The caller holds the VM's lock, and no migration uses the VM. Throws
   * DOMAIN_STATE if the VM is not off.
   */
  async purge(record: DomainRecord, spared: readonly string[] = []): Promise<string[]> {
    const { metadata, self } = this.#deps;
    const hypervisor = this.hypervisor(record.hypervisor);
    // A copy may share its guest, definition and firmware state with another VM (see twins.ts). Keep those.
    const twins = record.owner === self ? [] : await twinsOf(metadata, hypervisor, record);
    const hasTwin = twins.length > 0;
    const isReplaced =
      record.owner !== self && !hasTwin && (await isReplacedByHand(metadata, hypervisor, record));
    if (!isReplaced && !twins.some(({ owner }) => owner === self)) await refuseUnlessOff(hypervisor, record);
    if (!hasTwin && !isReplaced) await hypervisor.destroy(record.id);
    await this.vbds.close(record.id);
    await this.#drained.remove(record.id);
    const files = await metadata.vbds.list(record.id);
    if (!hasTwin) await this.layers.giveBack(record, files);
    // Claim all layers that the VM's settings name. Some claims may be missing, as after a move of the data folder.
    await this.layers.claim(record.id, await this.layers.neededBy(record));
    await this.vbds.sums.endFilling([record.id]);
    await hypervisor.manager?.forget(record.id, { hasTwin, isReplaced });
    const left = await removeDomain({ ...this.#deps, domains: this }, record.id, spared);
    await this.layers.forget(record.id);
    await hypervisor.manager?.filesChanged(files);
    this.#deps.changed(record.id);
    return left.filter((path) => existsSync(path));
  }

  /**
   * Returns the blocks that a VM has written in its present generation (since it came to this host), whether or not the
   * VM runs.
   */
  async writesOf(known: DomainRecord): Promise<Writes> {
    return this.promptly(known, async () => this.writesNow(await this.fit(await this.mine(known.id))));
  }

  /** As `writesOf`, for a caller that holds the VM's lock. The disks of a VM that is off are closed afterwards. */
  async writesNow(record: DomainRecord): Promise<Writes> {
    // A VM that ended by itself has left its disks open.
    await this.closeLeft(record);
    const isOpen = this.vbds.attachment(record.id) !== undefined;
    const attachment = await this.vbds.open(record);
    await attachment.harvest();
    const known = { written: attachment.written(), untrusted: attachment.untrusted() };
    if (!isOpen) await this.closeLeft(record);
    return known;
  }

  /** Stores the VM's record and related changes in one commit, and notifies watchers. */
  async store(changes: Commit & { domain: DomainRecord }): Promise<void> {
    await this.#deps.metadata.journal.commit(changes);
    this.#deps.changed(changes.domain.id);
  }

  async #setState({ id }: DomainRecord, state: DomainRecord["state"]): Promise<DomainRecord> {
    // Read the record again: its disks may have grown since the caller read it.
    const next = { ...(await this.mine(id)), state };
    await this.store({ domain: next });
    return next;
  }

  /**
   * Lets the VM use its disks directly again. An error is only logged: the VM then stays on our exports, slower but
   * just as safe.
   */
  async endWindow(domain: string): Promise<void> {
    try {
      await this.vbds.attachment(domain)?.endWindow();
    } catch (error) {
      const reason = messageOf(error);
      this.#deps.log.warn("the VM's disk I/O keeps going through the daemon", { domain, reason });
    }
  }

  /**
   * Saves what the hypervisor knows of the VM's last writes. Called when the VM has powered off or reboots, before its
   * hypervisor ends. If the disks are closed, because the daemon was down at that time, opens them first. Never
   * rejects.
   */
  async endsNext(id: string): Promise<void> {
    await this.#areOwnedOpen.promise;
    if (this.vbds.attachment(id) === undefined) {
      const open = async (): Promise<unknown> => this.vbds.open(await this.mine(id));
      // Ignore the error: the VM is not this host's, or its disks cannot be opened. When they are opened later, every
      // block counts as written.
      await this.exclusive(id, open).catch(() => undefined);
    }
    await this.beginLastWindow(id);
  }

  /**
   * Moves a VM's I/O to our exports before the VM ends, because its hypervisor's record of its writes will end with it.
   * Returns false if that failed: the last writes are then not known.
   */
  async beginLastWindow(domain: string): Promise<boolean> {
    try {
      await this.vbds.attachment(domain)?.beginWindow();
      return true;
    } catch (error) {
      const reason = messageOf(error);
      this.#deps.log.warn("the VM's last writes are not known: every block counts as written", {
        domain,
        reason,
      });
      return false;
    }
  }

  /**
   * Closes an ended VM's disks. If all its writes are known, also stores the files' identity, by which later changes
   * are detected. In post-copy the disks stay open, because their missing blocks still arrive.
   */
  async #closeEnded(record: DomainRecord, { isKnown }: { isKnown: boolean }): Promise<void> {
    const attachment = this.vbds.attachment(record.id);
    if (attachment === undefined || (await this.vbds.postCopyOf(record)) !== undefined) return;
    // Note the guest's last writes now: the flush may take so long that the next guest starts meanwhile.
    if (isKnown) await Promise.all(attachment.witnesses.map((witness) => witness.note()));
    // Flush first. Otherwise a loss of power could change the files later, which would look like another program's
    // writes.
    if (isKnown) await attachment.flush().catch(() => undefined);
    if (isKnown) await this.#deps.metadata.journal.commit({ vbds: await this.vbds.identify(record) });
    else await this.vbds.close(record.id);
  }

  /** Closes the disks of a VM that ended by itself, except in post-copy. Other processes may have written to them since. */
  async closeLeft(record: DomainRecord): Promise<void> {
    const left = this.vbds.attachment(record.id);
    if (left === undefined || (await this.vbds.postCopyOf(record)) !== undefined) return;
    if (!hasEnded(await this.hypervisor(record.hypervisor).status(record.id))) return;
    const close = async (): Promise<void> => {
      await this.vbds.examineEnded(record);
      const isKnown = await this.beginLastWindow(record.id);
      if (isKnown) await left.distrustChanged();
      await this.#closeEnded(record, { isKnown });
    };
    await closeAndPutBack(this.vbds.guestFiles(record.id)?.gone ?? [], close, this.#deps.log);
  }
}

/** Returns the record with the settings that a survey has found, and with the memory that they give the VM. */
function withSurvey(hypervisor: Hypervisor, record: DomainRecord, config: string): DomainRecord {
  return { ...record, config, memoryBytes: hypervisor.manager?.memoryBytesOf(config) ?? record.memoryBytes };
}

function after(ms: number): Promise<undefined> {
  return new Promise((resolve) => setTimeout(() => resolve(undefined), ms).unref());
}
