/**
 * The data process: it handles all bulk data (architecture.md), that is NBD exports, the data network, the stores and
 * the migrations. It is a child of the control process, shares its key, and ends with it. Its durable state is in the
 * control process's LevelDB and in files beside the disks. Guests outlive both processes.
 */

import { mkdirSync } from "node:fs";
import { availableParallelism } from "node:os";
import { dirname } from "node:path";
import { ExportRegistry } from "../../storage/nbd/export-registry.ts";
import { NbdServer } from "../../storage/nbd/server.ts";
import type { NodeConfig } from "../config/config.ts";
import { keyFile } from "../config/data-folder.ts";
import { hooksFolder } from "../config/hooks-folder.ts";
import { hostPaths } from "../config/host-paths.ts";
import { listenMultiaddrs } from "../config/listen.ts";
import { FaultPoints } from "../errors/fault-points.ts";
import { Libvirt } from "../hypervisors/libvirt/libvirt.ts";
import { listenForGuests } from "../hypervisors/qmp/guest-sockets.ts";
import type { ControlSide, DataFailure, DataReady } from "../ipc/control-side.ts";
import type { DataSide } from "../ipc/data-side.ts";
import { type AdmissionSnapshot, ClusterKeys } from "../network/cluster-keys.ts";
import type { DialBackNetwork } from "../network/dial-back.ts";
import { hostSigner } from "../network/host-signer.ts";
import { type Identity, loadOrCreateIdentity } from "../network/identity.ts";
import type { KeyRing } from "../network/key-ring.ts";
import { Libp2pNetwork } from "../network/libp2p-network.ts";
import type { MeetingPoint } from "../network/meeting/meeting-point.ts";
import { systemClock } from "../system/clock.ts";
import { beginDaemonProcess } from "../system/daemon-process.ts";
import { closeInheritedDescriptors } from "../system/inherited-descriptors.ts";
import type { Log } from "../system/log.ts";
import { keepFreedBuffers, returnMemoryAtRest } from "../system/memory-return.ts";
import { printableLines } from "../system/printable.ts";
import { parentPort, Rpc } from "../system/rpc.ts";
import { SpareCores } from "../system/spare-cores.ts";
import { BackupMarks } from "./backup/backup-marks.ts";
import { Checks } from "./check/checks.ts";
import type { DataDeps } from "./deps.ts";
import { KeptMemory } from "./domains/copies/kept-memory.ts";
import { watchSizes } from "./domains/disks/size-watch.ts";
import { claiming } from "./domains/guests/claiming-hypervisor.ts";
import { noteEnd, watchGuestEnds } from "./domains/guests/guest-end.ts";
import { GuestStarts } from "./domains/guests/guest-start.ts";
import { refuseGuestsLeftBehind } from "./domains/guests/guests-left-behind.ts";
import { HostDomains, type HostDomainsDeps } from "./domains/host-domains.ts";
import { Seeding } from "./export/seeding.ts";
import { Forecasts } from "./forecast/forecasts.ts";
import { answerMeasurements, measureLink } from "./forecast/link-measurement.ts";
import { reachingHiddenHosts } from "./hidden-hosts.ts";
import { Hooks } from "./hooks/hooks.ts";
import { hypervisorsOf } from "./hypervisors.ts";
import { receiveLayers } from "./layers/incoming-layers.ts";
import { hostLeases } from "./leases/host-leases.ts";
import type { Leases } from "./leases/leases.ts";
import { lendSums } from "./migration/borrowed-sums.ts";
import { Migrations } from "./migration/migrations.ts";
import { Freezer } from "./quiesce/freezer.ts";
import { GuestClocks } from "./quiesce/guest-clocks.ts";
import { Readers } from "./readers.ts";
import { DomainRecovery } from "./recovery/domain-recovery.ts";
import { IncomingPoints } from "./replication/incoming-points.ts";
import { Replication } from "./replication/replication.ts";
import { Restores } from "./restore/restores.ts";
import { DomainService } from "./services/domain-service.ts";
import { MigrationService } from "./services/migration-service.ts";
import { PlanService } from "./services/plan-service.ts";
import { ReplicationService } from "./services/replication-service.ts";
import { StatusService } from "./services/status-service.ts";
import type { Comparison, ComparisonGuard } from "./transfer/block-reader.ts";
import { HostLanes } from "./transfer/lanes/host-lanes.ts";
import { lanePolicy } from "./transfer/lanes/policy.ts";
import { ReceptionRoom } from "./transfer/reception-room.ts";

/**
 * How often the daemon asks QEMU and the kernel which blocks the guests have written, which costs the guests nothing
 * noticeable. The figures of `plan` are at most this old.
 */
const HARVEST_EVERY_MS = 60_000;
/**
 * With `wan` timings a handshake may take this long: on a full line, each of its round trips waits behind disk data.
 */
const FAR_DIAL_MS = 45_000;

const served: { service?: DataSide; leases?: Leases } = {};
/** Parts of this process that are told when a VM's record has changed. */
const watchers: ((domain: string) => void)[] = [];
const rpc = new Rpc(parentPort(), served);

/** The parts of this process that are the same for all VMs. */
type HostDeps = DataDeps & {
  networksAllowed?: readonly string[];
  templates?: readonly string[];
  control: ControlSide;
  cores: SpareCores;
  network: DialBackNetwork;
  lanes: HostLanes;
  meetings: MeetingPoint;
  sign: ReturnType<typeof hostSigner>;
  hooks: Hooks;
  forecasts: Forecasts;
  room: ReceptionRoom;
  keptMemory: KeptMemory;
};

type DomainDeps = {
  exports: ExportRegistry;
  exported: NbdServer;
  hypervisors: HostDomainsDeps["hypervisors"];
  domains: HostDomains;
  migrations: Migrations;
  /**
   * `replication` sends recovery points of this host's VMs to other hosts; `points` receives those of other hosts' VMs.
   */
  replication: Replication;
  points: IncomingPoints;
  leases: Leases;
  seeding: Seeding;
  readers: Readers;
  restores: Restores;
  checks: Checks;
  starts: GuestStarts;
};

async function main(): Promise<void> {
  const config = JSON.parse(process.env.SOJOURN_DATA_CONFIG ?? "{}") as NodeConfig;
  const host = await openHost(config);
  const deps = buildDomains(config, host);
  const { exported } = deps;
  served.leases = deps.leases;
  served.service = buildService(config, { ...host, ...deps });
  await exported.listen({ unixPath: host.paths.nbdSocket });
  await listenForGuests(exported, host.paths);
  await startDomains({ ...host, ...deps }, config.migration);
  rpc.notify("ready", { addresses: host.network.addresses() } satisfies DataReady);
  // Do this last: it loads the C library, and the start need not wait for that.
  keepFreedBuffers();
}

async function openHost(config: NodeConfig): Promise<HostDeps> {
  const log = beginDaemonProcess({ process: "data", host: config.name });
  const paths = hostPaths(config.dataDir);
  mkdirSync(dirname(paths.nbdSocket), { recursive: true, mode: 0o700 });
  const { privateKey, hostId } = await loadOrCreateIdentity(keyFile(config.dataDir));
  const control = rpc.remote<ControlSide>() as unknown as ControlSide;
  const keys = new ClusterKeys(systemClock, await control.admission());
  const listening = bulkNetwork(config, { privateKey, log, keys });
  rpc.onNotice<AdmissionSnapshot>("admission", (snapshot) => {
    keys.update(snapshot);
    listening.recheck();
  });
  listening.onAddresses((addresses) => rpc.notify("addresses", { addresses } satisfies DataReady));
  listening.onNarrowPaths((ips) => rpc.notify("narrow", ips));
  const network = reachingHiddenHosts(listening, { control, relay: config.relay });
  const room: ReceptionRoom = new ReceptionRoom({
    hostName: config.name,
    paths,
    limits: config.migration,
    makeRoom: () => keptMemory.shrink(0),
  });
  const keptMemory = new KeptMemory({
    paths,
    log,
    control,
    bytesMax: config.migration.keptMemoryBytesMax,
    spareBytes: () => room.spareBytes(),
    isRemoved: async (domain) => (await control.metadata.domains.get(domain))?.state === "gone",
  });
  const cores = new SpareCores(systemClock);
  const faults = FaultPoints.fromEnvironment(process.env, {
    enabled: config.faults,
    pidsToKill: () => [process.ppid],
    onFault: (fault) => log.warn("fault point fires", { point: fault.point, action: fault.action.type }),
  });
  const policy = lanePolicy(availableParallelism(), process.env.SOJOURN_LANES);
  const { stallTimeoutMs } = config.migration;
  return {
    self: hostId,
    hostName: config.name,
    ...(config.migration.networksAllowed && { networksAllowed: config.migration.networksAllowed }),
    ...(config.migration.templates && { templates: config.migration.templates }),
    paths,
    control,
    metadata: control.metadata,
    clock: systemClock,
    cores,
    log,
    faults,
    lanes: new HostLanes({ policy, stallTimeoutMs, cores, faults, clock: systemClock, log }),
    changed: (domain: string): void => {
      rpc.notify("changed", domain);
      for (const watcher of watchers) watcher(domain);
    },
    network,
    meetings: listening.meetings,
    sign: hostSigner(privateKey),
    forecasts: new Forecasts({
      self: hostId,
      metadata: control.metadata,
      clock: systemClock,
      log,
      limits: config.migration,
      measure: async (host) =>
        measureLink({ network, clock: systemClock }, await control.peers.dataAddressOf(host)),
    }),
    room,
    keptMemory,
    hooks: new Hooks(log, { ...config.hooks, folder: hooksFolder(config) }),
  };
}

/**
 * Builds the VMs, their hypervisors and their migrations together, because each refers to the others. `startDomains`
 * starts them.
 */
function buildDomains(config: NodeConfig, host: HostDeps): DomainDeps {
  const { control, paths, log } = host;
  const exports = new ExportRegistry();
  const exported = new NbdServer({ exports, log });
  const agents = { ...host, runDir: paths.runDir, libvirt: new Libvirt(config.libvirt.socketFolder) };
  const clocks = new GuestClocks(agents);
  const { hypervisors: unleased, attach } = hypervisorsOf({
    config,
    paths,
    log,
    harvestEveryMs: HARVEST_EVERY_MS,
    serveExports: (unixPath, labelled) => exported.listen({ unixPath }, labelled),
    onEnd: (domain) => void noteEnd(domain, { ...host, domains, migrations }),
    onResume: (domain) => void clocks.correct(domain),
    window: {
      begin: (domain) => domains.endsNext(domain),
      end: (domain) => domains.endWindow(domain),
    },
  });
  const leases = hostLeases({
    ...host,
    config,
    isMoving: (domain): boolean => domains.jobs.isMoving(domain),
    hypervisors: unleased,
    domains: (): HostDomains => domains,
    outgoing: (domain) => migrations.outgoing(domain),
    ended: (domain) => void noteEnd(domain, { ...host, domains, migrations }),
  });
  const hypervisors = claiming(leases.hypervisors, host);
  const domains = new HostDomains({ ...host, hypervisors, attach, exports });
  const peers = {
    addressOf: (peer: string) => control.peers.dataAddressOf(peer),
    nameOf: async (peer: string) => control.peers.nameOf(peer),
    isMember: async (peer: string) => control.peers.isMember(peer),
    pointsOf: (peer: string, domain: string) => control.peers.pointsOf(peer, domain),
  };
  const freezer = new Freezer(agents);
  void freezer.thawLeft();
  const shared = {
    ...host,
    ...peers,
    freezer,
    domains,
    guardComparison: (comparison: Comparison): ComparisonGuard => checks.guardComparison(comparison),
    managedDisks: domains.disks,
    link: config.migration,
  };
  const marks = new BackupMarks(host);
  const points: IncomingPoints = new IncomingPoints({
    ...shared,
    beforeWhole: (...step) => marks.beforeWhole(...step),
    findingsOf: (domain) => checks.replicaFindings(domain),
  });
  const replication = new Replication(shared);
  const seeding = new Seeding({ ...shared, points, replication });
  const migrations = new Migrations({
    ...shared,
    limits: config.migration,
    checkArrival: (...arrival) => checks.arrived(...arrival),
    mayRun: (domain) => control.mayRun(domain),
    restartBusy: (request) => control.restartBusy(request),
    lendLease: async (domain, to) => (leases.has(domain) ? control.lendLease(domain, to) : undefined),
    replication,
    points,
  });
  watchers.push((domain) => void Promise.all([replication.changed(domain), points.changed(domain)]));
  const starts = new GuestStarts({ ...host, hypervisors, domains, migrations });
  watchers.push((domain) => starts.changed(domain));
  const checks = new Checks({ ...shared, points, replication, settings: config.check });
  watchers.push((domain) => void checks.changed(domain));
  return {
    checks,
    starts,
    exports,
    exported,
    hypervisors,
    domains,
    migrations,
    leases,
    replication,
    points,
    seeding,
    restores: new Restores({ ...shared, hypervisors, points }),
    readers: new Readers({
      ...shared,
      exports,
      marks,
      points,
      libvirt: config.libvirt,
      xl: config.xen.xl,
    }),
  };
}

/**
 * Builds the service that the control process calls. Until its `stop`, regular checks find guests that have ended or
 * started, and disks that have grown.
 */
function buildService(config: NodeConfig, deps: HostDeps & DomainDeps): DataSide {
  const { domains, migrations, replication, points, network, exported, keptMemory } = deps;
  const stopMakingRoom = keptMemory.watch(HARVEST_EVERY_MS);
  const stopLooking = [watchGuestEnds(deps), () => deps.starts.stop()];
  const stopMeasuring = watchSizes(deps, HARVEST_EVERY_MS);
  return {
    domains: new DomainService({ ...deps, qemuExecutable: config.qemu.executable }),
    migrations: new MigrationService({
      ...deps,
      progress: (domain, progress) => rpc.notify("progress", { domain, progress }),
    }),
    plans: new PlanService(deps),
    replication: new ReplicationService(deps),
    recovery: new DomainRecovery(deps),
    status: new StatusService({ ...deps, ended: (domain) => void noteEnd(domain, deps) }),
    seeding: deps.seeding,
    ...deps.readers.served,
    restores: deps.restores,
    checks: deps.checks,
    dialBack: (address, nonce) => network.dialBack(address, nonce),
    meetings: deps.meetings,
    armFault: (spec) => deps.faults.arm(spec),
    stop: async () => {
      for (const stop of stopLooking) stop();
      stopMeasuring();
      stopMakingRoom();
      await deps.checks.stop();
      await deps.seeding.stop();
      await deps.restores.stop();
      await deps.readers.stop();
      await replication.stop();
      await points.stop();
      await migrations.stop();
      await domains.vbds.sums.endFilling();
      deps.leases.stop();
      await replication.lacking.closeAll();
      await exported.stop();
      await network.stop();
      process.disconnect?.();
    },
  };
}

/**
 * Starts the data network, opens the disks of the running guests, and continues the migrations. The order matters:
 * guests wait for their exports, restored migrations need the network, and other hosts wait for both.
 */
async function startDomains(deps: HostDeps & DomainDeps, link: NodeConfig["migration"]): Promise<void> {
  const { network, domains, migrations, replication, points, keptMemory } = deps;
  await replication.lacking.resume();
  await keptMemory.shrink();
  await refuseGuestsLeftBehind(deps);
  await deps.lanes.serve(network);
  await migrations.serve();
  await lendSums(deps);
  await points.serve(network);
  await deps.checks.serve(network);
  await deps.restores.start();
  await answerMeasurements(network);
  await receiveLayers(network, { ...deps, link });
  await network.start();
  await domains.openOwned();
  await migrations.start();
  deps.leases.vbdsAreOpen();
  deps.starts.start();
  await replication.start();
  deps.checks.start();
  await deps.readers.start();
}

function bulkNetwork(
  { data, membership }: NodeConfig,
  { keys, ...deps }: { privateKey: Identity["privateKey"]; log: Log; keys: KeyRing },
): Libp2pNetwork {
  const announce = data.announce === undefined ? {} : { announce: data.announce };
  return new Libp2pNetwork(deps, {
    role: "data",
    keys,
    listen: listenMultiaddrs(data.listen),
    ...announce,
    ...(membership.timings === "wan" && { dialTimeoutMs: FAR_DIAL_MS }),
  });
}

// The data process cannot store anything durably without the control process, so it ends together with it. The
// guests' requests wait until the next data process runs.
process.on("disconnect", () => process.exit());
process.on("SIGTERM", () => undefined);
process.on("SIGINT", () => undefined);

closeInheritedDescriptors();
returnMemoryAtRest();
main().catch((error: unknown) => {
  const { code = "INTERNAL", message, detail, stack } = error as Error & Partial<DataFailure>;
  // An unexpected error: print its stack, because the message alone would not help.
  if (detail === undefined) process.stderr.write(`${printableLines(`${stack}`)}\n`);
  rpc.notify("failed", { code, message, detail } satisfies DataFailure);
  process.exitCode = 1;
  process.disconnect?.();
});
