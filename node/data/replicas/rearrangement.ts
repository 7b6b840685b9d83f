/**
 * Receives the first recovery point after a VM has got other disks (POINTS.md §22.10). Until that point is
 * complete, the replica keeps its former disks and settings, so a failover still finds a complete VM.
 */

import type { DomainDescription, VbdDescription } from "../../../protocol/messages.ts";
import type { HeldFile } from "../../../storage/files/held-file.ts";
import type { Commit } from "../../../storage/metadata/migration-journal.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import type { Hypervisor } from "../../hypervisors/hypervisor.ts";
import { disksOfOtherForm, nextCopy, replaceCopies } from "../domains/copies/other-forms.ts";
import { forgetFormerNames, type Renames, renamesOf } from "../domains/copies/renamed-copies.ts";
import type { DiskSums } from "../domains/disks/disk-sums.ts";
import { identifiedAsHeld } from "../domains/disks/vbd-identity.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";
import { hasMoreVbds, hasOtherBase, prepareFiles } from "./copy-files.ts";
import type { CopyStateDeps } from "./copy-state.ts";
import type { KeptPoints } from "./kept-points.ts";
import { setAsideBeforePoint } from "./last-states.ts";
import type { SetAsidePoints } from "./set-aside.ts";

export type RearrangementDeps = CopyStateDeps & {
  hostName: string;
  domains: Pick<HostDomains, "hypervisorFor" | "layers">;
  room: ReceptionRoom;
  kept: KeptPoints;
  aside: SetAsidePoints;
};

type Host = RearrangementDeps & { hypervisor: Hypervisor };

type Change = {
  known: DomainRecord;
  domain: DomainDescription;
  replaced: string[];
  renamed: Renames["copies"];
};

export class Rearrangement {
  /** The VM's old record, which stays valid for the replica until the point is complete. */
  readonly former: DomainRecord;
  readonly #host: Host;
  readonly #domain: DomainDescription;
  /** The names of the disks that get a new file in place of their copy. */
  readonly #replaced: readonly string[];
  /** The copies of renamed disks. Their records, undo logs and checksums have the former names until `complete`. */
  readonly #renamed: Renames["copies"];
  #files: readonly VbdRecord[] = [];

  /** Returns undefined if the replica's files fit the VM's disks. */
  static async of(
    deps: RearrangementDeps,
    known: DomainRecord | undefined,
    domain: DomainDescription,
  ): Promise<Rearrangement | undefined> {
    const host = { ...deps, hypervisor: deps.domains.hypervisorFor(domain) };
    if (known === undefined) return undefined;
    const { copies, namesakes } = await renamesOf(host, domain);
    // Two files cannot be written under one name. If a former name is in use again, all these disks get new files.
    const renamed = namesakes.length === 0 ? copies : new Map<string, VbdRecord>();
    const otherForms = (await disksOfOtherForm(host, domain)).map(({ name }) => name);
    const replaced = [...otherForms, ...namesakes, ...copies.keys()].filter((name) => !renamed.has(name));
    const namesOf = ({ vbds }: DomainDescription): string => `${vbds.map(({ name }) => name).sort()}`;
    // libvirt's settings list the disks, so there an older point does not fit a VM with one more disk either.
    const hasAll = host.hypervisor.manager ? namesOf(known) === namesOf(domain) : !hasMoreVbds(known, domain);
    const fits = replaced.length + renamed.size === 0 && hasAll && !hasOtherBase(known, domain);
    return fits ? undefined : new Rearrangement(host, { known, domain, replaced, renamed });
  }

  private constructor(host: Host, { known, domain, replaced, renamed }: Change) {
    this.#host = host;
    this.#domain = domain;
    this.#replaced = replaced;
    this.#renamed = renamed;
    // Use the new description of each disk that stays, because it may have grown.
    const staying = this.#staying();
    this.former = {
      ...known,
      vbds: known.vbds.map((vbd) => staying.find(({ name }) => name === vbd.name) ?? vbd),
    };
  }

  /** The disks that keep their files, under the names that their records have until `complete`. */
  #staying(): VbdDescription[] {
    const staying = this.#domain.vbds.filter(({ name }) => !this.#replaced.includes(name));
    return staying.map((vbd) => ({ ...vbd, name: this.#recordedName(vbd.name) }));
  }

  #recordedName(disk: string): string {
    return this.#renamed.get(disk)?.name ?? disk;
  }

  /** True if the disk's file belongs to the replica's last complete point, and so needs an undo log. */
  overwrites(disk: string): boolean {
    return !this.#replaced.includes(disk) && this.former.vbds.some(({ name }) => name === disk);
  }

  /** Like `prepareFiles`. `files`: where the point is written. `vbds`: those of them that may be recorded already. */
  async prepare(
    beforeGrowth: () => Promise<void>,
  ): Promise<{ files: readonly VbdRecord[]; vbds: VbdRecord[]; created: string[] }> {
    const domain = this.#domain;
    // No undo log leads from the new disks back to the older points.
    await setAsideBeforePoint(this.#host, domain);
    const next: VbdRecord[] = [];
    for (const vbd of domain.vbds)
      if (this.#replaced.includes(vbd.name)) next.push(await nextCopy(this.#host, domain, vbd));
    const { vbds, created } = await prepareFiles(
      this.#host,
      { ...domain, vbds: this.#staying() },
      beforeGrowth,
    );
    this.#files = domain.vbds.map(
      ({ name }) => [...next, ...vbds].find((vbd) => vbd.name === this.#recordedName(name))!,
    );
    return { files: this.#files, vbds, created };
  }

  /** Stores the new disks and `changes`, which make the point durable, in one batch. The files are closed and synced. */
  async complete(
    changes: Commit & { domain: DomainRecord },
    held: readonly HeldFile[],
    diskSums: DiskSums,
  ): Promise<void> {
    const { kept, aside, domains, log } = this.#host;
    const { id } = this.#domain;
    const named = this.#files.map((vbd, index) => ({ ...vbd, name: this.#domain.vbds[index]!.name }));
    await domains.layers.place(this.#domain, named);
    const files = await Promise.all(named.map((vbd) => identifiedAsHeld(vbd, held)));
    const sums = await diskSums.atRest(files.filter(({ name }) => !this.#renamed.has(name)));
    await replaceCopies(
      this.#host,
      files.filter(({ name }) => this.#replaced.includes(name) || this.#renamed.has(name)),
      ({ vbds, vbdsRemoved }) =>
        kept.commit(id, { ...changes, sums, vbds: [...files, ...vbds], vbdsRemoved }),
    );
    await forgetFormerNames(this.#host.paths, this.#renamed);
    const shelved = (await aside.shelves(id)).map(({ domain }) => domain);
    await domains.layers
      .keepOnly(id, [changes.domain, ...shelved])
      .catch((error: unknown) =>
        log.warn("base images that a VM no longer uses could not be deleted", { domain: id, error }),
      );
  }
}
