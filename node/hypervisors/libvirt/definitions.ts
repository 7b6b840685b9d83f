/** Defines and undefines VMs in libvirt, so that only the host that has a VM has its definition. */

import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import type { Log } from "../../system/log.ts";
import { HypervisorError } from "../errors.ts";
import type { DomainSpec, Refusal } from "../hypervisor.ts";
import { refuseUndefinable } from "./accepted-definitions.ts";
import { parseLibvirtConfig } from "./config.ts";
import { DefinedMarks } from "./defined-marks.ts";
import { disksOf } from "./disks.ts";
import { withPaths } from "./domain-xml.ts";
import type { EarlierStays } from "./earlier-stays.ts";
import { firmwareOf, withNvram } from "./firmware.ts";
import type { FirmwareStates } from "./firmware-state.ts";
import { HeldStarts } from "./held-starts.ts";
import { forThisHost } from "./host-parts.ts";
import { withOwnParts } from "./immovable-parts.ts";
import { cdsHere } from "./layers.ts";
import type { Libvirt } from "./libvirt.ts";
import { isRefusal, type LibvirtError, unlessRefused } from "./libvirt-error.ts";
import { refuseOtherDefinition } from "./namesakes.ts";
import { forVersion } from "./older-libvirt.ts";
import { withOwnMedia } from "./own-media.ts";
import { refreshPools } from "./pools.ts";
import { withReportedHt } from "./running-cpu.ts";
import { giveSnapshots } from "./snapshots.ts";
import { withoutTaken } from "./taken-parts.ts";
import { withoutVolumes, withVolumes } from "./volumes.ts";
import { parseXml, textAt, type XmlElement } from "./xml.ts";

export type DefinitionsDeps = {
  libvirt: Libvirt;
  states: FirmwareStates;
  stays: EarlierStays;
  elsewhere: { dataDir: string };
  host: { imageFolder: string };
  /** The folder under which the host's paths are looked up; `/` except in tests. */
  root?: string;
  log?: Pick<Log, "warn">;
};

export class Definitions {
  readonly #libvirt: Libvirt;
  readonly #states: FirmwareStates;
  readonly #stays: EarlierStays;
  readonly #marks: DefinedMarks;
  readonly #held: HeldStarts;
  /** By UUID: why libvirt has refused the last definition. */
  readonly #refusals = new Map<string, Refusal>();
  /** By UUID: the file with an edit that the VM has not taken along when it last left. */
  readonly #lateEdits = new Map<string, string>();
  readonly #imageFolder: string;
  readonly #root: string | undefined;
  readonly #log: Pick<Log, "warn"> | undefined;

  constructor({ libvirt, states, stays, elsewhere, host, root, log }: DefinitionsDeps) {
    this.#marks = new DefinedMarks(elsewhere.dataDir);
    this.#held = new HeldStarts(elsewhere.dataDir, libvirt.socketFolder);
    this.#libvirt = libvirt;
    this.#states = states;
    this.#stays = stays;
    this.#imageFolder = host.imageFolder;
    this.#root = root;
    this.#log = log;
  }

  /**
   * Throws HYPERVISOR_BAD_SPEC if libvirt has another VM with this one's UUID. Call this before anything is changed.
   * A host with a new key still has the VM's definition on `oldDisks`; that goes, with its saved memory.
   */
  async makeWay({ config, vbds }: DomainSpec, oldDisks: readonly string[] = []): Promise<void> {
    const { uuid } = parseLibvirtConfig(config);
    const disks = vbds.map(({ path = "" }) => path);
    await refuseOtherDefinition(this.#libvirt, uuid, [...disks, ...oldDisks]);
    if (oldDisks.length > 0) await this.take(uuid);
  }

  /** True if libvirt has a VM with this UUID that uses none of `disks`, neither now nor at its next start. */
  async isOther(uuid: string, disks: readonly string[]): Promise<boolean> {
    for (const isInactive of [true, false]) {
      const xml = await unlessRefused(this.#libvirt.xml(uuid, { isInactive }), "noDomain");
      if (xml === undefined) return false;
      const paths = disksOf(parseXml(xml)).map(({ path }) => path);
      // A volume of an inactive pool has no path, and lost records name no disk. Neither proves another VM.
      const isUnknown = disks.length === 0 || paths.includes("");
      if (isUnknown || paths.some((path) => disks.includes(path))) return false;
    }
    return true;
  }

  /** Removes what libvirt has from the VM's last stay on `oldDisks`, and lets the next firmware state be written. */
  async forgetStay(uuid: string, oldDisks: readonly string[]): Promise<void> {
    if (await this.isOther(uuid, oldDisks)) return;
    await this.take(uuid);
    await this.#states.forgetWritten(uuid);
  }

  refuseUndefinable(config: string): Promise<void> {
    return refuseUndefinable({ libvirt: this.#libvirt, stays: this.#stays, root: this.#root }, config);
  }

  async namesakeOf(config: string): Promise<string | undefined> {
    const { uuid, definition, xml } = parseLibvirtConfig(config);
    const name = textAt(parseXml(definition || xml), "name");
    return (await this.#libvirt.domains()).find((other) => other.name === name || other.uuid === uuid)?.name;
  }

  /**
   * Writes the VM's UEFI variables and TPM state to this host's files. Returns the XML that `machine` selects, checked
   * and rewritten for this host's libvirt.
   */
  async settle(spec: DomainSpec, machine: "xml" | "definition"): Promise<string> {
    const config = parseLibvirtConfig(spec.config);
    const { here, nvram, own } = await this.#placeOf(spec);
    const adapted = here(config[machine]);
    const isAtHome = machine === "definition" && own !== undefined;
    const placed = isAtHome ? await withOwnMedia(withOwnParts(adapted, own), own, this.#root) : adapted;
    // A guest that is being received opens its disks by their paths, so that it does not depend on a pool.
    const xml =
      machine === "xml"
        ? await withReportedHt(withoutVolumes(placed), () => this.#libvirt.qemuVersion())
        : await withVolumes(this.#libvirt, placed, own);
    await this.#states.write(config.uuid, config.state, nvram);
    return xml;
  }

  /**
   * Returns what the VM gets on this host. `here` checks XML and rewrites it with this host's settings (host-parts.ts)
   * and paths. `nvram`: the file for its UEFI variables. `own`: its definition when it last left this host.
   */
  async #placeOf(
    spec: DomainSpec,
  ): Promise<{ here(machine: string): string; nvram: string; own: XmlElement | undefined }> {
    const { uuid } = parseLibvirtConfig(spec.config);
    const { own } = await withoutTaken(this.#libvirt, this.#stays.definitionOf(uuid, spec));
    const nvram = this.#states.nvramOf(uuid, own && firmwareOf(own));
    const paths = new Map(spec.vbds.map(({ name, path = "" }) => [name, path]));
    const host = { own, root: this.#root };
    const withCds = await cdsHere(spec.config, { imageFolder: this.#imageFolder, ...host });
    const version = await this.#libvirt.version();
    const here = (machine: string): string =>
      withCds(withNvram(withPaths(forVersion(forThisHost(machine, host), version), paths), nvram));
    return { nvram, own, here };
  }

  /**
   * Gives libvirt the VM's definition, with the paths that its disks have here. Keeps a definition that libvirt has
   * already, unless the VM is new here. Throws HYPERVISOR_PROCESS_FAILED if an operator has taken the VM from libvirt.
   */
  async give(spec: DomainSpec, { isNew }: { isNew: boolean }): Promise<void> {
    const { uuid, autostart } = parseLibvirtConfig(spec.config);
    // Sojourn starts or defines a VM only when no other host claims it.
    await this.#held.allow(uuid);
    if (!isNew && (await this.notice(uuid))) return this.#refuseMigrated(spec, uuid);
    if (!isNew && (await this.#marks.has(uuid))) return this.#refuseUndefined(spec, uuid);
    // Refresh first: a disk can be a volume only if its pool lists it.
    await refreshPools(this.#libvirt, spec);
    await this.#define(spec, uuid);
    await this.#marks.set(uuid);
    await this.#libvirt.setAutostart(uuid, autostart);
    const { here } = await this.#placeOf(spec);
    for (const reason of await giveSnapshots(this.#libvirt, spec.config, (xml) => withoutVolumes(here(xml))))
      this.#log?.warn("libvirt refused to define a snapshot of a migrated VM", { domain: spec.id, reason });
  }

  /** If libvirt refuses, offers the definition to the operator. A later call then accepts what the operator has defined. */
  async #define(spec: DomainSpec, uuid: string): Promise<void> {
    const xml = await this.settle(spec, "definition");
    try {
      await this.#libvirt.define(xml);
    } catch (error) {
      if (!isRefusal(error)) throw error;
      const isMended = (await this.#marks.isOffered(uuid)) && (await this.notice(uuid));
      if (!isMended) {
        const path = await this.#marks.offer(uuid, xml, { keepsEdits: true });
        const says = `libvirt refuses the definition of ${spec.name}, so it cannot boot: ${(error as LibvirtError).text}`;
        const remedy = `remove the cause, or correct ${path} and type ${toType`virsh define ${path}`}`;
        this.#refusals.set(uuid, { says, remedy });
        throw new HypervisorError(
          { code: "HYPERVISOR_PROCESS_FAILED", reason: `${says}; ${remedy}` },
          { cause: error },
        );
      }
    }
    this.#refusals.delete(uuid);
    await this.#marks.withdraw(uuid);
  }

  refusalOf(config: string): Refusal | undefined {
    return this.#refusals.size === 0 ? undefined : this.#refusals.get(parseLibvirtConfig(config).uuid);
  }

  /** Returns true if libvirt has the VM's definition. From then on, `give` does not define the VM for a mere start. */
  async notice(uuid: string): Promise<boolean> {
    if (!(await unlessRefused(this.#libvirt.isPersistent(uuid), "noDomain"))) return false;
    await this.#marks.set(uuid);
    return true;
  }

  async #refuseMigrated({ name }: DomainSpec, uuid: string): Promise<void> {
    const note = await this.#marks.migrationNote(uuid);
    if (note === undefined) return;
    const reason = `\`virsh migrate\` has moved its guest to another host, so it could run twice. ${toType`sojourn release ${name}`} forgets it here; if that guest has ended, and the disks here are the right ones, ${toType`rm ${note}`} lets it start`;
    throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
  }

  async #refuseUndefined(spec: DomainSpec, uuid: string): Promise<never> {
    const path = await this.#marks.offer(uuid, await this.settle(spec, "definition"));
    const reason = `libvirt no longer has this VM. If \`virsh migrate\` has moved it, or it is not needed, ${toType`sojourn release ${spec.name}`} forgets it. Otherwise ${toType`sojourn restore ${spec.name} --from FOLDER`} brings back a backup, or ${toType`virsh define ${path}`} the settings that Sojourn has last read, which lack later edits`;
    throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
  }

  /**
   * Call this when a restore has replaced the disks of a VM that stays on this host, before libvirt forgets it. The VM then
   * keeps the settings that belong to this host (host-parts.ts). Idempotent.
   */
  async keepHostSettings(spec: DomainSpec): Promise<void> {
    const { uuid } = parseLibvirtConfig(spec.config);
    const asking = this.#libvirt.xml(uuid, { isInactive: true, withSecrets: true });
    const definition = (await unlessRefused(asking, "noDomain")) ?? this.#stays.textOf(uuid, spec);
    if (definition !== undefined) await this.#stays.remember(uuid, spec, definition);
  }

  /** Call this when Sojourn forgets the VM on this host. */
  async forget(uuid: string): Promise<void> {
    this.#refusals.delete(uuid);
    await this.#stays.forget(uuid);
    await this.#marks.dropEdit(uuid);
    await this.#marks.clear(uuid);
  }

  /**
   * Makes libvirt forget a VM that has left this host. Throws if libvirt does not answer. With `left`, an edit that the VM
   * has not taken along is kept in a file.
   */
  async take(uuid: string, left?: DomainSpec): Promise<void> {
    this.#refusals.delete(uuid);
    await this.#marks.clear(uuid);
    const definition = await unlessRefused(this.#libvirt.xml(uuid, { isInactive: true, withSecrets: true }));
    if (definition === undefined) return;
    if (left !== undefined) await this.#keepLateEdit(uuid, left, definition);
    await this.#states.putAway(uuid, firmwareOf(parseXml(definition)));
    try {
      // libvirt refuses with "operationInvalid" if the VM runs without a definition.
      await unlessRefused(this.#libvirt.undefine(uuid), "noDomain", "operationInvalid");
    } catch (error) {
      // Rethrow if the VM has saved memory, which must not outlive its disks. Such a VM has no guest to end.
      if (!isRefusal(error) || (await unlessRefused(this.#libvirt.hasManagedSave(uuid)))) throw error;
      // Do not throw: the caller must still end the guest, and the hook keeps the VM from starting.
      this.#log?.warn("a VM that has left this host could not be undefined in libvirt", {
        uuid,
        reason: messageOf(error),
      });
    }
  }

  /** Implements `Manager.takeLateEdit`. */
  takeLateEdit(uuid: string): string | undefined {
    const path = this.#lateEdits.get(uuid);
    this.#lateEdits.delete(uuid);
    return path;
  }

  async #keepLateEdit(uuid: string, spec: DomainSpec, definition: string): Promise<void> {
    const sent = this.#stays.textOf(uuid, spec);
    if (sent === undefined || sent === definition) return;
    // Ignore a full file system: the caller must still end the guest.
    const path = await this.#marks.keepEdit(uuid, definition).catch(() => undefined);
    if (path !== undefined) this.#lateEdits.set(uuid, path);
    this.#log?.warn("a VM was edited in libvirt after it had left this host; its new host lacks the edit", {
      domain: spec.id,
      path,
    });
  }
}
