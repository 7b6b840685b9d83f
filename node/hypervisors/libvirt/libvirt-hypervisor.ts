/**
 * The `libvirt` hypervisor: VMs that libvirt starts, and goes on managing. Sojourn moves them while they run. Before
 * and after that they are ordinary libvirt VMs. libvirt passes our commands on to QEMU (libvirt-monitor.ts).
 */

import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { toType } from "../../../protocol/command-text.ts";
import { unsavedWarning } from "../../../protocol/unsaved-disks.ts";
import type { HostDifference } from "../../ipc/data-side.ts";
import type { Log } from "../../system/log.ts";
import { DomainFolder, type ProcessFile } from "../domain-folder.ts";
import { badState, HypervisorError } from "../errors.ts";
import { FramedIncomingMemory } from "../framed-memory.ts";
import {
  type Adoption,
  type ArrivingDomain,
  type ChangedSettings,
  type CommonCpu,
  type Compatibility,
  type DomainSpec,
  type DomainStatus,
  type GuestListener,
  type Hypervisor,
  hasEnded,
  type IncomingMemory,
  isOff,
  type Manager,
  type OutgoingMemory,
  type StreamOptions,
  type TimesBeforeStart,
} from "../hypervisor.ts";
import { announce } from "../qemu/announcement.ts";
import { refuseBlockedNow } from "../qemu/blockers.ts";
import { bootRomsOf } from "../qemu/boot-roms.ts";
import { measureMemory } from "../qemu/memory-use.ts";
import { isPausedIn } from "../qemu/operator-pause.ts";
import { endEarlier, goOn, QemuOutgoingMemory } from "../qemu/outgoing-memory.ts";
import { refuseOldQemu } from "../qemu/version.ts";
import { activateAll } from "../qmp/activation.ts";
import { removeTrackers } from "../qmp/libvirt-disks.ts";
import { connectVbds } from "../qmp/libvirt-switch.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";
import type { QmpLease } from "../qmp/qmp-connections.ts";
import { type VolumeStore, volumeStoreOf } from "../volume-stores.ts";
import type { WatchedCap } from "../watched-cap.ts";
import { Arrivals, bootedFile, pathsOf } from "./arrivals.ts";
import { ArrivingDisks } from "./arriving-disks.ts";
import { libvirtCommonCpu } from "./common-cpu.ts";
import type { LibvirtConfig } from "./config.ts";
import { type LibvirtHostOptions, parseLibvirtConfig } from "./config.ts";
import type { LibvirtConnections } from "./connections.ts";
import { type LibvirtCapNote, libvirtCpuCap, withoutCap } from "./cpu-cap.ts";
import { Definitions } from "./definitions.ts";
import { disksOf, formatOptionsIn } from "./disks.ts";
import { answered, askStatus, isPausedByUser } from "./domain-state.ts";
import { readDomain } from "./domain-xml.ts";
import type { EarlierStays } from "./earlier-stays.ts";
import type { Elsewhere } from "./elsewhere.ts";
import type { FirmwareStates } from "./firmware-state.ts";
import { FrozenGuests } from "./frozen-guests.ts";
import { renewDefinedGenid } from "./generation-id.ts";
import { qemuProcessOf } from "./guest-process.ts";
import { watchGuests } from "./guest-watch.ts";
import { type CheckedHost, differencesHere, needsOf, tryHere } from "./host-check.ts";
import { resourcesOf } from "./host-resources.ts";
import { LibvirtTaker } from "./incoming-memory.ts";
import { refuseLateChanges } from "./late-changes.ts";
import { LibvirtLayers } from "./layers.ts";
import type { Libvirt } from "./libvirt.ts";
import { LibvirtMachines, refuseUnsavable } from "./machines.ts";
import { hasMemoryLimit, LibvirtOutgoingMemory } from "./outgoing-memory.ts";
import { refreshPools } from "./pools.ts";
import { consoleLogOf } from "./port-logs.ts";
import { LibvirtRestingDomains } from "./resting-domains.ts";
import { settingsUnlessSelinux } from "./selinux-policy.ts";
import type { LibvirtSockets } from "./sockets.ts";
import { timesBeforeStart } from "./start-notes.ts";
import { checkHere, refuseUnguarded, surveyed } from "./survey.ts";
import { isTrialGuest } from "./trial-xml.ts";
import { parseXml, textAt } from "./xml.ts";

export type LibvirtHypervisorOptions = {
  runDir: string;
  host: LibvirtHostOptions;
  libvirt: Libvirt;
  qmp: LibvirtConnections;
  sockets: LibvirtSockets;
  elsewhere: Elsewhere;
  states: FirmwareStates;
  stays: EarlierStays;
  /** The restore of each arriving VM, by UUID. libvirt takes no commands for the VM until that has ended. */
  arriving: Map<string, Promise<unknown>>;
  /** Returns the VM's disks on this host, as its records have them now. */
  disksOf(domain: string): Promise<readonly { name: string; path: string }[]>;
  /** Ends NBD mode: lets a VM use its disks directly, as soon as it needs no more blocks from its source. */
  endWindow(domain: string): Promise<void>;
  /** The folder under which the host's paths, such as libvirt's hook, are looked up; `/` except in tests. */
  root?: string;
  log?: Pick<Log, "info" | "warn">;
  onEnd?(domain: string): void;
  /** Called when a guest runs again after a pause. */
  onResume?(domain: string): void;
};

const SHUTDOWN_TIMEOUT_MS = 120_000;
const STATE_POLL_MS = 250;
/**
 * QEMU may stop an idle guest a moment before the freeze. The guest then stays stopped for up to this long. Resuming it
 * would need a new memory stream and a new restore at the destination, which takes longer.
 */
const UNASKED_STOP_MS = 3_000;

export class LibvirtHypervisor implements Hypervisor, Adoption, Compatibility, Manager {
  readonly kind = "libvirt";
  readonly movesPaused = true;
  readonly tellsEnds = false;
  readonly compatibility: Compatibility = this;
  readonly adoption: Adoption = this;
  readonly liveImport = undefined;
  readonly manager: Manager = this;
  readonly selfCheck = undefined;
  readonly release = undefined;
  readonly freeMemoryBytes = undefined;
  readonly resizeVbds = undefined;
  readonly rename = undefined;
  readonly newSettings = (config: string): string => settingsUnlessSelinux(config);
  readonly takesQcow2 = (): boolean => true;
  readonly #deps: LibvirtHypervisorOptions;
  readonly #leases = new Map<string, Promise<QmpLease>>();
  readonly #ready = new Set<string>();
  /** The VMs whose next RESUME event is their boot, and not the end of a pause. */
  readonly #booting = new Set<string>();
  readonly #watched = new WeakSet<QmpClient>();
  /** The restores in `arriving` that have succeeded. */
  readonly #restored = new WeakSet<Promise<unknown>>();
  /** The disks of arriving VMs in their present QEMUs. */
  readonly #arrivingDisks = new Map<string, ArrivingDisks>();
  /** The receivers of the memory of arriving domains. */
  readonly #takers = new Map<string, LibvirtTaker>();
  readonly #definitions: Definitions;
  readonly #host: CheckedHost;
  readonly #frozen: FrozenGuests;
  readonly #arrivals: Arrivals;
  readonly resting: LibvirtRestingDomains;
  readonly files: LibvirtLayers;
  readonly overlays: LibvirtLayers;
  readonly measureMemory: NonNullable<Hypervisor["measureMemory"]>;
  readonly machines: LibvirtMachines;
  readonly cpuCap: WatchedCap<LibvirtCapNote>;
  readonly commonCpu: CommonCpu;
  readonly volumes: VolumeStore | undefined;

  constructor(deps: LibvirtHypervisorOptions) {
    this.#deps = deps;
    const folderOf = (id: string): DomainFolder => this.#folder(id);
    this.#definitions = new Definitions(deps);
    this.files = new LibvirtLayers(deps);
    this.overlays = this.files;
    const isSettled = async (id: string, uuid: string): Promise<boolean> =>
      (await folderOf(id).domain())?.mode === "boot" && !deps.elsewhere.mayBeElsewhere(uuid);
    this.machines = new LibvirtMachines({ ...deps, isSettled });
    this.#host = { ...deps, imageFolder: deps.host.imageFolder };
    this.commonCpu = libvirtCommonCpu(deps.libvirt);
    this.volumes = volumeStoreOf(deps.host);
    this.#frozen = new FrozenGuests(deps);
    void this.#frozen.watchLeft();
    const { elsewhere } = deps;
    this.#arrivals = new Arrivals({
      elsewhere,
      definitions: this.#definitions,
      folderOf,
      disksOf: deps.disksOf,
      log: deps.log,
    });
    const uuidOf = async (id: string): Promise<string> => this.uuidOf((await this.#specOf(id)).config);
    this.cpuCap = libvirtCpuCap({ ...deps, socketFolder: deps.host.socketFolder, uuidOf });
    this.measureMemory = (id) => measureMemory(id, { runDir: deps.runDir, clientOf: () => this.#client(id) });
    this.resting = new LibvirtRestingDomains({ elsewhere, definitions: this.#definitions, folderOf });
  }

  /** Always true: every VM of this kind is libvirt's, whether it runs or is off. */
  adopts(): boolean {
    return true;
  }

  check(domain: Pick<DomainSpec, "config" | "memoryBytes">): void {
    checkHere(domain, this.#deps.root);
  }

  tryOut({ config }: ArrivingDomain): Promise<void> {
    return tryHere(this.#host, config);
  }

  async needs({ id }: Pick<DomainSpec, "id">): Promise<string> {
    const { uuid } = parseLibvirtConfig((await this.#specOf(id)).config);
    if (isOff((await this.#ask(uuid)).state)) return needsOf(this.#host, uuid, { isOff: true });
    // Ignore the error, so that the other needs are still compared. The next host's QEMU checks the ROMs in any case.
    const roms = await this.#client(id)
      .then(bootRomsOf)
      .catch(() => []);
    return needsOf(this.#host, uuid, { roms });
  }

  async refuseBlocked(id: string): Promise<void> {
    if (!isOff((await this.status(id)).state)) await refuseBlockedNow(await this.#client(id));
  }

  differences({ config }: Pick<DomainSpec, "config">, needs: string): Promise<HostDifference[]> {
    return differencesHere(this.#host, config, needs);
  }

  async survey(spec: DomainSpec): Promise<string> {
    const { uuid } = parseLibvirtConfig(spec.config);
    return this.cpuCap.during(spec.id, async (note) => {
      const config: LibvirtConfig = JSON.parse(await surveyed(this.#deps, spec, await this.#ask(uuid)));
      return JSON.stringify({ ...config, xml: withoutCap(config.xml, { ...config, note }) });
    });
  }

  async firstSettings(spec: DomainSpec, note: (text: string) => void): Promise<string> {
    const { uuid } = parseLibvirtConfig(spec.config);
    refuseUnguarded(this.#deps, await this.#ask(uuid));
    const xml = await this.#deps.libvirt.xml(uuid);
    for (const disk of disksOf(parseXml(xml)))
      if (spec.vbds.some(({ name }) => name === disk.name)) refuseUnsavable(xml, disk);
    try {
      return await this.survey(spec);
    } catch (error) {
      if (!(error instanceof HypervisorError) || error.detail.code !== "HYPERVISOR_IMMOVABLE") throw error;
      const settings = await this.machines.settingsToSave(spec);
      const { reason, remedy } = error.detail;
      note(`it can be backed up and replicated, but cannot migrate: ${reason}; ${remedy}`);
      const lack = unsavedWarning("WARNING: each backup and replica", { config: settings });
      if (lack !== undefined) note(lack);
      return settings;
    }
  }

  uuidOf(config: string): string {
    return parseLibvirtConfig(config).uuid;
  }

  processOf(config: string): ProcessFile | undefined {
    return qemuProcessOf(this.#deps.host.socketFolder, this.uuidOf(config));
  }

  watchGuests(changed: GuestListener, signal: AbortSignal): void {
    void watchGuests(this.#deps.host.socketFolder, changed, signal);
  }

  renewGenerationId(config: string): Promise<void> {
    return renewDefinedGenid(this.#deps.libvirt, this.uuidOf(config));
  }

  memoryBytesOf(config: string): number | undefined {
    const { xml } = parseLibvirtConfig(config);
    return xml === "" ? undefined : readDomain(xml).memoryBytes;
  }

  hugePageBytesOf(config: string): number {
    const { xml } = parseLibvirtConfig(config);
    const parts = xml === "" ? [] : resourcesOf(readDomain(xml)).hugeMemory;
    return parts.reduce((sum, { bytes }) => sum + bytes, 0);
  }

  /** Takes over the VM as it is. A VM that is off stays off. */
  async adopt(spec: DomainSpec): Promise<void> {
    const { uuid } = parseLibvirtConfig(spec.config);
    const { state } = answered(await this.#ask(uuid));
    await this.#folder(spec.id).create(spec.id, bootedFile(spec));
    await this.#definitions.notice(uuid);
    if (!isOff(state))
      await refuseOldQemu(
        await this.#client(spec.id),
        textAt(parseXml(await this.#xmlOf(uuid)), "devices", "emulator"),
      );
    this.#deps.log?.info("a VM of libvirt was taken over", { domain: spec.id, uuid });
  }

  async usesExports({ id, vbds }: DomainSpec): Promise<boolean> {
    const nodes = await (await this.#client(id)).execute("query-named-block-nodes", { flat: true });
    return nodes.some(({ file }) => vbds.some(({ exportName }) => file.includes(exportName)));
  }

  refuseLateChanges(config: string): Promise<void> {
    return refuseLateChanges(this.#deps.libvirt, config, this.#deps.root);
  }

  takeLateEdit(config: string): string | undefined {
    return this.#definitions.takeLateEdit(this.uuidOf(config));
  }

  async disown(id: string): Promise<void> {
    // Ignore the error: dirty bitmaps that are left behind do no harm, and end with QEMU.
    await this.#client(id)
      .then(removeTrackers)
      .catch(() => undefined);
    this.#release(id);
    await this.#folder(id).remove();
  }

  async start(spec: DomainSpec): Promise<void> {
    const { uuid } = parseLibvirtConfig(spec.config);
    await this.#makeRoom(spec, uuid);
    await this.#folder(spec.id).create(spec.id, bootedFile(spec));
    this.#deps.arriving.delete(uuid);
    let isStarted = false;
    try {
      await this.#arrivals.starting(spec, async () => {
        await this.#definitions.give(spec, { isNew: false });
        await this.#deps.libvirt.startPaused(uuid);
        isStarted = true;
      });
      await this.#letRun(spec, uuid);
    } catch (error) {
      // End the paused guest, or the next start would resume it without our exports.
      this.#release(spec.id);
      if (isStarted) await this.#end(uuid).catch(() => undefined);
      throw error;
    }
  }

  /** Throws HYPERVISOR_DOMAIN_EXISTS if the VM has a guest. Ends a crashed one that `<on_crash>` has preserved. */
  async #makeRoom(spec: DomainSpec, uuid: string, oldDisks?: readonly string[]): Promise<void> {
    const { state } = answered(await this.#ask(uuid));
    if (!isOff(state)) throw new HypervisorError({ code: "HYPERVISOR_DOMAIN_EXISTS", domain: spec.id });
    await this.#definitions.makeWay(spec, oldDisks);
    if (state !== "crashed") return;
    this.#release(spec.id);
    await this.#end(uuid);
  }

  async #letRun(spec: DomainSpec, uuid: string): Promise<void> {
    const client = await this.#client(spec.id);
    await refuseOldQemu(client, "libvirt's QEMU");
    // Connect the guest to our exports before it runs, so that its first writes are tracked.
    const { exports: socketPath } = await this.#deps.sockets.of(uuid);
    await connectVbds(client, spec.vbds, { socketPath, formats: formatOptionsIn(await this.#xmlOf(uuid)) });
    this.#booting.add(spec.id);
    await client.execute("cont");
  }

  async status(id: string): Promise<DomainStatus> {
    const file = await this.#folder(id).domain();
    if (file === undefined) return { state: "shutoff" };
    const { uuid } = parseLibvirtConfig(file.spec.config);
    const restore = this.#deps.arriving.get(uuid);
    if (restore !== undefined)
      return this.#restored.has(restore) ? this.#restoredStatus(id, uuid) : { state: "incoming" };
    const status = await this.#ask(uuid);
    // A received guest may run already: a user resumed it, or the daemon died in `resume`. Report it as `incoming` all the
    // same, because the journal decides whether it may run.
    return file.mode === "incoming" && status.state === "running" ? { state: "incoming" } : status;
  }

  /** Returns the status of a guest that libvirt has restored, and that Sojourn has not resumed yet. */
  async #restoredStatus(id: string, uuid: string): Promise<DomainStatus> {
    // Ask libvirt only if QEMU's process is not known: the guest is frozen meanwhile.
    const isAlive = this.#takers.get(id)?.isQemuAlive() ?? !hasEnded(await this.#ask(uuid));
    return isAlive
      ? { state: "suspended" }
      : { state: "crashed", detail: "its QEMU ended before the guest ran" };
  }

  async guestStatus(id: string, uuid: string): Promise<DomainStatus> {
    // Do not ask libvirt during a restore, when it takes no commands. Sojourn resumes only guests in `#ready`.
    const isRestoring = this.#deps.arriving.has(uuid) && !this.#ready.has(id);
    return isRestoring ? { state: "incoming" } : this.#ask(uuid);
  }

  /** Returns the path for an arriving disk. It names Sojourn and the VM, because users see it in libvirt's pools. */
  async listVms(): Promise<readonly { name: string; uuid: string }[]> {
    const { libvirt, elsewhere } = this.#deps;
    return (await libvirt.domains()).filter((vm) => !isTrialGuest(vm) && !elsewhere.mayBeElsewhere(vm.uuid));
  }

  howToChange({ name, config }: Pick<DomainSpec, "name" | "config">): string {
    const { uuid, xml } = parseLibvirtConfig(config);
    const edit = toType`virsh edit ${xml === "" ? uuid : textAt(parseXml(xml), "name")}`;
    return `libvirt defines ${name}. Use ${edit}; Sojourn follows the change`;
  }

  arrivingFile(domain: string, vbd: string): string {
    return join(this.#deps.host.imageFolder, `sojourn-${domain}-${vbd}.img`);
  }

  #ask(uuid: string): Promise<DomainStatus> {
    return askStatus(this.#deps.libvirt, uuid);
  }

  async suspend(id: string): Promise<void> {
    const { state } = await this.status(id);
    if (state === "suspended") return;
    const client = await this.#client(id);
    if (state !== "running") throw badState("suspend", state);
    await client.execute("stop");
  }

  async makeReady(id: string): Promise<void> {
    if (this.#ready.has(id)) return;
    const spec = await this.#specOf(id);
    await this.#deps.arriving.get(this.uuidOf(spec.config));
    const disks = this.#arrivingDisks.get(id) ?? new ArrivingDisks(this.#deps, spec);
    await disks.connect(await this.#client(id));
    this.#ready.add(id);
  }

  async resume(id: string): Promise<void> {
    const folder = this.#folder(id);
    const file = await folder.domain();
    const client = await this.#client(id);
    const { uuid } = parseLibvirtConfig((file?.spec ?? (await this.#specOf(id))).config);
    if (file?.mode === "incoming") {
      await this.makeReady(id);
      this.#frozen.release(uuid);
      await client.execute("cont");
      await announce(client);
      return this.#arrived(file.spec);
    }
    this.#frozen.release(uuid);
    const { state } = await this.status(id);
    if (state === "running") return;
    if (state !== "suspended") throw badState("resume", state);
    if ((await client.execute("query-status")).status === "finish-migrate") await endEarlier(client);
    await goOn(client);
  }

  async arrivesPaused(id: string): Promise<void> {
    const file = await this.#folder(id).domain();
    if (file?.mode !== "incoming") return;
    const { uuid } = parseLibvirtConfig(file.spec.config);
    await this.makeReady(id);
    this.#frozen.release(uuid);
    await activateAll(await this.#client(id), (await this.#deps.sockets.of(uuid)).folder);
    await this.#arrived(file.spec);
  }

  /** Called when this host owns the received VM: makes it an ordinary libvirt VM. */
  async #arrived(spec: DomainSpec): Promise<void> {
    const config = parseLibvirtConfig(spec.config);
    this.#ready.delete(spec.id);
    this.#takers.delete(spec.id);
    this.#arrivingDisks.delete(spec.id);
    this.#deps.arriving.delete(config.uuid);
    await this.#arrivals.owns(spec);
    // End NBD mode here: no QEMU event will, because the disks were opened before QEMU accepted commands.
    void this.#deps.endWindow(spec.id);
  }

  async hasAllBlocks(domain: Pick<DomainSpec, "id" | "config">): Promise<void> {
    const file = await this.#folder(domain.id).domain();
    const { uuid } = parseLibvirtConfig(domain.config);
    // If the guest ended between the handover and `resume`, the VM is off here, and libvirt must still define it.
    if (file?.mode === "incoming" && hasEnded(await this.#ask(uuid))) await this.#arrived(file.spec);
    await this.#arrivals.isWhole(domain);
  }

  /** Returns the settings unchanged: users change a libvirt VM with `virsh edit`. */
  changeSettings({ config }: DomainSpec): ChangedSettings {
    return { config, notes: [] };
  }

  async shutdown(id: string): Promise<void> {
    const { state } = answered(await this.status(id));
    if (state === "shutoff") return;
    if (state !== "running") throw badState("shutdown", state);
    const uuid = await this.#uuidOf(id);
    await this.#deps.libvirt.shutdown(uuid!);
    const deadline = performance.now() + SHUTDOWN_TIMEOUT_MS;
    for (let status = await this.status(id); !hasEnded(status); status = await this.status(id)) {
      if (performance.now() > deadline) {
        answered(status);
        const reason = `the guest did not answer its power button for ${SHUTDOWN_TIMEOUT_MS / 1000} s; \`destroy\` ends it`;
        throw new HypervisorError({ code: "HYPERVISOR_SHUTDOWN_IGNORED", reason });
      }
      await pause(STATE_POLL_MS);
    }
    this.#release(id);
  }

  /** Ends the VM at once. If it has left this host, libvirt forgets it. */
  async destroy(id: string): Promise<void> {
    const file = await this.#folder(id).domain();
    if (file === undefined) return;
    const { elsewhere } = this.#deps;
    const { uuid } = parseLibvirtConfig(file.spec.config);
    this.#release(id);
    this.#frozen.release(uuid);
    if (file.mode === "incoming") {
      // End a restore in progress by closing its stream: see `LibvirtTaker`.
      await this.#takers.get(id)?.discard();
      await this.#end(uuid);
      return this.#staysAway(file.spec);
    }
    if (!(await elsewhere.hasLeft(uuid))) return this.#end(uuid);
    try {
      await this.#definitions.take(uuid, file.spec);
      await this.#end(uuid);
    } catch (error) {
      // The frozen guest may still be here, and `virsh resume` would make the VM run twice.
      void this.#frozen.watch(uuid);
      throw error;
    }
  }

  /** Undoes an arrival that was given up: libvirt must not start the VM here. */
  async #staysAway(spec: DomainSpec): Promise<void> {
    const { uuid } = parseLibvirtConfig(spec.config);
    this.#ready.delete(spec.id);
    this.#takers.delete(spec.id);
    this.#arrivingDisks.delete(spec.id);
    this.#deps.arriving.delete(uuid);
    await this.#deps.elsewhere.leaves(uuid, pathsOf(spec));
  }

  async isReplaced(config: string, files: readonly { path: string }[]): Promise<boolean> {
    const uuid = this.uuidOf(config);
    if ((await this.#ask(uuid)).isSilent) return false;
    // The definition may name files that the VM's records no longer have, as after its disks were set aside.
    const former = this.#deps.elsewhere.oldDisksOf(uuid) ?? [];
    return this.#definitions.isOther(uuid, [...files.map(({ path }) => path), ...former]);
  }

  async forget(
    id: string,
    { hasTwin, isReplaced }: { hasTwin: boolean; isReplaced: boolean },
  ): Promise<void> {
    const uuid = await this.#uuidOf(id);
    if (uuid === undefined) return;
    const { elsewhere, states } = this.#deps;
    if (!hasTwin) {
      if (!isReplaced && (await elsewhere.hasLeft(uuid))) await states.remove(uuid);
      await this.#definitions.forget(uuid);
      await elsewhere.isHere(uuid);
    }
    await this.#folder(id).remove();
  }

  timesBeforeStart(config: string): Promise<TimesBeforeStart> {
    return timesBeforeStart(this.#deps.host.socketFolder, this.uuidOf(config));
  }

  filesChanged(files: readonly { path: string }[]): Promise<void> {
    return refreshPools(this.#deps.libvirt, { vbds: files });
  }

  #end(uuid: string): Promise<void> {
    return this.#deps.libvirt.destroy(uuid);
  }

  async isPaused(id: string): Promise<boolean> {
    const uuid = this.uuidOf((await this.#specOf(id)).config);
    return (await isPausedByUser(this.#deps.libvirt, uuid)) || isPausedIn(await this.#client(id));
  }

  async migrateOut(id: string, { cacheBytesMax = 0 }: StreamOptions = {}): Promise<OutgoingMemory> {
    const { sockets, elsewhere } = this.#deps;
    const spec = await this.#specOf(id);
    const { uuid } = parseLibvirtConfig(spec.config);
    const { state } = await this.status(id);
    if (state !== "running" && state !== "suspended") throw badState("migrate-out", state);
    const client = await this.#client(id);
    // Record now that the VM may leave. At the freeze, the guest would have to wait for this disk write.
    const paths = (await this.#deps.disksOf(id)).map(({ path }) => path);
    const leaves = (): Promise<void> => elsewhere.leaves(uuid, paths);
    await leaves();
    const stays = (): Promise<void> => elsewhere.isHere(uuid);
    try {
      const isRunning = state === "running";
      const openStream = (): ReturnType<LibvirtSockets["openStream"]> => sockets.openStream(uuid);
      const options = {
        isRunning,
        openStream,
        unaskedStopMs: UNASKED_STOP_MS,
        cacheBytesMax: hasMemoryLimit(await this.#xmlOf(uuid)) ? 0 : cacheBytesMax,
      };
      const leaving = { uuid, client, leaves, stays, frozen: this.#frozen };
      return await LibvirtOutgoingMemory.begin(() => QemuOutgoingMemory.begin(client, options), leaving);
    } catch (error) {
      await stays();
      throw error;
    }
  }

  async migrateIn(spec: DomainSpec): Promise<IncomingMemory> {
    const { libvirt, elsewhere, arriving } = this.#deps;
    const { uuid } = parseLibvirtConfig(spec.config);
    const folder = this.#folder(spec.id);
    await this.#makeRoom(spec, uuid, await this.resting.oldDisksOf(spec));
    this.#arrivals.forget(spec.id);
    await folder.create(spec.id, { mode: "incoming", spec });
    const machine = await this.#definitions.settle(spec, "xml");
    await elsewhere.arrives(uuid, pathsOf(spec));
    const began = LibvirtTaker.begin({
      libvirt,
      uuid,
      pipePath: join(folder.path, "memory"),
      xml: machine,
      frozen: this.#frozen,
      began: (restored) => {
        restored.then(() => this.#restored.add(restored)).catch(() => undefined);
        arriving.set(uuid, restored);
        this.#ready.delete(spec.id);
        this.#release(spec.id);
        this.#deps.qmp.expect(uuid, restored);
        this.#arrivingDisks.set(spec.id, new ArrivingDisks(this.#deps, spec));
      },
      prepare: async (qemu) => this.#arrivingDisks.get(spec.id)?.prepare(qemu),
      discarded: () => this.#staysAway(spec),
    });
    began.catch(() => this.#staysAway(spec));
    const taker = await began;
    this.#takers.set(spec.id, taker);
    return new FramedIncomingMemory(taker);
  }

  async inspect(id: string): Promise<Record<string, unknown>> {
    const spec = (await this.#folder(id).domain())?.spec;
    const uuid = await this.#uuidOf(id);
    // Ignore the error: the status says that libvirt does not answer.
    const xml = uuid && (await this.#deps.libvirt.xml(uuid).catch(() => undefined));
    const consoleLogPath = xml && consoleLogOf(parseXml(xml));
    return {
      name: spec?.name,
      memoryBytes: spec?.memoryBytes,
      libvirtUuid: uuid,
      ...(consoleLogPath && { consoleLogPath }),
      ...(await this.status(id)),
    };
  }

  #xmlOf(uuid: string): Promise<string> {
    return this.#deps.libvirt.xml(uuid, { isMigratable: true });
  }

  async #specOf(id: string): Promise<DomainSpec> {
    const file = await this.#folder(id).domain();
    if (file === undefined) throw new HypervisorError({ code: "HYPERVISOR_NO_SUCH_DOMAIN", domain: id });
    return file.spec;
  }

  async #uuidOf(id: string): Promise<string | undefined> {
    const file = await this.#folder(id).domain();
    return file && parseLibvirtConfig(file.spec.config).uuid;
  }

  /** Connects to the VM's QEMU, and keeps the connection. Throws HYPERVISOR_NO_SUCH_DOMAIN if there is none. */
  async #client(id: string): Promise<QmpClient> {
    const known = await this.#leases.get(id)?.catch(() => undefined);
    if (known !== undefined && !known.client.isClosed) return known.client;
    const uuid = await this.#uuidOf(id);
    if (uuid === undefined) throw new HypervisorError({ code: "HYPERVISOR_NO_SUCH_DOMAIN", domain: id });
    const lease = this.#deps.qmp.acquire(uuid);
    this.#leases.set(id, lease);
    try {
      const { client, release } = await lease;
      this.#watchResumes(id, client);
      client.onLoss(() => {
        this.#booting.delete(id);
        release();
        this.#deps.onEnd?.(id);
      });
      return client;
    } catch (cause) {
      this.#leases.delete(id);
      throw new HypervisorError({ code: "HYPERVISOR_NO_SUCH_DOMAIN", domain: id }, { cause });
    }
  }

  #watchResumes(id: string, client: QmpClient): void {
    if (this.#watched.has(client)) return;
    this.#watched.add(client);
    client.onEvent(({ event }) => {
      if (event === "RESUME" && !this.#booting.delete(id)) this.#deps.onResume?.(id);
    });
  }

  #release(id: string): void {
    const lease = this.#leases.get(id);
    this.#leases.delete(id);
    lease?.then(
      ({ release }) => release(),
      () => undefined,
    );
  }

  #folder(id: string): DomainFolder {
    return new DomainFolder({ runDir: this.#deps.runDir, id });
  }
}
