/** Defines and undefines domains in libvirt, so that only the host that has a domain has its definition. */

import { rm, writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import type { Log } from "../../system/log.ts";
import type { DomainFolder } from "../domain-folder.ts";
import type { DomainSpec } from "../hypervisor.ts";
import { parseLibvirtConfig } from "./config.ts";
import { withPaths } from "./domain-xml.ts";
import { firmwareOf, withNvram } from "./firmware.ts";
import type { FirmwareStates } from "./firmware-state.ts";
import { refreshPools } from "./pools.ts";
import { giveSnapshots } from "./snapshots.ts";
import type { Virsh } from "./virsh.ts";
import { parseXml } from "./xml.ts";

/** Options of `virsh undefine`: keep the UEFI variables; drop saved memory and the records of snapshots and checkpoints. */
const KEPT = ["--managed-save", "--keep-nvram", "--snapshots-metadata", "--checkpoints-metadata"];

export class Definitions {
  readonly #virsh: Virsh;
  readonly #states: FirmwareStates;
  readonly #log: Pick<Log, "warn"> | undefined;
  readonly #folderOf: (id: string) => DomainFolder;

  constructor(
    { virsh, states, log }: { virsh: Virsh; states: FirmwareStates; log?: Pick<Log, "warn"> },
    folderOf: (id: string) => DomainFolder,
  ) {
    this.#virsh = virsh;
    this.#states = states;
    this.#log = log;
    this.#folderOf = folderOf;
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
    const isDefined = await this.#virsh.run("dominfo", uuid).then(
      (info) => /^Persistent:\s+yes/m.test(info),
      () => false,
    );
    if (isDefined && !isNew) return;
    const path = join(this.#folderOf(spec.id).path, "definition.xml");
    await writeFile(path, await this.settle(spec, "definition"), { mode: 0o600 });
    await this.#virsh.run("define", path);
    await rm(path, { force: true });
    await this.#virsh.run("autostart", uuid, ...(autostart ? [] : ["--disable"]));
    await refreshPools(this.#virsh, spec);
    const here = (machine: string): string => this.#here(spec, machine);
    for (const reason of await giveSnapshots(this.#virsh, spec.config, { here, folder: dirname(path) }))
      this.#log?.warn("libvirt refuses its record of a snapshot", { domain: spec.id, reason });
  }

  /** Makes libvirt forget a domain that has left this host. */
  async take(uuid: string): Promise<void> {
    const virsh = this.#virsh;
    const definition = await virsh.run("dumpxml", uuid, "--inactive").catch(() => undefined);
    if (definition === undefined) return;
    await this.#states.putAway(uuid, firmwareOf(parseXml(definition)));
    await virsh
      .run("undefine", uuid, ...KEPT, "--keep-tpm")
      // libvirt before 8.9 does not know `--keep-tpm`, so try again without it.
      .catch(() => virsh.run("undefine", uuid, ...KEPT))
      // Ignore the error: libvirt has no definition of the domain.
      .catch(() => undefined);
  }
}
