/** Defines and undefines domains in libvirt, so that only the host that has a domain has its definition. */

import { messageOf } from "../../../protocol/errors.ts";
import type { Log } from "../../system/log.ts";
import type { DomainSpec } from "../hypervisor.ts";
import { parseLibvirtConfig } from "./config.ts";
import { withPaths } from "./domain-xml.ts";
import { firmwareOf, withNvram } from "./firmware.ts";
import type { FirmwareStates } from "./firmware-state.ts";
import type { Libvirt } from "./libvirt.ts";
import { isRefusal, unlessRefused } from "./libvirt-error.ts";
import { refreshPools } from "./pools.ts";
import { giveSnapshots } from "./snapshots.ts";
import { parseXml } from "./xml.ts";

export class Definitions {
  readonly #libvirt: Libvirt;
  readonly #states: FirmwareStates;
  readonly #log: Pick<Log, "warn"> | undefined;

  constructor({
    libvirt,
    states,
    log,
  }: { libvirt: Libvirt; states: FirmwareStates; log?: Pick<Log, "warn"> }) {
    this.#libvirt = libvirt;
    this.#states = states;
    this.#log = log;
  }

  /**
   * Writes the domain's UEFI variables and TPM state to this host's files. Returns the setting `xml` or `definition`, as
   * `machine` chooses, with this host's paths in it.
   */
  async settle(spec: DomainSpec, machine: "xml" | "definition"): Promise<string> {
    const config = parseLibvirtConfig(spec.config);
    await this.#states.write(config.uuid, config.state);
    return this.#here(spec, config[machine]);
  }

  #here({ config, vbds }: DomainSpec, machine: string): string {
    const paths = new Map(vbds.map(({ name, path = "" }) => [name, path]));
    return withNvram(withPaths(machine, paths), this.#states.nvramOf(parseLibvirtConfig(config).uuid));
  }

  /**
   * Gives libvirt the domain's definition, with the paths that its disks have here. Keeps a definition that libvirt has
   * already, unless the domain is new here.
   */
  async give(spec: DomainSpec, { isNew }: { isNew: boolean }): Promise<void> {
    const { uuid, autostart } = parseLibvirtConfig(spec.config);
    if (!isNew && (await unlessRefused(this.#libvirt.isPersistent(uuid), "noDomain"))) return;
    await this.#libvirt.define(await this.settle(spec, "definition"));
    await this.#libvirt.setAutostart(uuid, autostart);
    await refreshPools(this.#libvirt, spec);
    const here = (machine: string): string => this.#here(spec, machine);
    for (const reason of await giveSnapshots(this.#libvirt, spec.config, here))
      this.#log?.warn("libvirt refuses its record of a snapshot", { domain: spec.id, reason });
  }

  /** Makes libvirt forget a domain that has left this host. Throws if libvirt does not answer. */
  async take(uuid: string): Promise<void> {
    const definition = await unlessRefused(this.#libvirt.xml(uuid, { isInactive: true }));
    if (definition === undefined) return;
    await this.#states.putAway(uuid, firmwareOf(parseXml(definition)));
    try {
      // libvirt refuses with "operationInvalid" if the domain runs without a definition.
      await unlessRefused(this.#libvirt.undefine(uuid), "noDomain", "operationInvalid");
    } catch (error) {
      if (!isRefusal(error)) throw error;
      // Do not throw: the caller must still end the guest, and the hook keeps the domain from starting.
      this.#log?.warn("libvirt keeps the definition of a domain that has left", {
        uuid,
        reason: messageOf(error),
      });
    }
  }
}
