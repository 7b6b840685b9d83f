import { existsSync } from "node:fs";
import { isOffState } from "../../../protocol/travelling-state.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { untilAborted } from "../../../storage/turns.ts";
import type { CreateParams, SetParams, VerifyReport } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import { isMachineOpen, machinesOf, withMachine } from "../../hypervisors/qemu/new-machine.ts";
import type { ChangedDomain, DomainSide, LeftOver, ReleasedHere, Resize } from "../../ipc/data-side.ts";
import { changeDomain } from "../domains/changes/change-domain.ts";
import { releaseDomain } from "../domains/changes/release.ts";
import { resizeVbd } from "../domains/changes/resize-vbd.ts";
import { leftOverOf, removeLeftOver } from "../domains/copies/left-over.ts";
import type { PurgeDeps } from "../domains/copies/purge.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { Seeding } from "../export/seeding.ts";
import type { Migrations } from "../migration/migrations.ts";
import type { IncomingPoints } from "../replication/incoming-points.ts";
import type { Replication } from "../replication/replication.ts";
import { removeReplacedStates, replacedStates } from "../restore/replaced-states.ts";

export type DomainServiceDeps = PurgeDeps & {
  self: string;
  metadata: Metadata;
  domains: HostDomains;
  migrations: Migrations;
  replication: Replication;
  points: IncomingPoints;
  seeding: Seeding;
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

  async start(query: string): Promise<DomainRecord> {
    const { id, state } = await this.#idle(query);
    const start = (): Promise<DomainRecord> => this.#deps.domains.start(query);
    // A VM that is off may still be sending its last point to another host. Abort that before the start.
    return isOffState(state) ? this.#withoutPoints(id, start) : start();
  }

  async halt(query: string, options: { isDrain?: boolean } = {}): Promise<DomainRecord> {
    await this.#idle(query);
    const { id } = await this.#there(query);
    const record = await this.#withoutPoints(id, () => this.#deps.domains.stop(query, options));
    await this.#deps.migrations.recheck(record.id);
    // This host may shut down next, so give the VM's copies some time to get their last point.
    const last = options.isDrain ? this.#deps.replication.catchUp(id) : Promise.resolve();
    await untilAborted(last, AbortSignal.timeout(LAST_POINTS_MS)).catch(() => undefined);
    return record;
  }

  async destroy(query: string): Promise<DomainRecord> {
    const { id } = await this.#idle(query);
    const record = await this.#withoutPoints(id, () => this.#deps.domains.destroy(query));
    await this.#deps.migrations.recheck(record.id);
    return record;
  }

  /**
   * Removes what this host has of a VM. Returns the files that it did not delete, because Sojourn did not create them.
   * Throws MIGRATION_BUSY, DOMAIN_STATE.
   */
  async purge(id: string): Promise<readonly string[]> {
    const { domains, metadata, points } = this.#deps;
    const record = await metadata.domains.get(id);
    if (record === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query: id });
    const purge = async (): Promise<readonly string[]> => domains.purge(await this.#settled(id));
    return this.#withoutPoints(id, () =>
      points.without(id, () => this.#deps.replication.removing(id, () => domains.promptly(record, purge))),
    );
  }

  async release(id: string): Promise<ReleasedHere> {
    const { domains } = this.#deps;
    const record = await domains.mine(id);
    const release = async (): Promise<ReleasedHere> => {
      domains.refuseHalfRestored(await domains.mine(id));
      return releaseDomain(this.#deps, await this.#settled(id));
    };
    return this.#withoutPoints(id, () =>
      this.#deps.replication.removing(id, () => domains.promptly(record, release)),
    );
  }

  /** Returns the VM's record. Throws DOMAIN_UNKNOWN, or MIGRATION_BUSY while a migration still needs the VM. */
  async #settled(id: string): Promise<DomainRecord> {
    const { migrations, metadata } = this.#deps;
    const record = await metadata.domains.get(id);
    if (record === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query: id });
    migrations.refuseBusy(record);
    for (const { domain, role, record: entry } of await metadata.journal.list()) {
      if (domain !== id || (role === "destination" && entry.phase === "aborted")) continue;
      // The VM's migration is over, but this host still has to tell the other host how it ended.
      throw new NodeError("MIGRATION_BUSY", { domain: record.name, migration: entry.migration });
    }
    return record;
  }

  async leftOver(): Promise<readonly LeftOver[]> {
    const { points } = this.#deps;
    return [
      ...(await leftOverOf(this.#deps)),
      ...(await points.leftOver()),
      ...(await this.#deps.domains.layers.leftOver()),
      ...(await replacedStates(this.#deps)),
    ];
  }

  /**
   * Deletes files of the VM that this host keeps but does not use, and returns those that it did not delete, because
   * Sojourn did not create them. Throws MIGRATION_BUSY.
   */
  removeLeftOver(id: string): Promise<readonly string[]> {
    const { domains, migrations, metadata } = this.#deps;
    return domains.exclusive(id, async () => {
      const record = await metadata.domains.get(id);
      if (record !== undefined) migrations.refuseBusy(record);
      await removeReplacedStates(this.#deps.paths, id);
      const left = await this.#deps.points.removeLeftOver(id);
      const files = await domains.locks.files.run(id, () => removeLeftOver(this.#deps, id));
      await domains.layers.removeLeftOver(id);
      return [...left, ...files.filter((path) => existsSync(path))];
    });
  }

  /** Enlarges a disk and returns its new record. Throws MIGRATION_BUSY, USAGE, VBD_DEVICE_SMALL, VBD_RESIZED. */
  async resize(query: string, request: Resize): Promise<VbdRecord> {
    const { domains, migrations, metadata } = this.#deps;
    const known = await domains.mine(query);
    const resize = async (): Promise<VbdRecord> => {
      const record = await domains.mine(known.id);
      migrations.refuseBusy(record);
      return resizeVbd({ domains, metadata }, record, request);
    };
    return this.#withoutPoints(known.id, () => domains.promptly(known, resize));
  }

  async change(request: SetParams): Promise<ChangedDomain> {
    const { domains } = this.#deps;
    const known = await domains.mine(request.domain);
    const change = async (): Promise<ChangedDomain> => {
      await domains.mine(known.id);
      return changeDomain(this.#deps, await this.#settled(known.id), request);
    };
    return this.#withoutPoints(known.id, () => domains.promptly(known, change));
  }

  /** The VM's record with the present sizes of its disks. Throws VBD_RESIZED. */
  async fitting(query: string): Promise<DomainRecord> {
    const { domains } = this.#deps;
    const known = await domains.mine(query);
    return domains.survey(
      await domains.promptly(known, async () => domains.fit(await domains.mine(known.id))),
    );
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

  /** Stops the recovery point or export of the VM that is in progress, and starts no new one until `work` has ended. */
  #withoutPoints<T>(id: string, work: () => Promise<T>): Promise<T> {
    return this.#deps.seeding.without(id, () => this.#deps.replication.without(id, work));
  }

  /** Returns the VM's record. Throws MIGRATION_BUSY if a migration of the VM has begun. */
  async #idle(query: string): Promise<DomainRecord> {
    const record = await this.#deps.domains.mine(query);
    this.#deps.migrations.refuseBusy(record);
    return record;
  }
}
