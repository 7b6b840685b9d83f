import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { untilAborted } from "../../../storage/queues.ts";
import type { CreateParams, SetParams, VerifyReport } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { CpuOffer, Hypervisor } from "../../hypervisors/hypervisor.ts";
import { isMachineOpen, machinesOf, withBalloon, withMachine } from "../../hypervisors/qemu/new-machine.ts";
import type {
  ChangedDomain,
  DomainSide,
  LeftOver,
  Purged,
  ReleasedHere,
  Resize,
} from "../../ipc/data-side.ts";
import { replacedBlocks } from "../check/kept-blocks.ts";
import { changeDomain } from "../domains/changes/change-domain.ts";
import { releaseDomain } from "../domains/changes/release.ts";
import { resizeVbd } from "../domains/changes/resize-vbd.ts";
import { leftOverOf } from "../domains/copies/left-over.ts";
import { filesIn, type LeftOverItem, removeItems } from "../domains/copies/left-over-items.ts";
import type { PurgeDeps } from "../domains/copies/purge.ts";
import { hasGuestEnded } from "../domains/guests/guest-end.ts";
import type { GuestStarts } from "../domains/guests/guest-start.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { Migrations } from "../migration/migrations.ts";
import type { IncomingPoints } from "../replicas/incoming-points.ts";
import type { Replication } from "../replication/replication.ts";
import { replacedStates } from "../restore/replaced-states.ts";

export type DomainServiceDeps = PurgeDeps & {
  self: string;
  metadata: Metadata;
  domains: HostDomains;
  migrations: Migrations;
  replication: Replication;
  points: IncomingPoints;
  starts: Pick<GuestStarts, "changed">;
  hypervisors: ReadonlyMap<string, Hypervisor>;
  qemuExecutable: string;
};

/** How long `drain` waits for the last recovery points of a VM that it has shut down. */
const LAST_POINTS_MS = 15_000;

export class DomainService implements DomainSide {
  readonly #deps: DomainServiceDeps;

  constructor(deps: DomainServiceDeps) {
    this.#deps = deps;
  }

  /**
   * Creates and starts a VM; a libvirt VM that is off stays off. `notes` tell the user what differs from the request.
   */
  async create(params: CreateParams): Promise<{ record: DomainRecord; notes: readonly string[] }> {
    const notes: string[] = [];
    const record = await this.#deps.domains.create(params, (text) => void notes.push(text));
    return { record, notes };
  }

  async machines(config = ""): Promise<readonly string[]> {
    if (!isMachineOpen(config)) return [];
    return machinesOf(this.#deps.qemuExecutable);
  }

  async withMachine(config: string, machines: Parameters<typeof withMachine>[1]): Promise<string> {
    return withMachine(config, machines);
  }

  async withBalloon(config: string): Promise<string> {
    return withBalloon(config);
  }

  async backupChanged(domain: string): Promise<void> {
    this.#deps.starts.changed(domain);
  }

  start(query: string, options?: { isUnattended: boolean }): Promise<DomainRecord> {
    return this.#deps.domains.start(query, options);
  }

  async halt(query: string, options: { isDrain?: boolean } = {}): Promise<DomainRecord> {
    const { domains } = this.#deps;
    domains.jobs.refuse(await domains.mine(query), "shutdown");
    const { id } = await this.#there(query);
    const record = await domains.stop(query, options);
    await this.#deps.migrations.recheck(record.id);
    // This host may shut down next, so give the VM's copies some time to get their last point.
    const last = options.isDrain ? this.#deps.replication.catchUp(id) : Promise.resolve();
    await untilAborted(last, AbortSignal.timeout(LAST_POINTS_MS)).catch(() => undefined);
    return record;
  }

  async hasEnded(query: string): Promise<boolean> {
    const { domains } = this.#deps;
    const { id, hypervisor } = await domains.mine(query);
    return hasGuestEnded(domains.hypervisor(hypervisor), id);
  }

  async destroy(query: string): Promise<DomainRecord> {
    const { domains } = this.#deps;
    const record = await domains.jobs.run(await domains.mine(query), "destroy", () => domains.destroy(query));
    await this.#deps.migrations.recheck(record.id);
    return record;
  }

  /**
   * Removes what this host has of a VM. Returns the files that it did not delete, because Sojourn did not create them.
   * Throws MIGRATION_BUSY, DOMAIN_STATE.
   */
  async purge(id: string): Promise<readonly string[]> {
    const { domains, replication } = this.#deps;
    return domains.jobs.run(await this.#settled(id), "purge", () =>
      replication.removing(id, async () => domains.purge(await this.#withPresentDisks(id))),
    );
  }

  release(id: string): Promise<ReleasedHere> {
    const { domains, replication } = this.#deps;
    return this.#change(id, (record) => {
      domains.refuseHalfRestored(record);
      return replication.removing(id, async () => releaseDomain(this.#deps, await this.#settled(id)));
    });
  }

  /** Returns the VM's record. Throws DOMAIN_UNKNOWN, or MIGRATION_BUSY while a migration still needs the VM. */
  async #settled(id: string): Promise<DomainRecord> {
    const { domains, metadata } = this.#deps;
    const record = await metadata.domains.get(id);
    if (record === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query: id });
    await domains.jobs.refuseUnsettled(record);
    return record;
  }

  /** Like `#settled`. A disk that libvirt has detached from a VM of this host is no longer that VM's to delete. */
  async #withPresentDisks(id: string): Promise<DomainRecord> {
    const { domains, self } = this.#deps;
    const record = await this.#settled(id);
    // Ignore the error: a VM whose disks cannot be taken over must still be removable, and the gate guards its files.
    return record.owner === self
      ? domains.disks.follow(record, { isHurried: true }).catch(() => record)
      : record;
  }

  async leftOver(): Promise<readonly LeftOver[]> {
    return filesIn(await this.#leftOverItems());
  }

  /** Deletes the files of the VM that `leftOver` lists now. Throws MIGRATION_BUSY. */
  async removeLeftOver(id: string): Promise<Purged> {
    const { domains, metadata } = this.#deps;
    return domains.jobs.run((await metadata.domains.get(id)) ?? { id }, "upkeep", async () =>
      removeItems(await this.#leftOverItems(), id),
    );
  }

  async #leftOverItems(): Promise<LeftOverItem[]> {
    const { domains, points } = this.#deps;
    const copies = await leftOverOf(this.#deps);
    const givenUp = copies.filter(({ kind }) => kind === "unknown-vm").map(({ domain }) => domain);
    return [
      ...copies.map((item) => ({ ...item, remove: () => domains.locks.files.run(item.domain, item.remove) })),
      ...(await points.leftOver()),
      ...(await domains.layers.leftOver(givenUp)),
      ...(await replacedStates(this.#deps)),
      ...(await replacedBlocks(this.#deps)),
    ];
  }

  /** Enlarges a disk and returns its new record. Throws MIGRATION_BUSY, USAGE, VBD_DEVICE_SMALL, VBD_RESIZED. */
  resize(query: string, request: Resize): Promise<VbdRecord> {
    return this.#change(query, (record) => resizeVbd(this.#deps, record, request));
  }

  change(request: SetParams): Promise<ChangedDomain> {
    return this.#change(request.domain, (record) => changeDomain(this.#deps, record, request));
  }

  async cpuOffer(kind: string): Promise<string | undefined> {
    const { domains, hypervisors } = this.#deps;
    return hypervisors.has(kind) ? domains.hypervisor(kind).compatibility?.commonCpu?.offer() : undefined;
  }

  setCommonCpu(id: string, offers: readonly CpuOffer[]): Promise<readonly string[]> {
    return this.#change(id, async (record) => {
      const { compatibility } = this.#deps.domains.hypervisor(record.hypervisor);
      const { settings, notes } = await compatibility!.commonCpu!.choose(record.config, offers);
      if (settings !== undefined) await changeDomain(this.#deps, record, { domain: id, config: settings });
      return notes;
    });
  }

  /** The VM's record with the present sizes of its disks. Throws VBD_RESIZED, HYPERVISOR_IMMOVABLE. */
  async fitting(query: string): Promise<DomainRecord> {
    const { domains } = this.#deps;
    const known = await domains.mine(query);
    const record = await domains.survey(
      await domains.promptly(known, async () => domains.fit(await domains.mine(known.id))),
    );
    if (!domains.jobs.isMoving(record.id))
      await domains.hypervisor(record.hypervisor).compatibility?.refuseBlocked?.(record.id);
    return record;
  }

  async verify(query: string): Promise<VerifyReport> {
    const record = await this.#there(query);
    const hypervisor = this.#deps.domains.hypervisor(record.hypervisor);
    if (hypervisor.selfCheck === undefined) {
      throw new NodeError("USAGE", { reason: `a ${record.hypervisor} VM has no self-check` });
    }
    const startedAt = performance.now();
    const { ok, errors, blocksChecked, pagesChecked, ...detail } = await hypervisor.selfCheck.verify(
      record.id,
    );
    return {
      domain: record.id,
      name: record.name,
      ok,
      errors: errors.length,
      blocksChecked,
      pagesChecked,
      durationMs: performance.now() - startedAt,
      detail: { ...detail, errors },
    };
  }

  /**
   * Returns the record of a VM that has a guest. Throws DOMAIN_STATE if it has none: the hypervisor's own error would
   * name an id that the user has not typed.
   */
  async #there(query: string): Promise<DomainRecord> {
    const { domains } = this.#deps;
    const record = await domains.mine(query);
    const { state } = await domains.hypervisor(record.hypervisor).status(record.id);
    if (state !== "shutoff") return record;
    throw new NodeError("DOMAIN_STATE", { domain: record.name, state, wanted: "running" });
  }

  /** Runs `work` as a `change`, with the record that the VM has when the job's turn has come. */
  async #change<T>(query: string, work: (record: DomainRecord) => Promise<T>): Promise<T> {
    const { domains } = this.#deps;
    return domains.jobs.run(await domains.mine(query), "change", async ({ id }) => {
      const record = await domains.mine(id);
      await domains.jobs.refuseUndecided(record);
      return work(record);
    });
  }
}
