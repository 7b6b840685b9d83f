/**
 * libvirt VMs that are off while they move: see `Manager.resting`. libvirt's hook begins to refuse them before the
 * disks' last check, so `virsh start` cannot change a disk that is being handed over.
 */

import type { DomainFolder } from "../domain-folder.ts";
import type { DomainSpec, Refusal, RestingDomains } from "../hypervisor.ts";
import { bootedFile, pathsOf } from "./arrivals.ts";
import { parseLibvirtConfig } from "./config.ts";
import type { Definitions } from "./definitions.ts";
import type { Elsewhere } from "./elsewhere.ts";

export type RestingDeps = {
  elsewhere: Elsewhere;
  definitions: Definitions;
  folderOf(id: string): DomainFolder;
};

export class LibvirtRestingDomains implements RestingDomains {
  readonly #deps: RestingDeps;

  constructor(deps: RestingDeps) {
    this.#deps = deps;
  }

  async leaves(spec: DomainSpec): Promise<void> {
    // `forget` needs the folder to find what this host keeps under the VM's UUID, also on a host that never ran the VM.
    await this.#ensureFolder(spec);
    const disks = spec.vbds.map(({ path = "" }) => path);
    await this.#deps.elsewhere.leaves(parseLibvirtConfig(spec.config).uuid, disks);
  }

  async staysAway(spec: DomainSpec): Promise<void> {
    const hasLeft = await this.#deps.elsewhere.hasLeft(parseLibvirtConfig(spec.config).uuid);
    await (hasLeft ? this.#ensureFolder(spec) : this.leaves(spec));
  }

  async #ensureFolder(spec: DomainSpec): Promise<void> {
    const folder = this.#deps.folderOf(spec.id);
    if ((await folder.domain()) === undefined) await folder.create(spec.id, bootedFile(spec));
  }

  async findsOwned(spec: DomainSpec): Promise<void> {
    const { uuid } = parseLibvirtConfig(spec.config);
    await this.#ensureFolder(spec);
    // Do not wait: libvirt may not answer yet. The VM's next start notices its definition too.
    if (!this.#deps.elsewhere.mayBeElsewhere(uuid))
      this.#deps.definitions.notice(uuid).catch(() => undefined);
  }

  refuseUndefinable(config: string): Promise<void> {
    return this.#deps.definitions.refuseUndefinable(config);
  }

  refusalOf(config: string): Refusal | undefined {
    return this.#deps.definitions.refusalOf(config);
  }

  keepHostSettings(spec: DomainSpec): Promise<void> {
    return this.#deps.definitions.keepHostSettings(spec);
  }

  namesakeOf(config: string): Promise<string | undefined> {
    return this.#deps.definitions.namesakeOf(config);
  }

  async stays({ config }: Pick<DomainSpec, "config">): Promise<void> {
    await this.#deps.elsewhere.isHere(parseLibvirtConfig(config).uuid);
  }

  /** Returns the disks that this VM has left here, but not those of another VM with its UUID. */
  async oldDisksOf({ id, config }: DomainSpec): Promise<string[] | undefined> {
    const { elsewhere, folderOf } = this.#deps;
    const hasRunHere = (await folderOf(id).domain())?.mode === "boot";
    return hasRunHere ? elsewhere.oldDisksOf(parseLibvirtConfig(config).uuid) : undefined;
  }

  async forgetStay(spec: DomainSpec): Promise<void> {
    const oldDisks = await this.oldDisksOf(spec);
    if (oldDisks === undefined) return;
    const { uuid } = parseLibvirtConfig(spec.config);
    await this.#deps.definitions.forgetStay(uuid, [...pathsOf(spec), ...oldDisks]);
  }

  async arrives(spec: DomainSpec): Promise<void> {
    const { elsewhere, definitions, folderOf } = this.#deps;
    const { uuid } = parseLibvirtConfig(spec.config);
    await definitions.makeWay(spec, await this.oldDisksOf(spec));
    // The adapter needs this folder to find the VM after libvirt has started it.
    await folderOf(spec.id).create(spec.id, bootedFile(spec));
    await definitions.give(spec, { isNew: true });
    await elsewhere.isHere(uuid);
  }
}
