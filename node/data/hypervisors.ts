/**
 * The hypervisors of this host. For each kind, an entry names two things: the code that controls the hypervisor (its
 * adapter), and the way in which its VMs reach their disks. Neither of the two uses the other. See
 * protocol/internals/adding-a-hypervisor.md.
 */

import type { NodeConfig } from "../config/config.ts";
import type { HostPaths } from "../config/host-paths.ts";
import { isNetworkAllowed } from "../config/networks-allowed.ts";
import { boundLogs } from "../hypervisors/bounded-logs.ts";
import { DomainFolder } from "../hypervisors/domain-folder.ts";
import type { Hypervisor, HypervisorKind } from "../hypervisors/hypervisor.ts";
import { WriteTracker } from "../hypervisors/kernel/write-tracker.ts";
import { parseLibvirtConfig } from "../hypervisors/libvirt/config.ts";
import { LibvirtConnections } from "../hypervisors/libvirt/connections.ts";
import { formatOptionsIn } from "../hypervisors/libvirt/disks.ts";
import { EarlierStays } from "../hypervisors/libvirt/earlier-stays.ts";
import { Elsewhere, hasLibvirt } from "../hypervisors/libvirt/elsewhere.ts";
import { FirmwareStates } from "../hypervisors/libvirt/firmware-state.ts";
import { Libvirt } from "../hypervisors/libvirt/libvirt.ts";
import { LibvirtHypervisor } from "../hypervisors/libvirt/libvirt-hypervisor.ts";
import { LibvirtSockets, type ServeExports } from "../hypervisors/libvirt/sockets.ts";
import { StatusFile } from "../hypervisors/libvirt/status-file.ts";
import { processBehind } from "../hypervisors/qemu/adoption.ts";
import { parseQemuConfig, theirNodes } from "../hypervisors/qemu/config.ts";
import { QemuHypervisor } from "../hypervisors/qemu/qemu-hypervisor.ts";
import { QmpError } from "../hypervisors/qmp/errors.ts";
import { QmpConnections, type QmpLease } from "../hypervisors/qmp/qmp-connections.ts";
import { xenRole } from "../hypervisors/xen/dom0.ts";
import type { XenHypervisorOptions } from "../hypervisors/xen/xen-hypervisor.ts";
import { XenHypervisor } from "../hypervisors/xen/xen-hypervisor.ts";
import { qdisksOf } from "../hypervisors/xen/xen-qdisks.ts";
import type { Log } from "../system/log.ts";
import { WasmHypervisor } from "../test-guest/wasm-hypervisor.ts";
import type { GuestBond } from "./attachment/attachment.ts";
import { DmAttachment } from "./attachment/dm/dm-attachment.ts";
import { NbdAttachment } from "./attachment/nbd-attachment.ts";
import { guardedHolding } from "./attachment/qmp/guarded-holding.ts";
import { libvirtHolding } from "./attachment/qmp/libvirt-holder.ts";
import { QmpAttachment } from "./attachment/qmp/qmp-attachment.ts";
import type { HostVbdsDeps } from "./domains/disks/host-vbds.ts";
import { areUnwrittenAtStart } from "./domains/disks/vbd-identity.ts";

type Attach = HostVbdsDeps["attach"];

type HypervisorEntry = {
  /** True if this host can run VMs of this kind. Otherwise it refuses them before anything has moved. */
  isAvailable(): boolean;
  hypervisor(): Hypervisor;
  /** Opens a VM's disks in the way that the hypervisor can reach them. */
  attach: Attach;
};

export type HypervisorsDeps = {
  config: Pick<NodeConfig, HypervisorKind | "migration">;
  paths: HostPaths;
  log: Log;
  /** How often QEMU and the kernel are asked which blocks the guests have written. */
  harvestEveryMs: number;
  /** Called when a VM's process has ended. */
  onEnd(domain: string): void;
  /** Called when a guest of QEMU or libvirt runs again after a pause. */
  onResume(domain: string): void;
  /** Returns the disks of a VM that this host owns, as its records have them now. */
  disksOf(domain: string): Promise<readonly { name: string; path: string }[]>;
  /** Lets guests' QEMUs reach our exports on one more socket. */
  serveExports: ServeExports;
  /** Begins and ends NBD mode: moves a running VM's disk I/O to our exports, and back to its own files or devices. */
  window: NonNullable<XenHypervisorOptions["window"]>;
};

export function hypervisorsOf(deps: HypervisorsDeps): Pick<HostVbdsDeps, "hypervisors" | "attach"> {
  // Shared by all adapters and attachments, because a QEMU serves one connection at a time.
  const qmp = new QmpConnections();
  boundLogs(deps.paths.runDir);
  const all = {
    libvirt: libvirtEntry(deps),
    wasm: wasmEntry(deps),
    qemu: qemuEntry(deps, qmp),
    xen: xenEntry(deps, qmp),
  } satisfies Record<HypervisorKind, HypervisorEntry>;
  const entries = new Map<string, HypervisorEntry>(Object.entries(all));
  const available = [...entries].filter(([, entry]) => entry.isAvailable());
  return {
    hypervisors: new Map(available.map(([kind, entry]) => [kind, entry.hypervisor()])),
    attach: (domain, options) => (entries.get(domain.hypervisor)?.attach ?? attachByExport)(domain, options),
  };
}

/** Lets a VM use its disks only through our exports, also between migrations. */
const attachByExport: Attach = (_, options) => NbdAttachment.open(options);

/** The kind `wasm`: the embedded test guest. */
function wasmEntry({ config, paths: { runDir }, log, onEnd }: HypervisorsDeps): HypervisorEntry {
  return {
    isAvailable: () => true,
    hypervisor: () => new WasmHypervisor({ runDir, log, onEnd, ...config.wasm }),
    attach: attachByExport,
  };
}

/** The kind `qemu`. Between migrations, QEMU uses the files or devices of the disks directly. */
function qemuEntry(deps: HypervisorsDeps, qmp: QmpConnections): HypervisorEntry {
  const { config, paths, log, onEnd, onResume } = deps;
  const { runDir, guestSockets } = paths;
  const host = { ...config.qemu, kernelFolder: config.qemu.kernelFolder ?? paths.kernels };
  return {
    // True even if QEMU is not installed: that may change while the daemon runs, and starting a VM reports what is
    // missing.
    isAvailable: () => true,
    hypervisor: () => new QemuHypervisor({ runDir, guestSockets, log, host, qmp, onEnd, onResume }),
    attach: (domain, options) => {
      const nodes = theirNodes(domain);
      const folder = new DomainFolder({ runDir, id: domain.id });
      const qmpPath = folder.controlPath;
      const isAdopted = domain.generation === 1 && parseQemuConfig(domain.config).qmp !== undefined;
      const byQmp = {
        ...options,
        isGuarded: () => folder.isGuarded(),
        ...windowOptions(domain.id, deps),
        connections: isAdopted
          ? { acquire: (path: string) => acquireAdopted(qmp, path, options.guest) }
          : qmp,
        socketFolder: runDir,
      };
      return QmpAttachment.open({ ...byQmp, tellsOfFullDisk: true, qmpPath, ...(nodes && { nodes }) });
    },
  };
}

/** Connects to a QEMU that another program has started. Reports a later QEMU on the same socket as absent. */
async function acquireAdopted(
  qmp: QmpConnections,
  path: string,
  guest: GuestBond | undefined,
): Promise<QmpLease> {
  const lease = await qmp.acquire(path);
  try {
    if (guest?.admit(await processBehind(lease.client)) !== false) return lease;
    throw absent(path, "its guest has ended");
  } catch (error) {
    lease.release();
    throw error;
  }
}

function absent(path: string, reason: string): QmpError {
  return new QmpError({ code: "QMP_UNREACHABLE", path, reason, isAbsent: true });
}

/** The kind `libvirt`. Between migrations, libvirt's QEMU uses the files of the disks directly. */
function libvirtEntry(deps: HypervisorsDeps): HypervisorEntry {
  const { config, paths, log, onEnd, onResume, serveExports } = deps;
  const host = config.libvirt;
  const libvirt = new Libvirt(host.socketFolder);
  const arriving = new Map<string, Promise<unknown>>();
  const elsewhere = new Elsewhere(paths.dataDir);
  const sockets = new LibvirtSockets(libvirt, serveExports);
  const qmp = new LibvirtConnections(libvirt);
  const states = new FirmwareStates(paths.dataDir);
  const stays = new EarlierStays(paths.dataDir);
  const shared = { libvirt, qmp, sockets, elsewhere, states, stays, arriving, endWindow: deps.window.end };
  const hypervisor = new LibvirtHypervisor({
    ...shared,
    runDir: paths.runDir,
    host,
    log,
    onEnd,
    onResume,
    disksOf: deps.disksOf,
  });
  return {
    isAvailable: () => hasLibvirt(),
    hypervisor: () => hypervisor,
    attach: async (domain, options) => {
      const { uuid } = parseLibvirtConfig(domain.config);
      if (options.held !== true) {
        if (options.incoming === undefined) await hypervisor.hasAllBlocks(domain);
        // Listen on the socket now: a running guest waits for it if an earlier process has exported its disks.
        await sockets.of(uuid).catch(() => undefined);
      }
      const vbds = options.vbds;
      const { generation } = domain;
      return QmpAttachment.open({
        ...options,
        ...windowOptions(domain.id, deps),
        socketFolder: paths.runDir,
        qmpPath: uuid,
        areUnwritten: async () => areUnwrittenAtStart(vbds, await hypervisor.timesBeforeStart(domain.config)),
        connections: { acquire: (path) => acquireHere(qmp, path, { arriving, guest: options.guest }) },
        holding: guardedHolding(
          options.guest,
          libvirtHolding({
            vbds,
            generation,
            sockets: () => sockets.of(uuid),
            nodeCounter: () => StatusFile.of(libvirt.socketFolder, uuid),
            formats: async () => formatOptionsIn(await libvirt.xml(uuid)),
          }),
        ),
      });
    },
  };
}

/**
 * Connects to a libvirt domain's QEMU. Reports it as absent while the VM arrives, because libvirt takes no commands then,
 * and if the open disks are those of an earlier guest.
 */
async function acquireHere(
  qmp: LibvirtConnections,
  path: string,
  { arriving, guest }: { arriving: ReadonlyMap<string, unknown>; guest: GuestBond | undefined },
): Promise<QmpLease> {
  if (arriving.has(path)) throw absent(path, "the VM is arriving");
  const lease = await qmp.acquire(path);
  if (guest?.admit() !== false) return lease;
  lease.release();
  throw absent(path, "its guest has ended");
}

/**
 * The kind `xen`. Between migrations, the VM's own QEMU or the kernel uses the disks directly. If the kernel cannot
 * track writes, the VM stays on our exports.
 */
function xenEntry(deps: HypervisorsDeps, qmp: QmpConnections): HypervisorEntry {
  const { config, paths, log, window, onEnd } = deps;
  const { runDir } = paths;
  const host = {
    ...config.xen,
    kernelFolder: config.xen.kernelFolder ?? paths.kernels,
    layerFolder: paths.layers,
  };
  const mayJoin = (network: string): boolean => isNetworkAllowed(network, config.migration.networksAllowed);
  return {
    isAvailable: () => xenRole() === "dom0",
    hypervisor: () => new XenHypervisor({ runDir, log, host, qmp, window, mayJoin, onEnd }),
    attach: (domain, options) => {
      const windowed = { ...options, ...windowOptions(domain.id, deps) };
      const qdisks = qdisksOf(domain);
      if (qdisks !== undefined)
        return QmpAttachment.open({
          ...windowed,
          ...qdisks,
          connections: qmp,
          socketFolder: runDir,
          // Xen's tool xl has started this QEMU in such a way that the guest gets an error when a file system is full.
          allocatesFiles: true,
        });
      if (WriteTracker.unavailable() !== undefined) return attachByExport(domain, options);
      return DmAttachment.open({ ...windowed, domain: domain.id });
    },
  };
}

/** Options for attachments that use our exports only while a migration needs them. */
function windowOptions(
  domain: string,
  { paths, log, harvestEveryMs }: HypervisorsDeps,
): { nbdSocketPath: string; log: Log; harvestEveryMs: number } {
  return { nbdSocketPath: paths.nbdSocket, log: log.child({ domain }), harvestEveryMs };
}
