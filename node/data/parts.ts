/**
 * Builds, starts and stops the parts of the data process. Everything that belongs to a process, such as its network
 * and its channel to the control process, is a parameter. So a test can run several hosts in one process.
 */

import { mkdirSync } from "node:fs";
import { dirname } from "node:path";
import type { DomainRecord } from "../../storage/metadata/records.ts";
import { ExportRegistry } from "../../storage/nbd/export-registry.ts";
import { NbdServer } from "../../storage/nbd/server.ts";
import type { NodeConfig } from "../config/config.ts";
import { hooksFolder } from "../config/hooks-folder.ts";
import { hostPaths } from "../config/host-paths.ts";
import type { MigrationSummary } from "../contract/api.ts";
import { Libvirt } from "../hypervisors/libvirt/libvirt.ts";
import { listenForGuests } from "../hypervisors/qmp/guest-sockets.ts";
import type { ControlSide } from "../ipc/control-side.ts";
import type { DataSide } from "../ipc/data-side.ts";
import { SpareCores } from "../system/spare-cores.ts";
import type { HostSigner } from "../transport/host-signer.ts";
import type { Network } from "../transport/network.ts";
import { BackupMarks } from "./backup/backup-marks.ts";
import { Checks } from "./check/checks.ts";
import type { DataDeps } from "./deps.ts";
import { KeptMemory } from "./domains/copies/kept-memory.ts";
import { protectVolumes, resumeVolumes } from "./domains/copies/volume-proofs.ts";
import { watchSizes } from "./domains/disks/size-watch.ts";
import { claiming } from "./domains/guests/claiming-hypervisor.ts";
import { noteEnd, noteResume, watchGuestEnds } from "./domains/guests/guest-end.ts";
import { GuestStarts } from "./domains/guests/guest-start.ts";
import { refuseGuestsLeftBehind } from "./domains/guests/guests-left-behind.ts";
import { HostDomains, type HostDomainsDeps } from "./domains/host-domains.ts";
import { Seeding } from "./export/seeding.ts";
import { Forecasts } from "./forecast/forecasts.ts";
import { answerMeasurements, measureLink } from "./forecast/link-measurement.ts";
import { Hooks } from "./hooks/hooks.ts";
import type { hypervisorsOf } from "./hypervisors.ts";
import { receiveLayers } from "./layers/incoming-layers.ts";
import { hostLeases } from "./leases/host-leases.ts";
import type { Leases } from "./leases/leases.ts";
import { lendSums } from "./migration/borrowed-sums.ts";
import { Migrations } from "./migration/migrations.ts";
import { Freezer } from "./quiesce/freezer.ts";
import { GuestClocks } from "./quiesce/guest-clocks.ts";
import { Readers } from "./readers.ts";
import { DomainRecovery } from "./recovery/domain-recovery.ts";
import { IncomingPoints } from "./replicas/incoming-points.ts";
import { Replication } from "./replication/replication.ts";
import { Restores } from "./restore/restores.ts";
import { DomainService } from "./services/domain-service.ts";
import { MigrationService } from "./services/migration-service.ts";
import { PlanService } from "./services/plan-service.ts";
import { ReplicationService } from "./services/replication-service.ts";
import { StatusService } from "./services/status-service.ts";
import type { Comparison, DamageFilter } from "./transfer/block-reader.ts";
import type { LiveReading, ReadChecker, ReadCheckerDeps } from "./transfer/read-checker.ts";
import { ReceptionRoom } from "./transfer/reception-room.ts";
import { VersionGate } from "./version-gate.ts";

/**
 * How often the daemon asks QEMU and the kernel which blocks the guests have written, which costs the guests nothing
 * noticeable. The figures of `plan` are at most this old.
 */
const HARVEST_EVERY_MS = 60_000;

/** The services that the surrounding process gives the parts. */
export type DataHost = DataDeps<"self" | "clock" | "log" | "faults"> & {
  config: NodeConfig;
  control: Omit<ControlSide, "askToDial" | "meetings" | "admission">;
  network: Network;
  sign: HostSigner;
  hypervisorsOf: typeof hypervisorsOf;
  /** Tells the control process that a VM's record has changed. */
  changed(domain: string): void;
  progress(domain: string, progress: MigrationSummary): void;
};

/** The parts that are the same for all VMs. */
type HostDeps = DataHost &
  DataDeps & {
    network: VersionGate;
    networksAllowed?: readonly string[];
    templates?: readonly string[];
    /** The parts that are told when a VM's record has changed. */
    watchers: ((domain: string) => void)[];
    cores: SpareCores;
    hooks: Hooks;
    forecasts: Forecasts;
    room: ReceptionRoom;
    keptMemory: KeptMemory;
  };

/** Questions about other hosts, which the control process answers. */
type ControlPeers = Pick<ControlSide["peers"], "pointsOf"> & {
  addressOf(host: string): Promise<string>;
  nameOf(host: string): Promise<string>;
  isMember(host: string): Promise<boolean>;
};

/** All parts of the data process. Each of them takes such an object as its dependencies. */
export type DataParts = HostDeps &
  ControlPeers &
  Required<ReadCheckerDeps> & {
    link: NodeConfig["migration"];
    freezer: Freezer;
    managedDisks: HostDomains["disks"];
    filterComparison(comparison: Comparison): DamageFilter;
    tellDoubts(domain: string, host: string): Promise<void>;
    marks: BackupMarks;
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

/** Builds all parts. `startParts` starts them, and the `stop` of `buildService` stops them. */
export function buildParts(host: DataHost): DataParts {
  return buildDomains(buildHost(host));
}

function buildHost(host: DataHost): HostDeps {
  const { config, self, control, clock, log } = host;
  const network = new VersionGate(host.network, control);
  const paths = hostPaths(config.dataDir);
  mkdirSync(dirname(paths.nbdSocket), { recursive: true, mode: 0o700 });
  const watchers: HostDeps["watchers"] = [];
  const room: ReceptionRoom = new ReceptionRoom({
    hostName: config.name,
    paths,
    limits: config.migration,
    makeRoom: () => keptMemory.shrink(0),
    dispensableBytes: () => keptMemory.bytes(),
  });
  const keptMemory: KeptMemory = new KeptMemory({
    self,
    paths,
    log,
    control,
    bytesMax: config.migration.keptMemoryBytesMax ?? Number.POSITIVE_INFINITY,
    spareBytes: () => room.spareBytes(),
    isRemoved: async (domain) => (await control.metadata.domains.get(domain))?.state === "gone",
  });
  const cores = new SpareCores(clock);
  return {
    ...host,
    network,
    hostName: config.name,
    ...(config.migration.networksAllowed && { networksAllowed: config.migration.networksAllowed }),
    ...(config.migration.templates && { templates: config.migration.templates }),
    paths,
    metadata: control.metadata,
    cores,
    watchers,
    changed: (domain: string): void => {
      host.changed(domain);
      for (const watcher of watchers) watcher(domain);
    },
    forecasts: new Forecasts({
      self,
      metadata: control.metadata,
      clock,
      log,
      limits: config.migration,
      measure: async (host) => measureLink({ network, clock }, await control.peers.dataAddressOf(host)),
    }),
    room,
    keptMemory,
    hooks: new Hooks(log, { ...config.hooks, folder: hooksFolder(config) }),
  };
}

/**
 * Builds the VMs, their hypervisors and their migrations together, because each refers to the others. `startParts`
 * starts them.
 */
function buildDomains(host: HostDeps): DataParts {
  const { config, control, paths, log, watchers } = host;
  const exports = new ExportRegistry();
  const exported = new NbdServer({ exports, log });
  const agents = { ...host, runDir: paths.runDir, libvirt: new Libvirt(config.libvirt.socketFolder) };
  const clocks = new GuestClocks(agents);
  const onResume = (domain: string): void => {
    void clocks.correct(domain);
    void noteResume(domain, { ...host, domains, migrations });
  };
  const { hypervisors: unleased, attach } = host.hypervisorsOf({
    config,
    paths,
    log,
    harvestEveryMs: HARVEST_EVERY_MS,
    serveExports: (unixPath, labelled) => exported.listen({ unixPath }, labelled),
    onEnd: (domain) => void noteEnd(domain, { ...host, domains, migrations }),
    onResume,
    disksOf: async (domain) => domains.vbds.vbdsOf((await host.metadata.domains.get(domain))!),
    window: {
      begin: async (domain) => {
        await domains.startUp.postponed(domain);
        await domains.endsNext(domain);
      },
      end: (domain) => domains.endWindow(domain),
    },
  });
  const leases = hostLeases({
    ...host,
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
    filterComparison: (comparison: Comparison): DamageFilter => checks.filterComparison(comparison),
    checkReads: (reading: LiveReading): ReadChecker => checks.checkReads(reading),
    writesAtRest: (domain: DomainRecord): Promise<LiveReading["written"]> => checks.writesAtRest(domain),
    tellDoubts: (domain: string, host: string): Promise<void> => checks.tellDoubts(domain, host),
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
    markKnownDamage: (copy) => checks.markKnownDamage(copy),
    checkArrival: (...arrival) => checks.arrived(...arrival),
    mayRun: (domain) => control.mayRun(domain),
    restartBusy: (request) => control.restartBusy(request),
    lendLease: async (domain, to) => (leases.has(domain) ? control.lendLease(domain, to) : undefined),
    replication,
    points,
  });
  watchers.push((domain) => void Promise.all([replication.changed(domain), points.changed(domain)]));
  const starts = new GuestStarts({ ...host, hypervisors, domains, migrations, onResume });
  watchers.push((domain) => starts.changed(domain));
  const checks = new Checks({ ...shared, points, replication, settings: config.check });
  watchers.push((domain) => void checks.changed(domain));
  return {
    ...shared,
    marks,
    checks,
    starts,
    exports,
    exported,
    hypervisors,
    migrations,
    leases,
    replication,
    points,
    seeding,
    restores: new Restores({ ...shared, points }),
    readers: new Readers({
      ...shared,
      exports,
      marks,
      points,
      earlierBackups: replication.lacking,
      libvirt: config.libvirt,
      xl: config.xen.xl,
    }),
  };
}

/**
 * Builds the service that the control process calls. Until its `stop`, regular checks find guests that have ended or
 * started, and disks that have grown.
 */
export function buildService(deps: DataParts): Omit<DataSide, "dialBack" | "meetings"> {
  const { config, domains, migrations, replication, points, network, exported, keptMemory } = deps;
  const stopMakingRoom = keptMemory.watch(HARVEST_EVERY_MS);
  const stopLooking = [watchGuestEnds(deps), () => deps.starts.stop()];
  const stopMeasuring = watchSizes(deps, HARVEST_EVERY_MS);
  return {
    domains: new DomainService({ ...deps, qemuExecutable: config.qemu.executable }),
    migrations: new MigrationService(deps),
    plans: new PlanService(deps),
    replication: new ReplicationService(deps),
    recovery: new DomainRecovery(deps),
    status: new StatusService({ ...deps, ended: (domain) => void noteEnd(domain, deps) }),
    seeding: deps.seeding,
    ...deps.readers.served,
    restores: deps.restores,
    checks: deps.checks,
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
      await protectVolumes(deps);
    },
  };
}

/**
 * Starts the NBD server and the data network, opens the disks of the running guests, and continues the migrations.
 * The order matters: guests wait for their exports, restored migrations need the network, and other hosts wait for both.
 */
export async function startParts(deps: DataParts): Promise<void> {
  const { network, domains, migrations, replication, points, keptMemory, exported, paths } = deps;
  await exported.listen({ unixPath: paths.nbdSocket });
  await listenForGuests(exported, paths);
  await resumeVolumes(deps);
  await replication.lacking.resume();
  await keptMemory.start();
  await refuseGuestsLeftBehind(deps);
  await migrations.serve();
  await lendSums(deps);
  await points.serve(network);
  await deps.checks.serve(network);
  await deps.restores.start();
  await answerMeasurements(network);
  await receiveLayers(network, deps);
  await network.start();
  await domains.openOwned();
  await migrations.start();
  deps.leases.vbdsAreOpen();
  deps.starts.start();
  await replication.start();
  deps.checks.start();
  await deps.readers.start();
}
