/** Defines and undefines VMs in libvirt, so that only the host that has a VM has its definition. */

import { messageOf } from "../../../protocol/errors.ts";
import type { Log } from "../../system/log.ts";
import type { DomainSpec } from "../hypervisor.ts";
import { parseLibvirtConfig } from "./config.ts";
import { disksOf } from "./disks.ts";
import { withPaths } from "./domain-xml.ts";
import type { EarlierStays } from "./earlier-stays.ts";
import { firmwareOf, withNvram } from "./firmware.ts";
import type { FirmwareStates } from "./firmware-state.ts";
import { forThisHost } from "./host-parts.ts";
import { cdsHere } from "./layers.ts";
import type { Libvirt } from "./libvirt.ts";
import { isRefusal, unlessRefused } from "./libvirt-error.ts";
import { refuseOtherDefinition } from "./namesakes.ts";
import { refreshPools } from "./pools.ts";
import { giveSnapshots } from "./snapshots.ts";
import { withoutVolumes, withVolumes } from "./volumes.ts";
import { parseXml, textAt, type XmlTree } from "./xml.ts";

export type DefinitionsDeps = {
  libvirt: Libvirt;
  states: FirmwareStates;
  stays: EarlierStays;
  host: { imageFolder: string };
  /** The folder under which the host's paths are looked up; `/` except in tests. */
  root?: string;
  log?: Pick<Log, "warn">;
};

export class Definitions {
  readonly #libvirt: Libvirt;
  readonly #states: FirmwareStates;
  readonly #stays: EarlierStays;
  readonly #imageFolder: string;
  readonly #root: string | undefined;
  readonly #log: Pick<Log, "warn"> | undefined;

  constructor({ libvirt, states, stays, host, root, log }: DefinitionsDeps) {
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
    const placed = here(config[machine]);
    // A guest that is being received opens its disks by their paths, so that it does not depend on a pool.
    const xml = machine === "xml" ? withoutVolumes(placed) : await withVolumes(this.#libvirt, placed, own);
    await this.#states.write(config.uuid, config.state, nvram);
    return xml;
  }

  /**
   * Returns what the VM gets on this host. `here` checks XML and rewrites it with this host's settings (host-parts.ts)
   * and paths. `nvram`: the file for its UEFI variables. `own`: its definition when it last left this host.
   */
  async #placeOf(
    spec: DomainSpec,
  ): Promise<{ here(machine: string): string; nvram: string; own: XmlTree | undefined }> {
    const { uuid } = parseLibvirtConfig(spec.config);
    const own = this.#stays.definitionOf(uuid, spec);
    const nvram = this.#states.nvramOf(uuid, own && firmwareOf(own));
    const paths = new Map(spec.vbds.map(({ name, path = "" }) => [name, path]));
    const host = { own, root: this.#root };
    const withCds = await cdsHere(spec.config, { imageFolder: this.#imageFolder, root: this.#root });
    const here = (machine: string): string =>
      withCds(withNvram(withPaths(forThisHost(machine, host), paths), nvram));
    return { nvram, own, here };
  }

  /**
   * Gives libvirt the VM's definition, with the paths that its disks have here. Keeps a definition that libvirt has
   * already, unless the VM is new here.
   */
  async give(spec: DomainSpec, { isNew }: { isNew: boolean }): Promise<void> {
    const { uuid, autostart } = parseLibvirtConfig(spec.config);
    if (!isNew && (await unlessRefused(this.#libvirt.isPersistent(uuid), "noDomain"))) return;
    // Refresh first: a disk can be a volume only if its pool lists it.
    await refreshPools(this.#libvirt, spec);
    await this.#libvirt.define(await this.settle(spec, "definition"));
    await this.#libvirt.setAutostart(uuid, autostart);
    const { here } = await this.#placeOf(spec);
    for (const reason of await giveSnapshots(this.#libvirt, spec.config, (xml) => withoutVolumes(here(xml))))
      this.#log?.warn("libvirt refused to define a snapshot of a migrated VM", { domain: spec.id, reason });
  }

  /** Makes libvirt forget a VM that has left this host. Throws if libvirt does not answer. */
  async take(uuid: string): Promise<void> {
    const definition = await unlessRefused(this.#libvirt.xml(uuid, { isInactive: true }));
    if (definition === undefined) return;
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
}
