/** The client of this host's libvirt. VMs are named by their UUIDs. Each method throws LibvirtError. */

import { randomUUID } from "node:crypto";
import type { CpuQuota } from "../cpu-quota.ts";
import { isRefusal, unlessRefused } from "./libvirt-error.ts";
import type { RpcConnection } from "./rpc-connection.ts";
import { RpcPool } from "./rpc-pool.ts";
import { type DomainRef, domainArgument, readDomainRef } from "./rpc-protocol.ts";
import { withoutSecondMonitor } from "./second-monitor.ts";
import { withVolumePaths } from "./volumes.ts";
import * as xdr from "./xdr.ts";
import { changedAt, elementsAt, parseXml, textAt, treeOf, writeXml } from "./xml.ts";

const SOCKET_FOLDER = "/run/libvirt";

const NO_FLAGS = xdr.int(0);
/** The first argument of the listing procedures: return the items, not only their number. */
const WITH_ITEMS = xdr.int(1);
const XML_FLAG = { secure: 1, inactive: 2, migratable: 8 };
const START_FLAG = { paused: 1, autodestroy: 2 };
const UNDEFINE_FLAG = {
  managedSave: 1,
  snapshotsMetadata: 2,
  keepNvram: 8,
  checkpointsMetadata: 16,
  keepTpm: 64,
};
const SNAPSHOT_FLAG = { redefine: 1, current: 2 };
const RESTORE_PAUSED = 4;
const LIST_PAUSED_DOMAINS = 32;
const LIST_ACTIVE_POOLS = 2;
const LIST_PARENTS_FIRST = 1024;
const VOLUME_TYPE = { file: 0, block: 1 };
const CPU_INCOMPATIBLE = 0;
const BASELINE_MIGRATABLE = 2;
const AFFECT_LIVE = 1;
const PARAMETER_TYPE = { signed: 3, unsigned: 4 };
/** An upper bound for the number of vCPUs. libvirt returns only those that are online. */
const VCPUS_MAX = 4096;

/** `isMigratable`: the running machine, in a form that another host accepts. `withSecrets`: with the screen's password. */
export type XmlOptions = { isInactive?: boolean; isMigratable?: boolean; withSecrets?: boolean };
/** `type`: `kvm` or `qemu`. libvirt uses its default for a field that is missing. */
export type MachineKind = { type?: string; arch?: string; emulator?: string; machine?: string };
export type Version = { major: number; minor: number; micro: number };
export type PoolRef = { name: string; uuid: string };

export class Libvirt {
  readonly socketFolder: string;
  readonly #rpc: RpcPool;

  constructor(socketFolder = SOCKET_FOLDER) {
    this.socketFolder = socketFolder;
    this.#rpc = new RpcPool(socketFolder);
  }

  /** Opens a dedicated connection. The caller must close it. */
  connect(): Promise<RpcConnection> {
    return this.#rpc.connect();
  }

  /** Closes all connections. Pending and later calls fail. */
  close(): void {
    this.#rpc.close();
  }

  async version(): Promise<Version> {
    return versionOf((await this.#rpc.call("CONNECT_GET_LIB_VERSION")).hyper());
  }

  /** The version of libvirt's default QEMU. */
  async qemuVersion(): Promise<Version> {
    return versionOf((await this.#rpc.call("CONNECT_GET_VERSION")).hyper());
  }

  /** libvirt's XML about this host, as `virsh capabilities` prints it. */
  async capabilities(): Promise<string> {
    return (await this.#rpc.call("CONNECT_GET_CAPABILITIES")).string();
  }

  /** libvirt's XML about the devices and processors that such a machine can have here. */
  async domainCapabilities(kind: MachineKind): Promise<string> {
    return (
      await this.#rpc.call("CONNECT_GET_DOMAIN_CAPABILITIES", ...machineArguments(kind), NO_FLAGS)
    ).string();
  }

  /** True if such a machine can have the processor that the `<cpu>` element describes. */
  async canRunCpu(cpu: string, kind: MachineKind): Promise<boolean> {
    const values = [...machineArguments(kind), xdr.string(cpu), NO_FLAGS];
    return (await this.#rpc.call("CONNECT_COMPARE_HYPERVISOR_CPU", ...values)).int() !== CPU_INCOMPATIBLE;
  }

  /** Returns a `<cpu>` element with the features that all of these have, and that can migrate. */
  async baselineCpu(cpus: readonly string[], kind: MachineKind): Promise<string> {
    const values = [...machineArguments(kind), xdr.int(cpus.length), ...cpus.map(xdr.string)];
    return (
      await this.#rpc.call("CONNECT_BASELINE_HYPERVISOR_CPU", ...values, xdr.int(BASELINE_MIGRATABLE))
    ).string();
  }

  async domains({ onlyPaused = false } = {}): Promise<DomainRef[]> {
    const flags = xdr.int(onlyPaused ? LIST_PAUSED_DOMAINS : 0);
    return (await this.#rpc.call("CONNECT_LIST_ALL_DOMAINS", WITH_ITEMS, flags)).array(readDomainRef);
  }

  async domain(uuid: string): Promise<DomainRef> {
    return readDomainRef(await this.#rpc.call("DOMAIN_LOOKUP_BY_UUID", xdr.uuid(uuid)));
  }

  /** Returns the VM's XML, in which volumes have their paths (volumes.ts). */
  async xml(uuid: string, { isInactive, isMigratable, withSecrets }: XmlOptions = {}): Promise<string> {
    const flags =
      (withSecrets ? XML_FLAG.secure : 0) |
      (isInactive ? XML_FLAG.inactive : 0) |
      (isMigratable ? XML_FLAG.migratable : 0);
    const reply = await this.#rpc.call("DOMAIN_GET_XML_DESC", domainArgument(uuid), xdr.int(flags));
    return withVolumePaths(this, withoutSecondMonitor(reply.string()).trimEnd());
  }

  /** Returns the VM's definition in a form that can be passed to `define`. */
  async definitionAsItIs(uuid: string): Promise<string> {
    const flags = xdr.int(XML_FLAG.secure | XML_FLAG.inactive);
    return (await this.#rpc.call("DOMAIN_GET_XML_DESC", domainArgument(uuid), flags)).string();
  }

  /** Returns libvirt's numbers: see domain-state.ts. */
  async state(uuid: string): Promise<{ state: number; reason: number }> {
    const reply = await this.#rpc.call("DOMAIN_GET_STATE", domainArgument(uuid), NO_FLAGS);
    return { state: reply.int(), reason: reply.int() };
  }

  /** True if the VM has a definition, which outlasts its guest. */
  async isPersistent(uuid: string): Promise<boolean> {
    return (await this.#rpc.call("DOMAIN_IS_PERSISTENT", domainArgument(uuid))).boolean();
  }

  async hasManagedSave(uuid: string): Promise<boolean> {
    return (await this.#rpc.call("DOMAIN_HAS_MANAGED_SAVE_IMAGE", domainArgument(uuid), NO_FLAGS)).boolean();
  }

  async hasAutostart(uuid: string): Promise<boolean> {
    return (await this.#rpc.call("DOMAIN_GET_AUTOSTART", domainArgument(uuid))).boolean();
  }

  async setAutostart(uuid: string, isOn: boolean): Promise<void> {
    await this.#rpc.call("DOMAIN_SET_AUTOSTART", domainArgument(uuid), xdr.int(Number(isOn)));
  }

  async define(xml: string): Promise<void> {
    await this.#rpc.call("DOMAIN_DEFINE_XML", xdr.string(xml));
  }

  /**
   * Throws libvirt's refusal unless it would accept this definition. Changes nothing. libvirt has no call for that, but it
   * refuses a name with a line break only after it has parsed and validated all the rest.
   */
  async tryDefinition(xml: string): Promise<void> {
    const uuid = randomUUID();
    const domain = parseXml(xml.replaceAll(textAt(parseXml(xml), "uuid"), uuid));
    const named = changedAt(domain, ["name"], () => treeOf("name", {}, "sojourn only\ntries a definition"));
    const defining = this.#rpc.call("DOMAIN_DEFINE_XML", xdr.string(writeXml(named)));
    if ((await unlessRefused(defining, "xmlDetail")) !== undefined) await this.undefine(uuid);
  }

  /** Keeps the UEFI variables and the TPM's state. Drops saved memory, and the records of snapshots and checkpoints. */
  async undefine(uuid: string): Promise<void> {
    const { managedSave, snapshotsMetadata, checkpointsMetadata, keepNvram, keepTpm } = UNDEFINE_FLAG;
    const flags = managedSave | snapshotsMetadata | checkpointsMetadata | keepNvram;
    try {
      await this.#rpc.call("DOMAIN_UNDEFINE_FLAGS", domainArgument(uuid), xdr.int(flags | keepTpm));
    } catch (error) {
      // libvirt before 8.9 does not know the flag for the TPM.
      if (!isRefusal(error, "invalidArgument")) throw error;
      await this.#rpc.call("DOMAIN_UNDEFINE_FLAGS", domainArgument(uuid), xdr.int(flags));
    }
  }

  async startPaused(uuid: string): Promise<void> {
    await this.#rpc.call("DOMAIN_CREATE_WITH_FLAGS", domainArgument(uuid), xdr.int(START_FLAG.paused));
  }

  /** Starts a paused VM without a definition. libvirt ends it when `close` is called, or this process ends. */
  async createTransient(xml: string): Promise<{ close(): void }> {
    const connection = await this.connect();
    try {
      await connection.call(
        "DOMAIN_CREATE_XML",
        xdr.string(xml),
        xdr.int(START_FLAG.paused | START_FLAG.autodestroy),
      );
      return connection;
    } catch (error) {
      connection.close();
      throw error;
    }
  }

  /** Starts a paused VM from saved memory. Resolves when QEMU has read all of the file. */
  async restorePaused(path: string): Promise<void> {
    await this.#rpc.call(
      "DOMAIN_RESTORE_FLAGS",
      xdr.string(path),
      xdr.optionalString(undefined),
      xdr.int(RESTORE_PAUSED),
    );
  }

  async resume(uuid: string): Promise<void> {
    await this.#rpc.call("DOMAIN_RESUME", domainArgument(uuid));
  }

  /** Returns how long each vCPU has run since the guest was started. */
  async vcpuTimesMs(uuid: string): Promise<number[]> {
    const withoutCpuMaps = xdr.int(0);
    const reply = await this.#rpc.call(
      "DOMAIN_GET_VCPUS",
      domainArgument(uuid),
      xdr.int(VCPUS_MAX),
      withoutCpuMaps,
    );
    return reply.array((reader) => {
      const [_number, _state, timeNs, _cpu] = [reader.int(), reader.int(), reader.hyper(), reader.int()];
      return timeNs / 1e6;
    });
  }

  /** Limits each vCPU's CPU time in the running guest. The definition is unchanged. A negative quota means no limit. */
  async setVcpuQuota(uuid: string, { quotaUs, periodUs }: CpuQuota): Promise<void> {
    const quota = [xdr.string("vcpu_quota"), xdr.int(PARAMETER_TYPE.signed), xdr.hyper(quotaUs)];
    const period = [xdr.string("vcpu_period"), xdr.int(PARAMETER_TYPE.unsigned), xdr.hyper(periodUs)];
    const values = [domainArgument(uuid), xdr.int(2), ...quota, ...period, xdr.int(AFFECT_LIVE)];
    await this.#rpc.call("DOMAIN_SET_SCHEDULER_PARAMETERS_FLAGS", ...values);
  }

  /** Presses the power button, and does not wait for the guest. */
  async shutdown(uuid: string): Promise<void> {
    await this.#rpc.call("DOMAIN_SHUTDOWN", domainArgument(uuid));
  }

  /** Ends the VM's guest at once, if it has one. */
  async destroy(uuid: string): Promise<void> {
    await unlessRefused(
      this.#rpc.call("DOMAIN_DESTROY", domainArgument(uuid)),
      "noDomain",
      "operationInvalid",
    );
  }

  /** Sends one QMP command to the VM's QEMU, and returns QEMU's answer as JSON. libvirt-monitor.ts also has events. */
  async monitorCommand(uuid: string, json: string): Promise<string> {
    return (
      await this.#rpc.call("DOMAIN_MONITOR_COMMAND", domainArgument(uuid), xdr.string(json), NO_FLAGS)
    ).string();
  }

  /** Sends one command to the guest agent, and returns its answer as JSON. */
  async agentCommand(uuid: string, json: string, timeoutMs: number): Promise<string> {
    const seconds = xdr.int(Math.max(1, Math.ceil(timeoutMs / 1000)));
    const reply = await this.#rpc.call(
      "DOMAIN_AGENT_COMMAND",
      domainArgument(uuid),
      xdr.string(json),
      seconds,
      NO_FLAGS,
    );
    return reply.optionalString() ?? "{}";
  }

  async checkpoints(uuid: string): Promise<string[]> {
    const reply = await this.#rpc.call(
      "DOMAIN_LIST_ALL_CHECKPOINTS",
      domainArgument(uuid),
      WITH_ITEMS,
      NO_FLAGS,
    );
    return reply.array(readSnapshotName);
  }

  /** Returns the names of the VM's snapshots, each after its parent. */
  async snapshots(uuid: string): Promise<string[]> {
    const values = [domainArgument(uuid), WITH_ITEMS, xdr.int(LIST_PARENTS_FIRST)];
    return (await this.#rpc.call("DOMAIN_LIST_ALL_SNAPSHOTS", ...values)).array(readSnapshotName);
  }

  async currentSnapshot(uuid: string): Promise<string | undefined> {
    const call = this.#rpc.call("DOMAIN_SNAPSHOT_CURRENT", domainArgument(uuid), NO_FLAGS);
    return unlessRefused(call.then(readSnapshotName), "noSnapshot");
  }

  /** The XML includes secrets, and the paths of volumes. */
  async snapshotXml(uuid: string, name: string): Promise<string> {
    const values = [xdr.string(name), domainArgument(uuid), xdr.int(XML_FLAG.secure)];
    const reply = await this.#rpc.call("DOMAIN_SNAPSHOT_GET_XML_DESC", ...values);
    return withVolumePaths(this, withoutSecondMonitor(reply.string()).trimEnd());
  }

  /** Gives libvirt the record of a snapshot that exists in the VM's images. */
  async redefineSnapshot(uuid: string, xml: string, { isCurrent }: { isCurrent: boolean }): Promise<void> {
    const flags = SNAPSHOT_FLAG.redefine | (isCurrent ? SNAPSHOT_FLAG.current : 0);
    await this.#rpc.call("DOMAIN_SNAPSHOT_CREATE_XML", domainArgument(uuid), xdr.string(xml), xdr.int(flags));
  }

  // The next four methods treat any refusal as "no": the host may lack the libvirt driver or its daemon.

  async isNetworkActive(name: string): Promise<boolean> {
    const found = await unlessRefused(this.#rpc.call("NETWORK_LOOKUP_BY_NAME", xdr.string(name)));
    if (found === undefined) return false;
    return (
      await this.#rpc.call("NETWORK_IS_ACTIVE", xdr.string(found.string()), xdr.uuid(found.uuid()))
    ).boolean();
  }

  async hasPortGroup(network: string, name: string): Promise<boolean> {
    const found = await unlessRefused(this.#rpc.call("NETWORK_LOOKUP_BY_NAME", xdr.string(network)));
    if (found === undefined) return false;
    const values = [xdr.string(found.string()), xdr.uuid(found.uuid()), NO_FLAGS];
    const xml = (await this.#rpc.call("NETWORK_GET_XML_DESC", ...values)).string();
    return elementsAt(parseXml(xml), "portgroup").some(({ attributes }) => attributes.name === name);
  }

  async hasNetworkFilter(name: string): Promise<boolean> {
    return (await unlessRefused(this.#rpc.call("NWFILTER_LOOKUP_BY_NAME", xdr.string(name)))) !== undefined;
  }

  async hasSecret(uuid: string): Promise<boolean> {
    if (!xdr.isUuid(uuid)) return false;
    return (await unlessRefused(this.#rpc.call("SECRET_LOOKUP_BY_UUID", xdr.uuid(uuid)))) !== undefined;
  }

  async activePools(): Promise<PoolRef[]> {
    const reply = await this.#rpc.call(
      "CONNECT_LIST_ALL_STORAGE_POOLS",
      WITH_ITEMS,
      xdr.int(LIST_ACTIVE_POOLS),
    );
    return reply.array((reader) => ({ name: reader.string(), uuid: reader.uuid() }));
  }

  async poolXml({ name, uuid }: PoolRef): Promise<string> {
    return (
      await this.#rpc.call("STORAGE_POOL_GET_XML_DESC", xdr.string(name), xdr.uuid(uuid), NO_FLAGS)
    ).string();
  }

  async refreshPool({ name, uuid }: PoolRef): Promise<void> {
    await this.#rpc.call("STORAGE_POOL_REFRESH", xdr.string(name), xdr.uuid(uuid), NO_FLAGS);
  }

  /** Returns the volume's file or device; undefined if no active pool has the volume, or if it is neither. */
  volume(pool: string, name: string): Promise<{ path: string; isDevice: boolean } | undefined> {
    const find = async (): Promise<{ path: string; isDevice: boolean } | undefined> => {
      const owner = await this.#rpc.call("STORAGE_POOL_LOOKUP_BY_NAME", xdr.string(pool));
      const values = [xdr.string(owner.string()), xdr.uuid(owner.uuid()), xdr.string(name)];
      const found = await this.#rpc.call("STORAGE_VOL_LOOKUP_BY_NAME", ...values);
      // libvirt names a volume by its pool, its name and a key.
      const volume = [found.string(), found.string(), found.string()].map(xdr.string);
      const type = (await this.#rpc.call("STORAGE_VOL_GET_INFO", ...volume)).int();
      if (type !== VOLUME_TYPE.file && type !== VOLUME_TYPE.block) return undefined;
      const path = (await this.#rpc.call("STORAGE_VOL_GET_PATH", ...volume)).string();
      return { path, isDevice: type === VOLUME_TYPE.block };
    };
    return unlessRefused(find());
  }

  /** Returns the names of the volume at this path; undefined if no active pool lists it. */
  async volumeAt(path: string): Promise<{ pool: string; volume: string } | undefined> {
    const found = await unlessRefused(this.#rpc.call("STORAGE_VOL_LOOKUP_BY_PATH", xdr.string(path)));
    return found && { pool: found.string(), volume: found.string() };
  }
}

function versionOf(number: number): Version {
  return { major: Math.floor(number / 1e6), minor: Math.floor(number / 1000) % 1000, micro: number % 1000 };
}

function machineArguments({ type, arch, emulator, machine }: MachineKind): Buffer[] {
  return [emulator, arch, machine, type].map(xdr.optionalString);
}

/** Reads a snapshot or a checkpoint: its name, and its VM. */
function readSnapshotName(reader: xdr.XdrReader): string {
  const name = reader.string();
  readDomainRef(reader);
  return name;
}
