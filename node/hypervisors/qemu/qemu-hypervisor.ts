/**
 * The `qemu` hypervisor: runs each VM in a QEMU process of its own and controls it over QMP. The code here keeps no
 * state that it cannot find again: every call finds the VM through its folder.
 */

import { symlink } from "node:fs/promises";
import { messageOf } from "../../../protocol/errors.ts";
import type { HostDifference } from "../../ipc/data-side.ts";
import type { Log } from "../../system/log.ts";
import { killQuietly } from "../../system/process-start.ts";
import { DomainFolder, isAlive } from "../domain-folder.ts";
import { badSpec, badState, HypervisorError } from "../errors.ts";
import type { CpuCap } from "../hypervisor.ts";
import {
  type Adoption,
  type ArrivingDomain,
  type Compatibility,
  type DomainSpec,
  type DomainStatus,
  type Hypervisor,
  type IncomingMemory,
  isOff,
  type OutgoingMemory,
  type Release,
  type StreamOptions,
  type VbdAttachment,
} from "../hypervisor.ts";
import { KnownEnds } from "../known-ends.ts";
import { QmpError } from "../qmp/errors.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";
import type { QmpConnections, QmpLease } from "../qmp/qmp-connections.ts";
import { hasPlaceholders } from "../qmp/vbd-nodes.ts";
import { leavePlaceholders } from "../vbd-switch.ts";
import { checkAdoptable, namedNodes, quitAdopted, withUpperNodes } from "./adoption.ts";
import { announce } from "./announcement.ts";
import { refuseBlockedNow } from "./blockers.ts";
import { BootRoms, bootRomsOf, romDifferences, withFixedSizes } from "./boot-roms.ts";
import { changedQemuSettings } from "./changed-settings.ts";
import { type LaunchMode, qemuArguments } from "./command-line.ts";
import { parseQemuConfig, type QemuHostOptions, withProcessor } from "./config.ts";
import { qemuCpuCap } from "./cpu-cap.ts";
import { goOnWithSpace, statusOf } from "./full-disk.ts";
import { withPresentGuid } from "./generation-id.ts";
import { GuestEvents } from "./guest-events.ts";
import { incomingQemu, receiveStream } from "./incoming-memory.ts";
import { asGuestsSee, launchDomain } from "./launch.ts";
import { measureMemory } from "./memory-use.ts";
import { isPausedIn } from "./operator-pause.ts";
import { endEarlier, goOn, QemuOutgoingMemory } from "./outgoing-memory.ts";
import { openStream } from "./outgoing-stream.ts";
import { putRawNodes, takeRawNodes } from "./raw-nodes.ts";
import { releaseToQemu } from "./release.ts";
import { stateOf, stateOfSilent } from "./run-state.ts";
import { surveyMachine } from "./survey.ts";
import { Trials } from "./trial.ts";
import { refuseOldQemu, textOf } from "./version.ts";

export type QemuHypervisorOptions = {
  /** The folder that holds one folder per VM. */
  runDir: string;
  host: QemuHostOptions;
  /** Shared with all other users of these QEMUs, because a QMP socket serves one client at a time. */
  qmp: QmpConnections;
  /**
   * The folder with the sockets to which QEMUs in a sandbox may connect. One of them leads to our NBD exports, and
   * has the same file name as the usual socket of the exports. If the folder is not given, QEMU runs without a
   * sandbox, as this process's user.
   */
  guestSockets?: string;
  log?: Pick<Log, "debug" | "info" | "warn">;
  /** Called when a guest has powered off or panicked, or when its QEMU cannot be reached. `status` then tells its state. */
  onEnd?(domain: string): void;
  /** Called when a guest runs again after a pause. */
  onResume?(domain: string): void;
};

const SHUTDOWN_TIMEOUT_MS = 120_000;
const LAST_EVENTS = ["SHUTDOWN", "GUEST_PANICKED"];

export class QemuHypervisor implements Hypervisor, Adoption, Compatibility {
  readonly kind = "qemu";
  readonly movesPaused = true;
  readonly receivesEarly = true;
  readonly tellsEnds = false;
  readonly compatibility: Compatibility = this;
  readonly adoption: Adoption = this;
  readonly liveImport = undefined;
  readonly volumes = undefined;
  readonly manager = undefined;
  readonly files = undefined;
  readonly measureMemory: NonNullable<Hypervisor["measureMemory"]>;
  readonly cpuCap: CpuCap;
  readonly selfCheck = undefined;
  readonly freeMemoryBytes = undefined;
  readonly resizeVbds = undefined;
  readonly rename = undefined;
  readonly newSettings = (config: string): string => withProcessor(config);
  readonly takesQcow2 = (config: string): boolean => !this.adopts(config);
  readonly changeSettings = changedQemuSettings;
  readonly #runDir: string;
  readonly #host: QemuHostOptions;
  readonly #qmp: QmpConnections;
  readonly #guestSockets: string | undefined;
  readonly #log: Pick<Log, "debug" | "info" | "warn"> | undefined;
  readonly #events: GuestEvents | undefined;
  readonly #onEnd: (domain: string) => void;
  readonly #onResume: (domain: string) => void;
  readonly #leases = new Map<string, Promise<QmpLease>>();
  /** VMs to whose socket the last attempt to connect failed, although a process may listen there. */
  readonly #silent = new Set<string>();
  readonly #watched = new WeakSet<QmpClient>();
  /** VMs that this process received and whose QEMU still has placeholders instead of the disks. */
  readonly #incoming = new Map<string, DomainSpec>();
  /** VMs that this process received, that have their disks, and that were not resumed yet. */
  readonly #ready = new Set<string>();
  readonly #ends = new KnownEnds();
  readonly #trials: Trials;

  constructor({
    runDir,
    host,
    qmp,
    guestSockets,
    log,
    onEnd = () => {},
    onResume = () => {},
  }: QemuHypervisorOptions) {
    this.#runDir = runDir;
    this.#host = host;
    this.#qmp = qmp;
    this.#guestSockets = guestSockets;
    this.#log = log;
    this.#events = log && new GuestEvents(log);
    this.#onEnd = onEnd;
    this.#onResume = onResume;
    const access = { runDir, clientOf: (id: string) => this.#client(id) };
    this.cpuCap = qemuCpuCap(access);
    this.measureMemory = (id) => measureMemory(id, access);
    this.#trials = new Trials({ runDir, host, qmp, guestSockets, log });
  }

  /** Checks nothing: `start` and `tryOut` check the settings when they build QEMU's command line. */
  check(): void {}

  async refuseBlocked(id: string): Promise<void> {
    if (!isOff((await this.status(id)).state)) await refuseBlockedNow(await this.#client(id));
  }

  /** Names only the guest's boot ROMs: the settings specify the machine type and CPU, and `tryOut` tests them. */
  async needs({ id, config }: Pick<DomainSpec, "id" | "config">): Promise<string | undefined> {
    // With this argument, the files are not those in QEMU's own folders.
    const choosesRoms = parseQemuConfig(config).arguments.some((word) => /^--?L$/.test(word));
    if (choosesRoms || isOff((await this.status(id)).state)) return undefined;
    const roms = await bootRomsOf(await this.#client(id));
    return JSON.stringify({ roms: await withFixedSizes(roms, this.#host.executable) });
  }

  differences(_domain: unknown, needs: string): Promise<HostDifference[]> {
    return romDifferences(BootRoms.parse(JSON.parse(needs).roms), this.#host.executable);
  }

  tryOut(domain: ArrivingDomain): Promise<void> {
    return this.#trials.run(domain);
  }

  async start(spec: DomainSpec): Promise<void> {
    await this.#launch(spec, "boot");
  }

  adopts(config: string): boolean {
    return parseQemuConfig(config).qmp !== undefined;
  }

  async survey(spec: DomainSpec): Promise<string> {
    // A VM that Sojourn started needs no check: every host builds it from the same arguments.
    if ((await this.#folder(spec.id).process()) !== undefined)
      return withPresentGuid(spec.config, () => this.#client(spec.id));
    // If the VM was adopted already, this process is connected to its QEMU. Do not connect again then, because a QMP
    // socket serves only one client at a time.
    const isTaken = (await this.#folder(spec.id).domain()) !== undefined;
    const { qmp: path = "" } = parseQemuConfig(spec.config);
    const lease = isTaken ? undefined : await this.#qmp.acquire(path);
    try {
      const client = lease?.client ?? (await this.#client(spec.id));
      if (!isTaken) await checkAdoptable(client, spec);
      const parts = { runDir: this.#runDir, host: this.#host, qmp: this.#qmp };
      const settings = await withPresentGuid(spec.config, async () => client);
      const { config, isCompared } = await surveyMachine(client, { ...spec, config: settings }, parts);
      if (!isCompared) {
        this.#log?.warn(
          "it is not checked whether another host can build this VM: some QEMU arguments cannot be tested",
          {
            domain: spec.id,
          },
        );
      }
      return isTaken ? config : await withUpperNodes(client, { ...spec, config });
    } finally {
      lease?.release();
    }
  }

  /**
   * Adopts a QEMU that another program started. From then on it is found through the VM's folder, like a QEMU that we
   * started.
   */
  async adopt(spec: DomainSpec): Promise<void> {
    const { qmp: qmpPath } = parseQemuConfig(spec.config);
    if (qmpPath === undefined)
      throw badSpec("config", 'the setting "qmp", the socket of the running QEMU, is missing');
    const folder = this.#folder(spec.id);
    await this.#endLeft(folder, spec.id);
    if ((await this.#connect(folder, spec.id)) !== undefined || this.#silent.has(spec.id)) {
      throw new HypervisorError({ code: "HYPERVISOR_DOMAIN_EXISTS", domain: spec.id });
    }
    await folder.create(spec.id, { mode: "boot", spec });
    try {
      await symlink(qmpPath, folder.controlPath);
      const lease = await this.#qmp.acquire(folder.controlPath);
      try {
        await putRawNodes(lease.client, namedNodes(spec));
        await checkAdoptable(lease.client, spec);
      } catch (error) {
        await takeRawNodes(lease.client, namedNodes(spec));
        lease.release();
        throw error;
      }
      this.#hold(spec.id, lease);
    } catch (error) {
      // Remove the folder: otherwise a later call could find and end a QEMU that is not ours.
      await folder.remove();
      throw error;
    }
    this.#log?.info("QEMU adopted", { domain: spec.id, qmpPath });
  }

  async disown(id: string): Promise<void> {
    const lease = await this.#leases.get(id);
    const spec = (await this.#folder(id).domain())?.spec;
    if (lease !== undefined && spec !== undefined) await takeRawNodes(lease.client, namedNodes(spec));
    this.#leases.delete(id);
    lease?.release();
    await this.#folder(id).remove();
  }

  release(spec: DomainSpec): Release {
    return releaseToQemu(spec, this.#host);
  }

  async status(id: string): Promise<DomainStatus> {
    const folder = this.#folder(id);
    const ended = this.#leases.has(id) ? undefined : this.#ends.of(folder);
    return ended ?? this.#ask(folder, id);
  }

  async #ask(folder: DomainFolder, id: string): Promise<DomainStatus> {
    const client = await this.#connect(folder, id);
    return (
      (client && (await statusOf(client, folder).catch(() => undefined))) ?? this.#stateOfDead(folder, id)
    );
  }

  async suspend(id: string): Promise<void> {
    const client = await this.#client(id);
    const { state } = stateOf(await client.execute("query-status"));
    if (state === "suspended") return;
    if (state !== "running") throw badState("suspend", state);
    await client.execute("stop");
  }

  async makeReady(id: string, loaded: Promise<unknown>): Promise<void> {
    await loaded;
    if (this.#ready.has(id)) return;
    const client = await this.#client(id);
    const received = await this.#received(id, client);
    if (received === undefined) this.#ready.add(id);
    else await this.#connectVbds(received, client);
  }

  async resume(id: string): Promise<void> {
    const client = await this.#client(id);
    if (this.#ready.delete(id)) return this.#letGo(client);
    const runState = await client.execute("query-status");
    const { state } = stateOf(runState);
    if (state === "running") return;
    if (state !== "suspended") throw badState("resume", state);
    const received = await this.#received(id, client);
    if (received !== undefined) {
      await leavePlaceholders(client, this.#reachable(received));
      this.#incoming.delete(id);
      return this.#letGo(client);
    }
    // The guest was stopped by a migration that will not finish. When it is cancelled, QEMU resumes the guest.
    if (runState.status === "finish-migrate") await endEarlier(client);
    await goOn(client);
  }

  /** Connects a received VM to its disks before the handover. Does nothing with a qcow2 image: `resume` opens that. */
  async #connectVbds(spec: DomainSpec, client: QmpClient): Promise<void> {
    if (spec.vbds.some(({ isQcow2 }) => isQcow2)) return;
    await leavePlaceholders(client, this.#reachable(spec));
    this.#incoming.delete(spec.id);
    this.#ready.add(spec.id);
  }

  /** The specification of a VM that was received and has not run here yet; otherwise undefined. */
  async #received(id: string, client: QmpClient): Promise<DomainSpec | undefined> {
    const known = this.#incoming.get(id);
    if (known !== undefined) return known;
    const file = await this.#folder(id).domain();
    return file?.mode === "incoming" && (await hasPlaceholders(client)) ? file.spec : undefined;
  }

  /** The VM's disks with the path of their socket as its QEMU sees it. */
  #reachable({ id, vbds }: DomainSpec): readonly VbdAttachment[] {
    return this.#folder(id).isGuarded() ? asGuestsSee(vbds) : vbds;
  }

  /** Resumes a VM that came from another host, and announces its new place to the network. */
  async #letGo(client: QmpClient): Promise<void> {
    await client.execute("cont");
    await announce(client);
  }

  async shutdown(id: string): Promise<void> {
    const folder = this.#folder(id);
    const client = await this.#client(id);
    const { state } = stateOf(await client.execute("query-status"));
    if (state !== "running" && state !== "shutoff") throw badState("shutdown", state);
    if (state === "running") {
      const signal = AbortSignal.timeout(SHUTDOWN_TIMEOUT_MS);
      const isDown = client.nextEvent("SHUTDOWN", { signal });
      await client.execute("system_powerdown");
      try {
        await isDown;
      } catch (cause) {
        const reason = signal.aborted
          ? `the guest did not answer its power button for ${SHUTDOWN_TIMEOUT_MS / 1000} s; \`destroy\` ends it`
          : "its QEMU was lost before the guest had shut down";
        const code = signal.aborted ? "HYPERVISOR_SHUTDOWN_IGNORED" : "HYPERVISOR_PROCESS_FAILED";
        throw new HypervisorError({ code, reason }, { cause });
      }
    }
    await this.#quit(folder, client);
    folder.writeExit({ state: "shutoff" });
    // The link to an adopted QEMU's socket would lead to the next QEMU that listens there.
    if ((await folder.process()) === undefined) await folder.removeControl();
  }

  async destroy(id: string): Promise<void> {
    const folder = this.#folder(id);
    await this.#kill(folder, id);
    await folder.remove();
  }

  async isPaused(id: string): Promise<boolean> {
    return isPausedIn(await this.#client(id));
  }

  async migrateOut(id: string, options: StreamOptions = {}): Promise<OutgoingMemory> {
    const client = await this.#client(id);
    const folder = this.#folder(id);
    const { state } = await statusOf(client, folder);
    const isRunning = state === "running";
    if (!isRunning && state !== "suspended") throw badState("migrate-out", state);
    return QemuOutgoingMemory.begin(client, {
      ...options,
      isRunning,
      openStream: () => openStream(client, folder),
    });
  }

  async migrateIn(spec: DomainSpec): Promise<IncomingMemory> {
    const folder = this.#folder(spec.id);
    let startedPid: number | undefined;
    // A later attempt may use the same id, so end only the process that this attempt started.
    const discard = async (): Promise<void> => {
      if (startedPid !== undefined && (await folder.process())?.pid === startedPid)
        await this.destroy(spec.id);
    };
    return incomingQemu({
      launch: async () => {
        await discard();
        const launched = await this.#launch(spec, "incoming");
        startedPid = launched.pid;
        this.#incoming.set(spec.id, spec);
        await this.#leaveEarly(spec, launched.client);
        return receiveStream(folder, launched);
      },
      discard,
      lastWords: () => folder.lastWords(),
    });
  }

  async inspect(id: string): Promise<Record<string, unknown>> {
    const folder = this.#folder(id);
    const [client, process, file] = await Promise.all([
      this.#connect(folder, id),
      folder.process(),
      folder.domain(),
    ]);
    const known = { name: file?.spec.name, memoryBytes: file?.spec.memoryBytes, pid: process?.pid };
    if (client === undefined) return { ...known, ...(await this.#stateOfDead(folder, id)) };
    const runState = await client.execute("query-status");
    const { major, minor, micro } = client.version;
    return {
      ...known,
      ...stateOf(runState),
      runState: runState.status,
      qemuVersion: `${major}.${minor}.${micro}`,
      consolePath: folder.serialPath,
    };
  }

  async #launch(spec: DomainSpec, mode: LaunchMode): Promise<{ pid: number; client: QmpClient }> {
    const config = parseQemuConfig(spec.config);
    const folder = this.#folder(spec.id);
    const args = qemuArguments(spec, config, { folder, host: this.#host, mode });
    await this.#endLeft(folder, spec.id);
    const earlier = await folder.process();
    if (earlier && isAlive(earlier)) {
      throw new HypervisorError({ code: "HYPERVISOR_DOMAIN_EXISTS", domain: spec.id });
    }
    await folder.create(spec.id, { mode, spec });
    const { pid, lease, uid } = await launchDomain(folder, {
      spec,
      config,
      mode,
      args,
      host: this.#host,
      qmp: this.#qmp,
      guestSockets: this.#guestSockets,
      log: this.#log,
      onExit: (exit) => this.#log?.info("QEMU ended", { domain: spec.id, ...exit }),
    });
    this.#hold(spec.id, lease);
    await refuseOldQemu(lease.client, this.#host.executable).catch(async (error: unknown) => {
      await this.destroy(spec.id);
      throw error;
    });
    const version = textOf(lease.client.version);
    this.#log?.info("QEMU started", { domain: spec.id, pid, uid, mode, version });
    return { pid, client: lease.client };
  }

  /** Ends the QEMU that a powered-off or panicked guest has left behind. */
  async #endLeft(folder: DomainFolder, id: string): Promise<void> {
    const client = await this.#connect(folder, id);
    // Ignore the error: a QEMU that is just ending is no obstacle.
    const answer = await client?.execute("query-status").catch(() => undefined);
    if (answer !== undefined && isOff(stateOf(answer).state)) await this.#kill(folder, id);
  }

  /**
   * Connects QEMU to the disks already before the memory arrives, if our exports exist or are reserved. The frozen
   * guest then does not have to wait for that.
   */
  async #leaveEarly(spec: DomainSpec, client: QmpClient): Promise<void> {
    try {
      await this.#connectVbds(spec, client);
    } catch (error) {
      const reason = messageOf(error);
      this.#log?.info("QEMU is connected to its disks only when the VM is resumed", {
        domain: spec.id,
        reason,
      });
    }
  }

  /** Connects to the VM's QEMU. Throws HYPERVISOR_NO_SUCH_DOMAIN if there is none. */
  async #client(id: string): Promise<QmpClient> {
    const client = await this.#connect(this.#folder(id), id);
    if (client === undefined) throw new HypervisorError({ code: "HYPERVISOR_NO_SUCH_DOMAIN", domain: id });
    return client;
  }

  /**
   * Connects to the VM's QEMU; undefined if there is none. Keeps the connection, so that the guest's events are
   * noticed.
   */
  async #connect(folder: DomainFolder, id: string): Promise<QmpClient | undefined> {
    let lease = this.#leases.get(id);
    try {
      if (lease !== undefined) {
        const { client } = await lease;
        if (!client.isClosed) return client;
      }
      lease = this.#acquire(folder);
      this.#leases.set(id, lease);
      const { client } = await lease;
      this.#watch(id, await lease);
      return client;
    } catch (error) {
      if (this.#leases.get(id) === lease) this.#leases.delete(id);
      if (error instanceof QmpError && error.detail.code === "QMP_UNREACHABLE" && error.detail.isAbsent)
        this.#silent.delete(id);
      else this.#silent.add(id);
      return undefined;
    }
  }

  /** Refuses to connect to the socket of an adopted QEMU that was stopped: another QEMU may listen there now. */
  async #acquire(folder: DomainFolder): Promise<QmpLease> {
    const path = folder.controlPath;
    if ((await folder.exit()) !== undefined && (await folder.process()) === undefined)
      throw new QmpError({ code: "QMP_UNREACHABLE", path, reason: "its QEMU was stopped", isAbsent: true });
    return this.#qmp.acquire(path);
  }

  /**
   * Keeps the connection to a QEMU that was just started or adopted. If a status query has connected to this QEMU
   * before, the older connection is no longer needed, and is released.
   */
  #hold(id: string, lease: QmpLease): void {
    const former = this.#leases.get(id);
    this.#leases.set(id, Promise.resolve(lease));
    this.#watch(id, lease);
    void former?.then(
      ({ release }) => release(),
      () => undefined,
    );
  }

  #watch(id: string, { client, release }: QmpLease): void {
    this.#silent.delete(id);
    client.onLoss(() => release());
    if (this.#watched.has(client)) return;
    this.#watched.add(client);
    client.onEvent((event) => {
      this.#events?.note(id, event);
      if (LAST_EVENTS.includes(event.event)) this.#onEnd(id);
      if (event.event === "RESUME") this.#onResume(id);
    });
    goOnWithSpace(client, this.#folder(id));
    client.onLoss(() => this.#onEnd(id));
  }

  async #stateOfDead(folder: DomainFolder, id: string): Promise<DomainStatus> {
    return (await this.#ends.read(folder)) ?? stateOfSilent(folder, this.#silent.has(id));
  }

  /** Asks QEMU to quit, so that it flushes its data, and waits until it has ended. */
  async #quit(folder: DomainFolder, client: QmpClient): Promise<void> {
    await client.execute("quit").catch(() => undefined);
    await folder.awaitDeath();
  }

  /** Throws HYPERVISOR_PROCESS_FAILED if the QEMU does not answer: its process id is not known. */
  async #quitAdopted(folder: DomainFolder, id: string): Promise<void> {
    let client = await this.#connect(folder, id);
    // Try twice: a QEMU that is just exiting accepts a connection, and then drops it.
    if (this.#silent.has(id)) client ??= await this.#connect(folder, id);
    if (client !== undefined) return quitAdopted(client);
    if (!this.#silent.has(id)) return;
    const reason =
      "its QEMU, which another program started, does not answer, so its guest may still be running; " +
      "end that QEMU by hand, and try again";
    throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
  }

  async #kill(folder: DomainFolder, id: string): Promise<void> {
    const lease = this.#leases.get(id);
    this.#leases.delete(id);
    this.#incoming.delete(id);
    this.#ready.delete(id);
    const file = await folder.process();
    if (file === undefined) await this.#quitAdopted(folder, id);
    this.#leases.delete(id);
    if (file && isAlive(file)) {
      killQuietly(file.pid);
    }
    await folder.awaitDeath();
    await lease?.then(
      ({ release }) => release(),
      () => undefined,
    );
  }

  #folder(id: string): DomainFolder {
    return new DomainFolder({ runDir: this.#runDir, id });
  }
}
