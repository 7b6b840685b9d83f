/**
 * Builds the control process's components, starts them in order and stops them in reverse.
 *
 * The control process holds the database and answers the command line and the other hosts. Its child, the
 * data process, moves disk and memory data (architecture.md), so a running copy never delays an answer.
 */

import { mkdirSync } from "node:fs";
import { join } from "node:path";
import { PROTOCOL_VERSION } from "../protocol/limits.ts";
import type { HostDescription } from "../protocol/membership/messages.ts";
import { watchDisks } from "../storage/files/hanging-disks.ts";
import { SpaceReserve } from "../storage/files/space-reserve.ts";
import { LevelMetadata } from "../storage/metadata/metadata.ts";
import { LastBackups } from "./api/backups/last-backups.ts";
import type { ApiDeps } from "./api/deps.ts";
import { Dispatcher, type DispatcherDeps } from "./api/dispatch.ts";
import { Changes } from "./api/events/changes.ts";
import { EventFile } from "./api/events/event-file.ts";
import { EventLog } from "./api/events/event-log.ts";
import { followCluster } from "./api/events/follow-cluster.ts";
import { learnMissedEvents } from "./api/events/missed-events.ts";
import { HttpInterface, type HttpInterfaceDeps } from "./api/http/http-interface.ts";
import { SessionFile } from "./api/http/session-file.ts";
import { TokenFile } from "./api/http/token-file.ts";
import { Visitors } from "./api/http/visitors.ts";
import { isReturn } from "./api/labels/ruled-migrations.ts";
import { HostWork } from "./api/maintain/host-work.ts";
import { apiHandlers } from "./api/methods.ts";
import { BusyRestarts } from "./api/migrations/busy-restarts.ts";
import { MigrationBook } from "./api/migrations/migration-book.ts";
import { domainElsewhere } from "./api/names.ts";
import { hostNotifier } from "./api/notify/host-notifier.ts";
import type { Notifier } from "./api/notify/notifier.ts";
import { ControlServer } from "./api/server.ts";
import { SingleCopyDomains } from "./api/status/single-copy-domains.ts";
import type { NodeConfig } from "./config/config.ts";
import { allowedHostsFile, keyFile, tokenFile } from "./config/data-folder.ts";
import { hooksFolder, warningsOfHooks } from "./config/hooks-folder.ts";
import { type HostPaths, hostPaths } from "./config/host-paths.ts";
import { listenMultiaddrs, parseListen } from "./config/listen.ts";
import { refuseOpenKernels, warningsOfPrograms } from "./config/open-programs.ts";
import type { SettingWarning } from "./config/setting-warnings.ts";
import { tooLongForDomains } from "./config/socket-path.ts";
import type { Happening, MigrationSummary } from "./contract/api.ts";
import { withDomainName } from "./contract/audited-calls.ts";
import { ArrivalSpace } from "./control/arrival-space.ts";
import { AuditLog } from "./control/audit/audit-log.ts";
import { DomainMoves } from "./control/audit/domain-moves.ts";
import { AllowedHosts, allowMembersOnly } from "./control/cluster/allowed-hosts.ts";
import { HostCluster } from "./control/cluster/host-cluster.ts";
import { reachable, reachableAt } from "./control/cluster/reachable.ts";
import { ClusterView } from "./control/cluster-view.ts";
import { CommandSender } from "./control/commands/command-sender.ts";
import { CommandTaker } from "./control/commands/command-taker.ts";
import { answerReading, FarReader } from "./control/commands/far-reading.ts";
import { DataProcess } from "./control/data-process.ts";
import { Failover } from "./control/failover/failover.ts";
import { failoverDeps } from "./control/failover/failover-deps.ts";
import { LeaseBypass } from "./control/failover/lease-bypass.ts";
import { StaleReplicas } from "./control/failover/stale-replicas.ts";
import { HostShutdown } from "./control/host-shutdown.ts";
import { HostMaintain } from "./control/maintain/host-maintain.ts";
import { ClusterClock } from "./control/membership/cluster-clock.ts";
import { heardBy } from "./control/membership/heard.ts";
import { HostNetworks } from "./control/networks/host-networks.ts";
import { type HostAnswers, serveRequests } from "./control/peers/host-requests.ts";
import { OffenceLog } from "./control/peers/offence-log.ts";
import { holdersOf } from "./control/placement/holders.ts";
import { takeOverFolder } from "./control/recovery/new-key.ts";
import { Recovery } from "./control/recovery/recovery.ts";
import { refuseUnfinishedRepair } from "./control/recovery/repair.ts";
import { HostLinks } from "./control/switch/host-links.ts";
import { nodeErrorOf } from "./errors/told-errors.ts";
import type { MeetingSide } from "./ipc/meeting-side.ts";
import { systemClock } from "./system/clock.ts";
import { beginDaemonProcess } from "./system/daemon-process.ts";
import type { Log } from "./system/log.ts";
import { returnMemoryAtRest } from "./system/memory-return.ts";
import { runFolder } from "./system/run-folder.ts";
import { uptimeMs } from "./system/uptime.ts";
import { type Identity, loadOrCreateIdentity } from "./transport/identity.ts";
import type { KeyRing } from "./transport/key-ring.ts";
import { Libp2pNetwork } from "./transport/libp2p-network.ts";
import type { OuterAddress } from "./transport/own-addresses.ts";
import { OpenPorts } from "./transport/upnp/open-ports.ts";
import { VERSION } from "./version.ts";

/** This host's configuration, key, database and cluster, as loaded from its data folder. */
type Host = {
  config: NodeConfig;
  /**
   * The data folder's path and this host's name, in an object that can be passed to the daemon's components as it is.
   */
  names: { dataDir: string; hostName: string };
  paths: HostPaths;
  log: Log;
  identity: Identity;
  clock: ClusterClock;
  metadata: LevelMetadata;
  cluster: HostCluster;
  audit: AuditLog;
  visitors: Visitors;
  events: EventFile;
  changes: Changes;
  past: readonly Happening[];
  singleCopy: SingleCopyDomains;
  allowed: AllowedHosts;
  shutdown: HostShutdown;
  /** A promise that resolves when the daemon is asked to stop, and rejects when the daemon cannot go on. */
  stopped: PromiseWithResolvers<void>;
};

type DaemonDeps = {
  network: Libp2pNetwork;
  /** The ports opened on the router; undefined unless `router.openPorts` is set. */
  ports: OpenPorts | undefined;
  gossip: ClusterView;
  links: HostLinks;
  data: DataProcess;
  recovery: Recovery;
  failover: Failover;
  networks: HostNetworks;
  maintain: HostMaintain;
  commands: CommandSender;
  reader: FarReader;
  /** Resolved by `buildApi`, because restarting a busy VM needs the API's handlers. */
  restarts: PromiseWithResolvers<BusyRestarts>;
  backups: PromiseWithResolvers<LastBackups>;
  moves: DomainMoves;
  watchers: ProgressWatchers;
  migrations: MigrationBook;
  eventLog: EventLog;
  space: ArrivalSpace;
  domainCount(): Promise<number>;
};

/** The command line gives the daemon the hypervisors that this host can use, and warnings about its settings. */
type Known = { usableKinds(): Promise<readonly string[]>; warnings: readonly SettingWarning[] };

/** Resolves when the daemon has stopped, after a signal or a `stop-daemon` request. */
export async function runDaemon(config: NodeConfig, known: Known): Promise<void> {
  const host = await openHost(config);
  for (const warning of known.warnings) host.log.warn("a setting is probably a mistake", warning);
  const deps = buildDeps(host);
  const api = buildApi(host, deps, known);
  await runUntil(host.stopped, inOrder(host, deps, api));
  host.log.info("daemon has stopped");
}

async function openHost(config: NodeConfig): Promise<Host> {
  const { dataDir, name: hostName } = config;
  const log = beginDaemonProcess({ process: "control", host: hostName });
  const paths = hostPaths(dataDir);
  mkdirSync(dataDir, { recursive: true, mode: 0o700 });
  // Disks that hang must leave LevelDB two of Node's four threads.
  watchDisks({ home: dataDir, threads: 2 });
  const identity = await loadOrCreateIdentity(keyFile(dataDir));
  const changes = new Changes();
  const metadata = await openMetadata(paths, { hostId: identity.hostId, log, changes });
  const names = { dataDir, hostName };
  const audit = new AuditLog({ folder: paths.audit, log });
  const clock = new ClusterClock(systemClock);
  const cluster = await HostCluster.load({ ...names, identity, clock, log, audit });
  const file = new TokenFile(tokenFile(dataDir), log);
  const visitors = new Visitors({
    file,
    sessionFile: new SessionFile(paths.sessions, log),
    clock: systemClock,
  });
  const events = new EventFile(paths.events, log);
  const [past, singleCopy] = [await events.load(), new SingleCopyDomains(paths.singleCopy, log)];
  const stopped = Promise.withResolvers<void>();
  const allowed = new AllowedHosts(allowedHostsFile(dataDir), log);
  const kept = { clock, events, changes, past, singleCopy, allowed, shutdown: new HostShutdown() };
  return { config, names, paths, log, identity, metadata, cluster, audit, visitors, ...kept, stopped };
}

/**
 * Builds the daemon's components, which refer to one another, without starting them. `inOrder` lists them in the order
 * of their start.
 */
function buildDeps(host: Host): DaemonDeps {
  const { config, names, paths, log, identity, clock, metadata, cluster, events, past, stopped } = host;
  const { privateKey, hostId } = identity;
  const onFound: OnFound = (peer, addresses) => gossip.redial.found(peer, addresses);
  const ports = openPorts(host, () => tellAddresses(cluster, gossip));
  const outerAddress = (): string | undefined => ports?.outerAddress("control");
  const network = controlNetwork(config, { privateKey, log, keys: cluster.keys, onFound, outerAddress });
  const space = new ArrivalSpace({ config, paths });
  const domainCount = (): Promise<number> => metadata.domains.countOwnedBy(hostId);
  const describe = async (): Promise<HostDescription> => ({
    name: config.name,
    addresses: reachable(network.addresses()),
    freeBytes: await space.freeBytes(),
    domainCount: await domainCount(),
  });
  const dialBulk = (address: string, nonce: string): Promise<void> => data.service().dialBack(address, nonce);
  const ofData = {
    dialBulk,
    dataMeetings: (): MeetingSide => data.service().meetings,
    dataAddresses: (): readonly string[] => data.addresses(),
  };
  const gossip = new ClusterView({ identity, network, metadata, clock, log, describe, ...ofData }, config);
  const { peers, placements, membership } = gossip;
  const watchers = new ProgressWatchers();
  const now = clock.wallMs;
  const migrations = new MigrationBook(now);
  const known = { hostName: names.hostName, past, custody: (domain: string) => recovery.custody(domain) };
  const eventLog = new EventLog({
    ...known,
    peers,
    placements,
    membership,
    migrations,
    now,
    changes: host.changes,
  });
  events.follow(eventLog);
  network.onAddresses(() => tellAddresses(cluster, gossip));
  const links = buildLinks(host, gossip);
  const restarts = Promise.withResolvers<BusyRestarts>();
  const backups = Promise.withResolvers<LastBackups>();
  const data = new DataProcess(
    {
      log,
      metadata,
      admission: () => cluster.snapshot(),
      peers,
      links,
      verdictOn: (host) => gossip.versions.verdictOn(host),
      askToDial: (host, nonce) => gossip.dialBack.askForBulk(host, nonce),
      meetings: gossip.reach.forData,
      mayRun: (domain) => recovery.mayRun(domain),
      isRestorable: async (domain) => (await backups.promise).isRestorable(domain),
      refuseRestored: async (domain) => (await backups.promise).refuseSecondCopy(domain),
      doubtOfArrival: (domain, source) => recovery.doubtOfArrival(domain, source),
      isInMaintenance: async () => gossip.labels.isInMaintenance(identity.hostId),
      isPointLost: (domain, asked) => recovery.isPointLost(domain, asked),
      holdersOf: (domain) => holdersOf({ self: identity.hostId, metadata, placements, membership }, domain),
      lendLease: (domain, destination) => failover.lendLease(domain, destination),
      restartBusy: async (request) => (await restarts.promise).restart(request),
    },
    {
      config,
      onChanged: (domain) => {
        host.changes.note();
        placements.update(domain).catch((error) => log.error("placement", { domain, error }));
        moves
          .changed(domain)
          .catch((error) =>
            log.error("a VM's move could not be written to the audit log", { domain, error }),
          );
        void gossip.labels.follow(domain);
        failover.changed(domain);
        links.changed(domain);
        networks.changed();
        void membership.announce();
      },
      onProgress: (domain, progress) => {
        migrations.note(domain, progress);
        watchers.tell(domain, progress);
      },
      onAddresses: () => tellAddresses(cluster, gossip),
      outerAddress: () => ports?.outerAddress("data"),
      onFailure: (error) => stopped.reject(error),
    },
  );
  placements.measureWith(async (domain, generations) => data.service().status.lacking(domain, generations));
  const maintain = new HostMaintain({ identity, network, gossip, clock, log }, config);
  host.shutdown.isServiced = () => maintain.isGoingDown(hostId);
  const { recovery, failover } = buildOwnership(host, { gossip, data, maintain });
  const nameOf = (member: string): string => peers.nameOf(member);
  const commands = new CommandSender({
    links: gossip.links,
    versions: gossip.versions,
    nowMs: clock.nowMs,
    nameOf,
  });
  const reader = new FarReader({ links: gossip.links, nameOf });
  const moves = new DomainMoves({
    ...names,
    self: hostId,
    metadata,
    audit: host.audit,
    nameOf,
    isAskedFor: (domain) => {
      const newest = migrations.newest(domain);
      return newest?.toName === config.name && migrations.isOurs(newest);
    },
  });
  const networks = new HostNetworks(
    { identity, network, gossip, cluster: cluster.cluster, metadata, links, audit: host.audit, nameOf, log },
    config,
  );
  const counts = { space, domainCount };
  const far = { commands, reader, restarts, backups, recovery, failover, networks, maintain };
  return { network, ports, gossip, links, data, ...far, moves, watchers, migrations, eventLog, ...counts };
}

/**
 * Builds the two components that take over a lost host's VMs: `recovery` on an operator's command, and `failover` by
 * automatic failover.
 */
function buildOwnership(
  { config, names, paths, identity, metadata, clock, log, shutdown, cluster }: Host,
  { gossip, data, maintain }: Pick<DaemonDeps, "gossip" | "data" | "maintain">,
): Pick<DaemonDeps, "recovery" | "failover"> {
  const local = { ...names, identity, metadata, log, data: () => data.service() };
  const isExcluded = (): boolean => cluster.keys.isExcluded();
  const recovery = Recovery.over(gossip, { ...local, clock, isExcluded, failover: () => failover });
  const bypass = new LeaseBypass({
    folder: runFolder("fuse", paths.dataDir),
    journalFile: join(paths.metadata, "CURRENT"),
    dataPid: () => data.pid,
    nowMs: uptimeMs,
    log,
  });
  const leasing = { afterBootMs: config.restart.afterBootMs, leases: () => data.leases(), bypass };
  const failover: Failover = new Failover(
    failoverDeps(gossip, {
      ...local,
      ...leasing,
      shutdown,
      stale: new StaleReplicas(
        { self: identity.hostId, metadata, log, versions: gossip.versions },
        join(paths.dataDir, "stale-replicas.json"),
      ),
      mayRun: (id) => recovery.mayRun(id),
      isExcluded,
      isExpectedBack: (member) => maintain.isExpectedBack(member),
    }),
  );
  return { recovery, failover };
}

function openPorts({ config, log }: Host, onChange: () => void): OpenPorts | undefined {
  if (!config.router.openPorts) return undefined;
  const listen = { control: parseListen(config.control.listen)!, data: parseListen(config.data.listen)! };
  return new OpenPorts({ log, onChange }, { listen });
}

function buildLinks({ config, identity, metadata, log }: Host, { peers, reach }: ClusterView): HostLinks {
  const nameOf = (member: string): string => peers.nameOf(member);
  const { dataDir } = config;
  return new HostLinks({ self: identity.hostId, dataDir, metadata, log, nameOf, sockets: reach.sockets });
}

/** Tells the other hosts that this host's addresses have changed. */
function tellAddresses(cluster: HostCluster, { membership }: ClusterView): void {
  void membership.announce();
  cluster.announceSoon();
}

/** `serve` registers the handlers of other hosts' requests and commands. Call it before the network starts. */
type Api = Part & { serve(): Promise<void> };

/** Builds the servers that carry out commands: the control socket's, HTTP, and the one for other hosts. */
function buildApi(host: Host, built: DaemonDeps, { usableKinds, warnings }: Known): Api {
  const { config, names, log, identity, clock, metadata, cluster, visitors, singleCopy, allowed, stopped } =
    host;
  const { network, gossip, data, recovery, commands, reader, watchers, migrations, eventLog } = built;
  const { space, domainCount, failover } = built;
  const { peers, placements, membership } = gossip;
  const { hostId } = identity;
  const { hostName } = names;
  const http = new HttpInterface(config);
  const background: Parameters<ApiDeps["runWhileUp"]>[0][] = [];
  const deps: ApiDeps = {
    ...names,
    migrationsAtOnceMax: config.migration.atOnceMax,
    protectByDefault: config.protect,
    self: hostId,
    cluster: cluster.cluster,
    hostCluster: cluster,
    metadata,
    peers,
    membership,
    isHidden: (member) => gossip.links.isHidden(member),
    placements,
    recovery,
    migrations,
    eventLog,
    allowed,
    commands,
    reader,
    clock,
    get startedAtMs() {
      return clock.startedAtMs;
    },
    data: () => data.service(),
    labels: gossip.labels,
    versions: gossip.versions,
    reach: gossip.reach,
    narrowPaths: () => data.narrowPaths(),
    portsProblem: () => built.ports?.problem,
    addresses: () => reachableAt(network.addresses(), hostId),
    space,
    domainCount,
    failover,
    networks: built.networks,
    maintain: built.maintain,
    shutdown: host.shutdown,
    audit: host.audit,
    log,
    hypervisors: usableKinds,
    onProgress: (domain, listener) => watchers.add(domain, listener),
    visitors,
    singleCopy,
    httpUrl: () => http.url,
    httpTaken: () => http.takenAddress,
    dataRestarts: () => data.restarts,
    dataDownMs: () => data.downMs,
    notifier: () => notifier,
    warnings: async () => [
      ...warnings,
      ...notifier.warnings(),
      ...(await warningsOfHooks(config)),
      ...(await warningsOfPrograms(config)),
    ],
    checkKernels: (domain) => refuseOpenKernels(config, domain),
    hooksFolder: hooksFolder(config),
    runWhileUp: (work) => void background.push(work),
    stop: () => stopped.resolve(),
  };
  const backups = new LastBackups(deps);
  built.backups.resolve(backups);
  const handlers = apiHandlers(deps, backups);
  const notifier: Notifier = hostNotifier(deps, config, handlers);
  const audit = auditOf(host, eventLog);
  const socket = new ControlServer({ handlers, log, audit }, { socketPath: config.api.socketPath });
  const dispatcher = new Dispatcher({ handlers, log, audit });
  const nameOfHost = (member: string): string => peers.nameOf(member);
  const stopping = new AbortController();
  const taker = new CommandTaker({
    hostName,
    allowed,
    versions: gossip.versions,
    dispatcher,
    nowMs: systemClock.nowMs,
    nameOf: nameOfHost,
    isReturn: (peer, params) => isReturn(deps, peer, params),
    hostOf: async (domain) => (await domainElsewhere(deps, domain))?.host,
  });
  const restarts = new BusyRestarts({ ...deps, dispatcher, links: gossip.links });
  built.restarts.resolve(restarts);
  const noteChange = (): void => host.changes.note();
  const work = new HostWork(deps, dispatcher);
  return {
    serve: async () => {
      await restarts.serve(network);
      await taker.serve(network);
      await built.maintain.serve((member) => work.objectionsTo(member), noteChange);
      await answerReading(network, { dispatcher, nameOf: nameOfHost, signal: stopping.signal });
    },
    start: async () => {
      await restarts.start();
      await socket.start();
      built.maintain.start(work);
      notifier.wake();
      for (const each of background) each.start();
      await http.start({ handlers, audit, ...httpDeps(host, deps) });
    },
    stop: async () => {
      await Promise.all([notifier, built.maintain, ...background].map((each) => each.stop()));
      restarts.stop();
      commands.stop();
      taker.stop();
      stopping.abort(new Error("this host's daemon is stopping"));
      await Promise.all([socket.stop(), http.stop()]);
      await visitors.idle();
    },
  };
}

function httpDeps({ clock, changes }: Host, deps: ApiDeps): Omit<HttpInterfaceDeps, "handlers" | "audit"> {
  const { visitors, eventLog, migrations, hostName, log } = deps;
  return {
    visitors,
    eventLog,
    migrations,
    hostName,
    log,
    now: clock.wallMs,
    noteChange: () => changes.note(),
    followChanges: (listener, signal) => followCluster(deps, listener, signal),
  };
}

/** Writes each command to the audit log. Its end is also a change that a page may show. */
function auditOf({ audit, changes }: Host, eventLog: EventLog): DispatcherDeps["audit"] {
  return {
    begin: (asked) => {
      const record = audit.begin(withDomainName(asked, (domain) => eventLog.nameOf(domain)));
      return (ending) => {
        record(ending);
        changes.note();
      };
    },
  };
}

/** Builds the handlers of other hosts' requests, such as whether a VM would fit on this host. */
function buildAnswers(
  { names: { hostName }, identity: { hostId }, shutdown }: Host,
  { gossip, data, space, domainCount }: DaemonDeps,
): HostAnswers {
  return {
    facts: async () => ({
      host: hostId,
      hostName,
      version: VERSION,
      protocolVersion: PROTOCOL_VERSION,
      dataAddresses: reachableAt(data.addresses(), hostId),
      domains: await domainCount(),
      freeBytes: await space.freeBytes(),
    }),
    hears: async () => heardBy(gossip.membership),
    moves: (_, peer) => data.service().plans.movesTo(peer),
    probe: async ({ domain, generation, bytesNeeded }, peer) => {
      const refusal = shutdown.obstacle ?? (await gossip.versions.whyRefused(peer));
      if (refusal !== undefined) return { refusal };
      return data.service().migrations.probe({ domain, generation, bytesNeeded, source: peer });
    },
    differences: async (needy) =>
      shutdown.obstacle !== undefined
        ? [{ text: shutdown.obstacle, isFatal: true }]
        : data.service().migrations.differences(needy),
    machines: () => data.service().domains.machines(),
    cpu: async ({ hypervisor }) => ({ offer: await data.service().domains.cpuOffer(hypervisor) }),
    points: ({ domain }) => data.service().replication.heldPoints(domain),
    "dial-back": gossip.dialBack.answer,
  };
}

/** Lists the daemon's components in the order of their start: each can already answer when a later one calls it. */
function inOrder(host: Host, deps: DaemonDeps, api: Api): Part[] {
  const { log, identity, clock, metadata, cluster, audit } = host;
  const { network, gossip, data, recovery, failover } = deps;
  return [
    {
      start: async () => {
        cluster.introduce(gossip.peers);
        await allowMembersOnly(host.allowed, {
          cluster: cluster.cluster,
          membership: gossip.membership,
          log,
        });
      },
      stop: async () => {
        // Wait until these files are written. Components that have just stopped may have caused the last changes.
        await Promise.all([host.events.idle(), host.allowed.idle()]);
        await metadata.close();
      },
    },
    { start: () => audit.open().then(() => deps.moves.load()), stop: () => audit.close() },
    { start: () => gossip.reach.usage.load(), stop: () => gossip.reach.usage.save() },
    { start: () => data.start(), stop: () => data.stop() },
    {
      start: async () => {
        await gossip.serve();
        await recovery.serve(network);
        await failover.serve(network);
        await api.serve();
        const { peers, reach, versions } = gossip;
        await cluster.attach({ network, peers, data, reach, versions, allowed: host.allowed });
      },
      stop: () => recovery.stop().then(() => cluster.stop()),
    },
    { start: () => deps.networks.start(), stop: () => deps.networks.stop() },
    { start: () => network.start(), stop: () => network.stop() },
    // Only a stop is needed here, because `set` starts the links. Stop them before the network, which they dial
    // through.
    { start: async () => undefined, stop: () => deps.networks.stop().then(() => deps.links.stop()) },
    {
      start: async () => {
        await serveRequests(network, buildAnswers(host, deps));
        await cluster.announce();
        await gossip.start();
      },
      stop: () => gossip.stop(),
    },
    { start: () => failover.start(), stop: () => failover.stop() },
    { start: () => recovery.start(), stop: () => recovery.stop() },
    ...(deps.ports === undefined ? [] : [deps.ports]),
    {
      start: async () => {
        deps.eventLog.start();
        const { membership, peers } = gossip;
        const { eventLog, reader } = deps;
        learnMissedEvents({ eventLog, reader, membership, peers, log, now: clock.wallMs });
        await api.start();
        const { hostId } = identity;
        log.info("daemon is up", { hostId, control: network.addresses(), data: data.addresses() });
      },
      stop: () => api.stop(),
    },
    {
      // `findMissing` reads the audit log, which may be large, so the daemon's start does not wait for it.
      start: async () => {
        deps.moves
          .findMissing()
          .catch((error) =>
            log.error("the audit log could not be checked for missing arrivals of VMs", { error }),
          );
      },
      stop: () => deps.moves.stop(),
    },
  ];
}

async function openMetadata(
  paths: HostPaths,
  { hostId, log, changes }: { hostId: string; log: Log; changes: Changes },
): Promise<LevelMetadata> {
  const { metadata: folder, reserve: file } = paths;
  const reserve = new SpaceReserve(folder, file);
  // Check before opening, to leave the lock to a running repair.
  await refuseUnfinishedRepair(paths.dataDir);
  const metadata = await LevelMetadata.open({ folder, reserve, onWritten: () => changes.note() }).catch(
    (error: unknown) => {
      throw nodeErrorOf(error);
    },
  );
  // A repair may have begun just before this process took the lock.
  await refuseUnfinishedRepair(paths.dataDir).catch(async (error: unknown) => {
    await metadata.close();
    throw error;
  });
  reserve.keep();
  const before = await metadata.follow(paths);
  const tooLong = tooLongForDomains(paths.dataDir);
  if (tooLong !== undefined) log.warn("no VM can start here", tooLong);
  if (before.length > 0) log.info("the data folder was moved", { before, now: paths.dataDir });
  await takeOverFolder(metadata, hostId, log);
  return metadata;
}

type Part = { start(): Promise<unknown>; stop(): Promise<void> };

/**
 * Starts the components in order and waits until `stopped` settles. Then stops them in reverse order, including one
 * that failed to start.
 */
async function runUntil(stopped: PromiseWithResolvers<void>, parts: readonly Part[]): Promise<void> {
  const onSignal = (): void => stopped.resolve();
  process.once("SIGTERM", onSignal);
  process.once("SIGINT", onSignal);
  // `stopped` may reject before the code below waits for it. Without this handler, Node would end the
  // process.
  stopped.promise.catch(() => undefined);
  const begun: Part[] = [];
  try {
    for (const part of parts) {
      begun.push(part);
      await part.start();
    }
    returnMemoryAtRest();
    await stopped.promise;
  } finally {
    process.off("SIGTERM", onSignal);
    process.off("SIGINT", onSignal);
    for (const part of begun.reverse()) await part.stop();
  }
}

function controlNetwork(
  { control: { listen, announce }, discovery }: NodeConfig,
  { keys, onFound, outerAddress, ...deps }: ControlNetworkDeps,
): Libp2pNetwork {
  const offences = new OffenceLog(deps.log, "gossip");
  return new Libp2pNetwork(deps, {
    role: "control",
    keys,
    listen: listenMultiaddrs(listen),
    outerAddress,
    gossip: { onOffence: (peer, kind, detail) => offences.note(peer, kind, detail) },
    ...(announce === undefined ? {} : { announce }),
    ...(discovery.mdns ? { mdns: { onFound } } : {}),
  });
}

type ControlNetworkDeps = {
  privateKey: Identity["privateKey"];
  log: Log;
  keys: KeyRing;
  onFound: OnFound;
  outerAddress: OuterAddress;
};
/** Called when mDNS finds a peer on the local network. */
type OnFound = (peer: string, addresses: readonly string[]) => void;

/** Passes the progress of each VM's migration to the clients that watch it. */
class ProgressWatchers {
  readonly #listeners = new Map<string, Set<(progress: MigrationSummary) => void>>();

  /** Calls `listener` whenever the VM's migration makes progress. Returns a function that removes the listener. */
  add(domain: string, listener: (progress: MigrationSummary) => void): () => void {
    const all = this.#listeners.get(domain) ?? new Set();
    this.#listeners.set(domain, all.add(listener));
    return () => all.delete(listener);
  }

  tell(domain: string, progress: MigrationSummary): void {
    for (const listener of this.#listeners.get(domain) ?? []) listener(progress);
  }
}
