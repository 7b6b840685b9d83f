/**
 * The `xen` hypervisor: runs VMs in dom0 of a Xen host, with the xl toolstack. A VM is found by its UUID (see
 * kept-uuids.ts), whatever its name in xl is. The code here keeps no state that it cannot find again.
 */

import { existsSync } from "node:fs";
import { rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { backOffMs } from "../../../protocol/back-off.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { HostDifference } from "../../ipc/data-side.ts";
import type { Log as HostLog } from "../../system/log.ts";
import { type DomainFile, DomainFolder } from "../domain-folder.ts";
import { badSpec, badState, HypervisorError } from "../errors.ts";
import {
  type CommonCpu,
  type Compatibility,
  type DomainSpec,
  type DomainStatus,
  type Hypervisor,
  type IncomingMemory,
  isOff,
  type LiveImport,
  type OutgoingMemory,
  type Release,
} from "../hypervisor.ts";
import { KnownEnds } from "../known-ends.ts";
import type { ReadOnlyFiles } from "../layer-support.ts";
import type { QmpConnections } from "../qmp/qmp-connections.ts";
import { type VolumeStore, volumeStoreOf, XEN_SECTOR_BYTES } from "../volume-stores.ts";
import type { WatchedCap } from "../watched-cap.ts";
import { Arrivals } from "./arrivals.ts";
import { preferBackEnds } from "./back-end-threads.ts";
import { installBlockScript } from "./block-script.ts";
import { xenFiles } from "./boot-files.ts";
import { changedXenSettings } from "./changed-settings.ts";
import { xenCommonCpu } from "./common-cpu.ts";
import { largestBytes, parseXenConfig, type XenConfig, type XenHostOptions } from "./config.ts";
import { CONFIG_MODE, removeConfig, showConfig } from "./config-file.ts";
import { type XenCapNote, xenCpuCap } from "./cpu-cap.ts";
import {
  balloonOf,
  bootObstacles,
  differencesHere,
  memoryDifferences,
  NEEDS_WHEN_OFF,
  needsOf,
  settingsIgnored,
} from "./host-comparison.ts";
import { incomingXen } from "./incoming-memory.ts";
import { XlWithIds } from "./kept-uuids.ts";
import { hasEmulatedDisks, hasQdisks, KnownDisks } from "./known-disks.ts";
import { XenLiveImport } from "./live-import.ts";
import { neededXenBytes } from "./needed-memory.ts";
import { XenOutgoingMemory } from "./outgoing-memory.ts";
import { resumeSuspended, saveHelperEnv } from "./own-programs.ts";
import { ownConfig } from "./received-config.ts";
import { releaseToXl } from "./release.ts";
import { removeDomain } from "./remove-domain.ts";
import { ShutdownWatch } from "./shutdown-watch.ts";
import { installVifScript } from "./vif-script.ts";
import type { XenDisks } from "./xen-vbds.ts";
import { runningXen } from "./xen-versions.ts";
import { checkXenSpec, xlConfig } from "./xl-config.ts";
import { INCOMING_SUFFIX } from "./xl-handshake.ts";
import { afterShutdown, endedAmong, REBOOTS, SHUTDOWN, statusOf, type XenDomain } from "./xl-list.ts";
import { XlMigrate } from "./xl-migrate.ts";
import { hasItsXl, renameLogOfXl } from "./xl-monitor.ts";

const AGAIN_MS = { min: 100, max: 2000 } as const;

type Log = Pick<HostLog, "info" | "warn">;

export type XenHypervisorOptions = {
  /** The folder that holds one folder per VM. */
  runDir: string;
  host: XenHostOptions;
  /** Shared with all other users of the VMs' QEMUs. */
  qmp: QmpConnections;
  /**
   * Controls NBD mode. `begin` switches a VM from direct disk access to our exports, because its QEMU's dirty bitmaps
   * are lost when QEMU exits. After `end`, the running VM may switch back. Neither rejects.
   */
  window?: { begin(domain: string): Promise<unknown>; end(domain: string): Promise<void> };
  /**
   * True if a received VM may join a network that its settings do not name, such as `bridge:br0`. If this function is
   * absent, no such network is allowed.
   */
  mayJoin?(network: string): boolean;
  log?: Log;
  /** Called when a guest has ended or reboots. The VM's status tells which of the two. */
  onEnd?(domain: string): void;
};

const SHUTDOWN_TIMEOUT_MS = 120_000;
const SHUTDOWN_POLL_MS = 500;
/** While a migration has a frozen guest, shutdown handling is postponed in steps of this length. */
const AFTER_FREEZE_MS = 2_000;
/** Delays before the handling of shutdowns is repeated after a failure. */
const SHUTDOWN_RETRY = { firstMs: 1_000, maxMs: 30_000 };
const SUSPENDED_LOOK_MS = 150;
/** A file in the VM's folder. It exists when the received state is complete. */
const WHOLE_FILE = "whole";

export class XenHypervisor implements Hypervisor, Compatibility {
  readonly kind = "xen";
  readonly movesPaused = false;
  readonly compatibility: Compatibility = this;
  readonly commonCpu: CommonCpu;
  readonly adoption = undefined;
  readonly liveImport: LiveImport;
  readonly volumes: VolumeStore | undefined;
  readonly manager = undefined;
  readonly files: ReadOnlyFiles | undefined;
  readonly measureMemory = undefined;
  readonly cpuCap: WatchedCap<XenCapNote>;
  readonly selfCheck = undefined;
  readonly resizeVbds = undefined;
  readonly newSettings = (config: string): string => config;
  readonly takesQcow2 = (): boolean => false;
  readonly changeSettings = changedXenSettings;
  readonly #runDir: string;
  readonly #host: XenHostOptions;
  readonly #xl: XlWithIds;
  readonly #arrivals: Arrivals;
  readonly #log: Log | undefined;
  readonly #onEnd: (domain: string) => void;
  readonly #window: XenHypervisorOptions["window"];
  readonly #mayJoin: (network: string) => boolean;
  readonly #disks: KnownDisks;
  /** VMs whose devices this process has connected or is connecting. */
  readonly #connected = new Set<string>();
  /** Received VMs whose devices are already on our exports. */
  readonly #ready = new Set<string>();
  readonly #leaving = new Map<string, XenOutgoingMemory>();
  readonly #rebooting = new Set<string>();
  /** VMs that `resume` may be renaming now. A second `xl rename` at the same time could make it fail. */
  readonly #resuming = new Set<string>();
  readonly #ends = new KnownEnds();
  /**
   * VMs that `shutdown` is shutting down now. `shutdown` also removes them from Xen afterwards, so the handler of
   * shutdowns must not do it.
   */
  readonly #stopping = new Set<string>();
  readonly #shutdowns = new ShutdownWatch(() => {
    this.#findSuspended();
    this.#onShutdown();
  });
  readonly #endPreference = preferBackEnds(() => this.#domids());
  readonly #queue = new SerialQueue();
  #retry: NodeJS.Timeout | undefined;
  /** How many times in a row the handling of shutdowns has failed. */
  #failures = 0;
  #isClosed = false;

  constructor({ runDir, host, qmp, window, mayJoin, log, onEnd }: XenHypervisorOptions) {
    this.#runDir = runDir;
    this.files = xenFiles(host);
    this.#host = host;
    this.#disks = new KnownDisks(qmp);
    this.#window = window;
    this.#mayJoin = mayJoin ?? (() => false);
    this.#xl = new XlWithIds(host.xl, runDir);
    this.cpuCap = xenCpuCap({ xl: this.#xl, command: host.xl, runDir });
    this.#arrivals = new Arrivals(this.#xl);
    this.commonCpu = xenCommonCpu(this.#xl);
    this.volumes = volumeStoreOf(host, { sectorBytesMax: XEN_SECTOR_BYTES });
    this.liveImport = new XenLiveImport({
      xl: this.#xl,
      command: host.xl,
      runDir,
      copies: this,
      receive: (spec, translate, arriving) => this.#receive(spec, translate, arriving),
      checkBoot: (spec) => this.#textOf(spec),
      resumeSuspended,
    });
    this.#log = log;
    this.#onEnd = onEnd ?? (() => {});
  }

  get tellsEnds(): boolean {
    return this.#shutdowns.isWatching;
  }

  /** Stops the background checks; the VMs run on. */
  close(): void {
    this.#isClosed = true;
    clearTimeout(this.#retry);
    this.#shutdowns.stop();
    this.#endPreference();
  }

  async start(spec: DomainSpec): Promise<void> {
    await this.#refuseIgnored(spec);
    const text = await this.#textOf(spec);
    await this.#makeRoom(spec);
    installBlockScript();
    const folder = this.#folder(spec.id);
    await folder.create(spec.id, { mode: "boot", spec });
    const path = join(folder.path, "xl.cfg");
    await writeFile(path, text, { mode: CONFIG_MODE });
    try {
      await this.#disks.of(spec).attach();
      this.#connected.add(spec.id);
      await this.#create(spec, path);
    } catch (error) {
      await this.#clear(spec.id).catch(() => undefined);
      throw error;
    }
    await this.#place(spec);
    this.#shutdowns.begin();
    this.#log?.info("VM created", { domain: spec.id });
  }

  freeMemoryBytes(): Promise<number | undefined> {
    return this.#xl.freeMemoryBytes();
  }

  async status(id: string): Promise<DomainStatus> {
    this.#reattach(id);
    if (this.#rebooting.has(id)) return REBOOTS;
    const domain = await this.#xl.find(id);
    if (domain !== undefined) return this.#statusOf(domain);
    const exit = await this.#ends.read(this.#folder(id));
    if (exit !== undefined) return exit;
    const file = await this.#folder(id).domain();
    return file !== undefined && hasItsXl(file.spec.name) ? REBOOTS : { state: "shutoff" };
  }

  async suspend(id: string): Promise<void> {
    const domain = await this.#domain(id);
    const { state } = await this.#statusOf(domain);
    if (state === "suspended") return;
    if (state !== "running") throw badState("suspend", state);
    await this.#xl.pause(domain.domid);
  }

  async makeReady(id: string, loaded: Promise<unknown>): Promise<void> {
    const { spec } = await this.#file(id);
    this.#ready.delete(id);
    this.#connected.add(id);
    // The kernel's devices can be switched while xl loads the memory. With qdisks, QEMU is only there after that.
    // An HVM guest's QEMU reads the start of each disk when it starts. On an export, a missing block would make it wait
    // for the handover, which waits for that QEMU.
    if (hasQdisks(spec) || hasEmulatedDisks(spec)) await loaded;
    await this.#disks.of(spec).switchToExports();
    await loaded;
    this.#ready.add(id);
  }

  async resume(id: string): Promise<void> {
    this.#resuming.add(id);
    try {
      await this.#resume(id);
    } finally {
      this.#resuming.delete(id);
    }
  }

  async #resume(id: string): Promise<void> {
    const { spec } = await this.#file(id);
    const isPrepared = this.#ready.delete(id);
    const arrived = isPrepared ? await this.#arrivals.letRun(id, parseXenConfig(spec.config)) : undefined;
    const domain = arrived ?? (await this.#resumeByXl(spec, { isPrepared }));
    if (hasQdisks(spec)) void this.#window?.end(id);
    if (domain.name !== spec.name) await this.#xl.rename(domain.domid, spec.name);
    await this.#place(spec);
    this.#shutdowns.begin();
  }

  async rename({ id, name }: Pick<DomainSpec, "id" | "name">): Promise<void> {
    const domain = await this.#domain(id);
    const { spec, mode } = await this.#file(id);
    if (domain.name !== name) await this.#xl.rename(domain.domid, name);
    if (spec.name === name) return;
    renameLogOfXl(spec.name, name);
    await this.#folder(id).write({ mode, spec: { ...spec, name } });
    removeConfig({ folder: this.#host.configFolder, spec });
    await this.#place({ ...spec, name });
  }

  /** Asks xl for the VM's state, and lets it run unless it runs already. */
  async #resumeByXl(spec: DomainSpec, { isPrepared }: { isPrepared: boolean }): Promise<XenDomain> {
    const domain = await this.#domain(spec.id);
    const { state } = await this.#statusOf(domain);
    if (state === "running") return domain;
    if (state !== "suspended") throw badState("resume", state);
    this.#connected.add(spec.id);
    if (!isPrepared) await this.#disks.of(spec).switchToExports();
    if (domain.isShutdown) await resumeSuspended(domain.domid);
    else await this.#xl.unpause(domain.domid);
    return domain;
  }

  async shutdown(id: string): Promise<void> {
    const domain = await this.#domain(id);
    const { state } = await this.#statusOf(domain);
    if (state !== "running" && state !== "shutoff") throw badState("shutdown", state);
    this.#stopping.add(id);
    try {
      if (state === "running") await this.#xl.shutdown(domain.domid);
      await this.#untilOff(id);
      const { spec } = await this.#file(id);
      await this.#remove(id);
      await this.#letGo(spec);
    } finally {
      this.#stopping.delete(id);
    }
    this.#folder(id).writeExit({ state: "shutoff" });
  }

  async #untilOff(id: string): Promise<void> {
    const deadline = performance.now() + SHUTDOWN_TIMEOUT_MS;
    // A guest that is paused meanwhile, as when its lease lapses, has not flushed its writes yet.
    while (!isOff((await this.status(id)).state)) {
      if (performance.now() > deadline) {
        const reason = `the guest did not shut down within ${SHUTDOWN_TIMEOUT_MS / 1000} s; \`destroy\` ends it`;
        throw new HypervisorError({ code: "HYPERVISOR_SHUTDOWN_IGNORED", reason });
      }
      await pause(SHUTDOWN_POLL_MS);
    }
  }

  async destroy(id: string): Promise<void> {
    await this.#clear(id);
  }

  /** Throws for a PV guest that xl cannot send, before its disks are copied. */
  async survey({ id, name, config }: DomainSpec): Promise<string> {
    if (parseXenConfig(config).type === "pv") await this.#xl.refusePv();
    // Finish a rename that a crash of the daemon interrupted: the destination refuses a VM under its old name.
    const known = (await this.#folder(id).domain())?.spec.name;
    if (known === undefined) return config;
    if (known !== name || (await this.#runsMisnamed({ id, name }))) await this.rename({ id, name });
    return config;
  }

  /**
   * True if the guest runs under another name in Xen. The monitor of a received VM reboots it under the name with which
   * it arrived, and an interrupted `resume` leaves the incoming name. A guest that does not run must keep that mark.
   */
  async #runsMisnamed({ id, name }: Pick<DomainSpec, "id" | "name">): Promise<boolean> {
    const domain = await this.#xl.find(id);
    if (domain === undefined || this.#resuming.has(id)) return false;
    return domain.name !== name && !domain.isPaused && !domain.isShutdown && !domain.isDying;
  }

  /** Checks nothing: `start` and `migrateIn` check the settings when they write xl's configuration. */
  check(): void {}

  /** Tries nothing: `differences` compares the hosts. */
  async tryOut(): Promise<void> {}

  async needs({ id, config }: Pick<DomainSpec, "id" | "config">, forceCpu: boolean): Promise<string> {
    const domain = await this.#xl.find(id);
    if (domain === undefined || isOff((await this.#statusOf(domain)).state)) return NEEDS_WHEN_OFF;
    const balloon = await balloonOf(this.#xl, domain.domid);
    return needsOf(this.#xl, domain.domid, { type: parseXenConfig(config).type, forceCpu, balloon });
  }

  overheadBytes(domain: Pick<DomainSpec, "config" | "memoryBytes">): number {
    return neededXenBytes(domain) - domain.memoryBytes;
  }

  async bootObstacle(config: string): Promise<string | undefined> {
    return (await bootObstacles({ xl: this.#xl }, parseXenConfig(config)))[0]?.text;
  }

  async differences(
    domain: Pick<DomainSpec, "config" | "memoryBytes">,
    needs: string,
    freeBytes?: number,
  ): Promise<HostDifference[]> {
    const differences = await differencesHere({ xl: this.#xl, host: this.#host }, domain, needs);
    return [...differences, ...memoryDifferences(domain, needs, freeBytes)];
  }

  release(spec: DomainSpec): Release {
    return releaseToXl(spec, this.#host);
  }

  async isPaused(id: string): Promise<boolean> {
    const { isPaused, isShutdown } = await this.#domain(id);
    return isPaused && !isShutdown;
  }

  async migrateOut(id: string): Promise<OutgoingMemory> {
    const domain = await this.#domain(id);
    const { state } = await this.#statusOf(domain);
    // A guest suspends itself during a migration, which a paused one cannot do.
    if (state !== "running") throw badState("migrate-out", state);
    const { spec } = await this.#file(id);
    const { path, logPath } = this.#folder(id);
    const memory = await XenOutgoingMemory.begin({
      // Use the largest size that the guest's memory can have, because its pages may lie anywhere up to that address.
      memoryBytes: largestBytes(spec.memoryBytes, parseXenConfig(spec.config)),
      // xl sends the VM's present cap with its configuration, and the destination would keep it.
      begin: (maySteer) =>
        this.cpuCap.without(id, async () => {
          const helperEnv = maySteer ? saveHelperEnv(path, runningXen()) : undefined;
          const migrate = await XlMigrate.begin({
            xl: this.#host.xl,
            domid: domain.domid,
            logPath,
            helperEnv,
          });
          if (this.cpuCap.has(id)) await migrate.begun();
          return migrate;
        }),
      helperFailed: (reason) =>
        this.#log?.warn("the save helper did not start, so xl makes at most five passes", {
          domain: id,
          reason,
        }),
      uncapping: () => (this.cpuCap.has(id) ? (work) => this.cpuCap.without(id, work) : undefined),
      resume: async () => {
        // The result is undefined for a moment while the guest reboots, because xl then creates its Xen domain anew.
        const now = await this.#xl.find(id);
        const isSuspended = now?.isShutdown && (await this.#statusOf(now)).state === "suspended";
        if (isSuspended) await resumeSuspended(now.domid);
        // The guest rebooted, which ended the migration. Reboots are not handled during a migration, so handle it now.
        else void this.#shutDown();
      },
      settled: async () => {
        await this.#disks.of(spec).settled();
        return this.#shutdowns.lastAtMs;
      },
      whole: (figures) => this.#log?.info("the stream of xl is whole", { domain: id, ...figures }),
      lastWords: (from) => this.#folder(id).lastWords(from),
    });
    this.#leaving.set(id, memory);
    return memory;
  }

  migrateIn(spec: DomainSpec): Promise<IncomingMemory> {
    return this.#receive(spec, (received) => received, spec);
  }

  /** `arriving`: the VM as xl receives it. `spec` holds for its next boot. */
  async #receive(
    spec: DomainSpec,
    translate: (config: string) => string,
    arriving: DomainSpec,
  ): Promise<IncomingMemory> {
    checkXenSpec(spec);
    await this.#refuseIgnored(spec);
    await this.#makeRoom(arriving);
    // In a live import the two differ, and the original has the name until the copy takes over.
    if (arriving === spec) await this.#xl.refuseNamesake(spec);
    installBlockScript();
    const folder = this.#folder(spec.id);
    await folder.create(spec.id, { mode: "incoming", spec });
    await this.#xl.expect(arriving);
    this.#connected.add(spec.id);
    const attachPlaceholders = (): Promise<void> =>
      this.#disks.of(spec).attachPlaceholders(() => folder.streamPath("vbd"));
    await attachPlaceholders();
    const host = { ...(await this.#hostFor(parseXenConfig(spec.config))), vifScript: installVifScript() };
    return incomingXen({
      xl: this.#host.xl,
      logPath: folder.logPath,
      configure: (received) =>
        ownConfig(translate(received), { spec: arriving, host, mayJoin: this.#mayJoin }),
      keep: async () => {
        this.#log?.info("xl has received the VM", { domain: spec.id });
        // Move the VM's QEMU from the disks' own files to our exports at once, because an operator could unpause the VM
        // at any time, and its guest would write to these files. The exports are reserved already.
        if (hasQdisks(spec)) await this.#disks.of(spec).switchToExports();
        await writeFile(join(folder.path, WHOLE_FILE), "", { flush: true });
      },
      begun: () => {
        this.#shutdowns.begin();
        this.#arrivals.look(spec.id);
      },
      forget: () => rm(join(folder.path, WHOLE_FILE), { force: true }),
      remove: async () => {
        await this.#remove(spec.id);
        // If the source begins its memory stream again, a new QEMU starts, and needs the disks attached again.
        if (hasQdisks(spec)) await this.#disks.of(spec).attach();
        else if (hasEmulatedDisks(spec)) await this.#disks.of(spec).detach().then(attachPlaceholders);
      },
      discard: () => this.#clear(spec.id),
      lastWords: () => folder.lastWords(),
    });
  }

  async inspect(id: string): Promise<Record<string, unknown>> {
    const domain = await this.#domain(id);
    const { spec } = await this.#file(id);
    return {
      name: spec.name,
      ...(await this.#statusOf(domain)),
      domid: domain.domid,
      xenName: domain.name,
      memoryBytes: spec.memoryBytes,
      devices: this.#disks.of(spec).describe(),
    };
  }

  async #refuseIgnored(spec: DomainSpec): Promise<void> {
    const [ignored] = await settingsIgnored(this.#xl, parseXenConfig(spec.config));
    if (ignored !== undefined) throw badSpec("config", ignored);
  }

  /** Removes what is left in Xen of a VM that is off. Throws HYPERVISOR_DOMAIN_EXISTS if it is not off. */
  async #makeRoom(spec: DomainSpec): Promise<void> {
    const { id } = spec;
    if (!isOff((await this.status(id)).state)) {
      throw new HypervisorError({ code: "HYPERVISOR_DOMAIN_EXISTS", domain: id });
    }
    await this.#clear(id);
    await this.#xl.refuseTwin(spec);
  }

  /** Removes the VM first, so that nothing can run, then its devices, then its folder. */
  async #clear(id: string): Promise<void> {
    const file = await this.#folder(id).domain();
    await this.#remove(id, file?.spec);
    await this.#letGo(file?.spec ?? { id, vbds: [], config: "" });
    if (file !== undefined) removeConfig({ folder: this.#host.configFolder, spec: file.spec });
    await this.#folder(id).remove();
  }

  /**
   * Creates the VM and lets it run. If the VM has a QEMU of its own for its disks, that QEMU first uses the disks' own
   * files. So the guest stays paused until the QEMU has been moved to our exports.
   */
  async #create(spec: DomainSpec, path: string): Promise<void> {
    await this.#xl.expect(spec);
    if (!hasQdisks(spec)) return this.#xl.create(path);
    await this.#xl.create(path, { isPaused: true });
    await this.#disks.of(spec).switchToExports();
    await this.#xl.unpause((await this.#domain(spec.id)).domid);
  }

  #place(spec: DomainSpec): Promise<void> {
    return showConfig({ folder: this.#host.configFolder, spec }, () => this.#textOf(spec), this.#log);
  }

  /** xl's configuration with which this host starts the VM. */
  async #textOf(spec: DomainSpec): Promise<string> {
    const config = parseXenConfig(spec.config);
    return xlConfig(spec, config, await this.#hostFor(config));
  }

  async #hostFor({ options: { cpus, cpus_soft } }: XenConfig): Promise<XenHostOptions> {
    if (cpus === undefined && cpus_soft === undefined) return this.#host;
    return { ...this.#host, processors: await this.#xl.processors() };
  }

  /** Ends the VM in Xen. `spec` is given if its devices are to be removed too. */
  #remove(id: string, spec?: DomainSpec): Promise<void> {
    const refuse = spec && (() => this.#disks.of(spec).refuse());
    return removeDomain({ xl: this.#xl, log: this.#log, refuse }, id);
  }

  async #letGo(spec: Pick<DomainSpec, "id" | "vbds" | "config">): Promise<void> {
    const { id } = spec;
    this.#connected.delete(id);
    this.#ready.delete(id);
    this.#arrivals.forget(id);
    this.#leaving.delete(id);
    await this.#disks.of(spec).detach();
    this.#disks.forget(id);
    await this.#xl.forget(id);
  }

  /**
   * Reconnects the VM's devices, whose connections ended with an earlier process of the daemon. Retries in the
   * background until the exports are there, so that a status query does not wait.
   */
  #reattach(id: string): void {
    if (this.#connected.has(id)) return;
    this.#connected.add(id);
    this.#shutdowns.begin();
    void (async () => {
      const file = await this.#folder(id).domain();
      if (file === undefined) return;
      const isDone = await reconnect(this.#disks.of(file.spec), () => this.#connected.has(id));
      if (isDone) this.#log?.info("a VM's devices are connected again", { domain: id });
    })();
  }

  /** Handles the shutdowns that xenstore has reported, but never while a frozen guest waits: `xl` would delay it. */
  #onShutdown(): void {
    if ([...this.#leaving.values()].some(({ isFrozen }) => isFrozen)) {
      setTimeout(() => this.#onShutdown(), AFTER_FREEZE_MS).unref();
    } else void this.#shutDown();
  }

  /**
   * Tells each freezing migration whether its guest is suspended yet. Waits briefly before it asks xl: most handovers
   * finish in that time, and xl would compete with them for the CPU.
   */
  #findSuspended(): void {
    const atMs = performance.now();
    const look = async (id: string, memory: XenOutgoingMemory): Promise<void> => {
      await pause(SUSPENDED_LOOK_MS);
      if (!memory.isFreezing) return;
      const domain = await this.#xl.find(id);
      if (domain?.isShutdown && domain.reason === SHUTDOWN.suspend) memory.suspended(atMs);
    };
    // Ignore the error: the pause is then counted when the freeze has ended.
    for (const [id, memory] of this.#leaving) if (memory.isFreezing) look(id, memory).catch(() => undefined);
  }

  /** Tries again after a failure, because xenstore reports each shutdown only once. Never rejects. */
  async #shutDown(): Promise<void> {
    let hasFailed = false;
    const failed = (error: unknown, domain?: string): void => {
      hasFailed = true;
      this.#log?.warn("a VM's shutdown could not be handled", { ...(domain && { domain }), error });
    };
    const handled = this.#queue.run(async () => {
      const domains = await this.#xl.list();
      for (const domain of domains)
        await this.#endWithoutXl(domain).catch((error: unknown) => failed(error, domain.uuid));
      endedAmong(this.#connected, domains).forEach(this.#onEnd);
    });
    await handled.catch(failed);
    clearTimeout(this.#retry);
    if (!hasFailed) this.#failures = 0;
    else if (!this.#isClosed)
      this.#retry = setTimeout(() => this.#onShutdown(), backOffMs(this.#failures++, SHUTDOWN_RETRY)).unref();
  }

  /**
   * Carries out a VM's reboot or power-off. Normally the xl that created or received the VM does this, but that process
   * ends when the VM is suspended, even if the VM then stays here. If the VM's own QEMU serves its disks (qdisks), this
   * code always does it, and first saves what that QEMU knows of the guest's writes.
   */
  async #endWithoutXl({ uuid: id, domid, name, isShutdown, isDying, reason }: XenDomain): Promise<void> {
    const isLeaving = this.#leaving.get(id)?.isOver === false;
    if (!isShutdown || isDying || name.endsWith(INCOMING_SUFFIX) || isLeaving) return;
    if (reason === SHUTDOWN.suspend) return;
    const folder = this.#folder(id);
    const spec = (await folder.domain())?.spec;
    if (spec === undefined) return;
    if (hasQdisks(spec)) await this.#window?.begin(id);
    else if (hasItsXl(spec.name)) return;
    const next = afterShutdown(reason, parseXenConfig(spec.config).options);
    if (next === "kept" || (next === "gone" && this.#stopping.has(id))) return;
    // The VM's own xl may have finished the work meanwhile.
    if ((await this.#xl.find(id))?.domid !== domid) return;
    if (next === "gone") {
      await this.#xl.destroy(domid);
      folder.writeExit({ state: "shutoff" });
      return;
    }
    const path = join(folder.path, "xl.cfg");
    await writeFile(path, await this.#textOf(spec), { mode: CONFIG_MODE });
    this.#rebooting.add(id);
    try {
      await this.#xl.destroy(domid);
      if (hasQdisks(spec)) await this.#disks.of(spec).attach();
      await this.#create(spec, path);
      if (hasQdisks(spec)) void this.#window?.end(id);
      this.#log?.info("VM rebooted", { domain: id });
    } catch (error) {
      folder.writeExit({
        state: "crashed",
        detail: `it rebooted, and could not be started again: ${String(error)}`,
      });
      throw error;
    } finally {
      this.#rebooting.delete(id);
    }
  }

  async #statusOf(domain: XenDomain): Promise<DomainStatus> {
    const { uuid, name, isShutdown, isDying } = domain;
    const folder = this.#folder(uuid);
    const spec = isShutdown || isDying ? (await folder.domain())?.spec : undefined;
    return statusOf(domain, {
      isWhole: !name.endsWith(INCOMING_SUFFIX) || existsSync(join(folder.path, WHOLE_FILE)),
      ...(spec && { options: parseXenConfig(spec.config).options }),
    });
  }

  async #domids(): Promise<readonly number[]> {
    const domains = this.#connected.size === 0 ? [] : await this.#xl.list();
    return domains.filter(({ uuid }) => this.#connected.has(uuid)).map(({ domid }) => domid);
  }

  /** Finds the VM in Xen. Throws HYPERVISOR_NO_SUCH_DOMAIN if it is not there. */
  async #domain(id: string): Promise<XenDomain> {
    const domain = await this.#xl.find(id);
    if (domain === undefined) throw new HypervisorError({ code: "HYPERVISOR_NO_SUCH_DOMAIN", domain: id });
    return domain;
  }

  async #file(id: string): Promise<DomainFile> {
    const file = await this.#folder(id).domain();
    // The VM is not ours, or its folder was removed by hand: do not touch it.
    if (file === undefined) throw new HypervisorError({ code: "HYPERVISOR_NO_SUCH_DOMAIN", domain: id });
    return file;
  }

  #folder(id: string): DomainFolder {
    return new DomainFolder({ runDir: this.#runDir, id });
  }
}

/**
 * Reconnects a VM's disks after a restart of the daemon.
 * Retries until the exports are there, and then resolves with true. Resolves with false if the disks are gone, or
 * `isWanted` returns false.
 */
async function reconnect(disks: XenDisks, isWanted: () => boolean): Promise<boolean> {
  for (let failures = 0; isWanted() && disks.areThere; failures++) {
    const isDone = await disks.switchToExports().then(
      () => true,
      () => false,
    );
    if (isDone) return true;
    await pause(backOffMs(failures, { firstMs: AGAIN_MS.min, maxMs: AGAIN_MS.max }));
  }
  return false;
}
