/** Implements the methods that the control process calls: see `ipc/data-side.ts`. */

import type { Testimony } from "../../protocol/recovery.ts";
import { isOffState, unpacked } from "../../protocol/travelling-state.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import type { ToldMove } from "../../storage/metadata/forecast-repository.ts";
import type { Metadata } from "../../storage/metadata/metadata.ts";
import type { DomainRecord, VbdRecord } from "../../storage/metadata/records.ts";
import type {
  BandwidthRule,
  CreateParams,
  HopReport,
  MigrateOptions,
  MigrationSummary,
  PlanVbd,
  SetParams,
  VerifyReport,
} from "../contract/api.ts";
import { NodeError } from "../errors/errors.ts";
import { refusalOf } from "../errors/peer-words.ts";
import { type Hypervisor, isOff } from "../hypervisors/hypervisor.ts";
import { isMachineOpen, machinesOf, withMachine } from "../hypervisors/qemu/new-machine.ts";
import type {
  AdoptionWord,
  Candidate,
  ChangedDomain,
  DataSide,
  Deed,
  DomainLook,
  Foretold,
  Heard,
  HostDifference,
  LeftOver,
  LookedAt,
  Needy,
  Outrun,
  PlannedProbe,
  Probe,
  ProtectionWish,
  ReleasedHere,
  Resize,
  VbdLanes,
  VbdPart,
  Way,
  WholeLook,
} from "../ipc/data-side.ts";
import type { HeldPoints } from "../ipc/held-points.ts";
import type { DialBackNetwork } from "../network/dial-back.ts";
import type { FaultPoints } from "../system/fault-points.ts";
import { type ProcessUsage, processUsage } from "../system/process-usage.ts";
import { untilAborted } from "../system/turns.ts";
import { changeDomain } from "./domains/change-domain.ts";
import { type CopiesParts, examineCopies } from "./domains/copies.ts";
import { fullDisksOf, fullPathsOf } from "./domains/full-disks.ts";
import type { HostDomains } from "./domains/host-domains.ts";
import { LackingBlocks } from "./domains/lacking-blocks.ts";
import { leftOverOf, removeLeftOver } from "./domains/left-over.ts";
import { releaseDomain } from "./domains/release.ts";
import { resizeVbd } from "./domains/resize-vbd.ts";
import type { Couriers } from "./export/couriers.ts";
import type { Forecasts } from "./forecast/forecasts.ts";
import type { Migrations } from "./migration/migrations.ts";
import { VbdMaps } from "./plan/vbd-maps.ts";
import { planVbds } from "./plan/vbd-plans.ts";
import type { DomainRecovery } from "./recovery/domain-recovery.ts";
import type { IncomingPoints } from "./replication/incoming-points.ts";
import type { Protections } from "./replication/protections.ts";
import type { ReceptionRoom } from "./transfer/reception-room.ts";

export type DataServiceParts = CopiesParts & {
  metadata: Metadata;
  qemuExecutable: string;
  hypervisors: ReadonlyMap<string, Hypervisor>;
  domains: HostDomains;
  forecasts: Forecasts;
  migrations: Migrations;
  protections: Protections;
  points: IncomingPoints;
  courier: Couriers;
  recovery: DomainRecovery;
  room: Pick<ReceptionRoom, "freeMemoryBytes">;
  network: Pick<DialBackNetwork, "dialBack">;
  faults: FaultPoints;
  progress(domain: string, progress: MigrationSummary): void;
  /** Called when a guest has ended and its record does not say so yet. */
  ended(domain: string): void;
  stop(): Promise<void>;
};

const LAST_POINTS_MS = 15_000;

export class DataService implements Omit<DataSide, "backups" | "trials"> {
  readonly #parts: DataServiceParts;
  readonly #maps: VbdMaps;
  readonly #lacking: LackingBlocks;

  constructor(parts: DataServiceParts) {
    this.#parts = parts;
    this.#maps = new VbdMaps(parts);
    this.#lacking = new LackingBlocks(parts);
  }

  get courier(): Couriers {
    return this.#parts.courier;
  }

  /** Creates and starts a domain; one of libvirt stays off if it is. `notes` tell the user what differs from the request. */
  async create(params: CreateParams): Promise<{ record: DomainRecord; notes: readonly string[] }> {
    const notes: string[] = [];
    const record = await this.#parts.domains.create(params, (text) => void notes.push(text));
    return { record, notes };
  }

  async machines(config = ""): Promise<readonly string[]> {
    if (!isMachineOpen(config)) return [];
    return machinesOf(this.#parts.qemuExecutable);
  }

  async withMachine(config: string, machines: Parameters<typeof withMachine>[1]): Promise<string> {
    return withMachine(config, machines);
  }

  async start(query: string): Promise<DomainRecord> {
    const { id, state } = await this.#idle(query);
    const start = (): Promise<DomainRecord> => this.#parts.domains.start(query);
    // A domain that is off may still be sending its last point to another host. Abort that before the start.
    return isOffState(state) ? this.#withoutPoints(id, start) : start();
  }

  async halt(query: string, options: { isDrain?: boolean } = {}): Promise<DomainRecord> {
    await this.#idle(query);
    const { id } = await this.#there(query);
    const record = await this.#withoutPoints(id, () => this.#parts.domains.stop(query, options));
    await this.#parts.migrations.recheck(record.id);
    // This host may shut down next, so give the domain's copies some time to get their last point.
    const last = options.isDrain ? this.#parts.protections.catchUp(id) : Promise.resolve();
    await untilAborted(last, AbortSignal.timeout(LAST_POINTS_MS)).catch(() => undefined);
    return record;
  }

  async destroy(query: string): Promise<DomainRecord> {
    const { id } = await this.#idle(query);
    const record = await this.#withoutPoints(id, () => this.#parts.domains.destroy(query));
    await this.#parts.migrations.recheck(record.id);
    return record;
  }

  /**
   * Removes what this host has of a domain. Returns the files that it did not delete, because Sojourn did not create
   * them. Throws MIGRATION_BUSY, DOMAIN_STATE.
   */
  async purge(id: string): Promise<readonly string[]> {
    const { domains, metadata, points } = this.#parts;
    const record = await metadata.domains.get(id);
    if (record === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query: id });
    const purge = async (): Promise<readonly string[]> => domains.purge(await this.#settled(id));
    return this.#withoutPoints(id, () =>
      points.without(id, () => this.#parts.protections.removing(id, () => domains.promptly(record, purge))),
    );
  }

  async release(id: string): Promise<ReleasedHere> {
    const { domains } = this.#parts;
    const record = await domains.mine(id);
    const release = async (): Promise<ReleasedHere> => {
      await domains.mine(id);
      return releaseDomain(this.#parts, await this.#settled(id));
    };
    return this.#withoutPoints(id, () =>
      this.#parts.protections.removing(id, () => domains.promptly(record, release)),
    );
  }

  /**
   * Returns the domain's record. Throws DOMAIN_UNKNOWN, or MIGRATION_BUSY while a migration still needs the domain.
   */
  async #settled(id: string): Promise<DomainRecord> {
    const { migrations, metadata } = this.#parts;
    const record = await metadata.domains.get(id);
    if (record === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query: id });
    migrations.refuseBusy(record);
    for (const { domain, role, record: entry } of await metadata.journal.list()) {
      if (domain !== id || (role === "destination" && entry.phase === "aborted")) continue;
      // The domain's migration is over, but this host still has to tell the other host how it ended.
      throw new NodeError("MIGRATION_BUSY", { domain: record.name, migration: entry.migration });
    }
    return record;
  }

  async leftOver(): Promise<readonly LeftOver[]> {
    return [...(await leftOverOf(this.#parts)), ...(await this.#parts.points.leftOver())];
  }

  /**
   * Deletes files of the domain that this host keeps but does not use, and returns those that it did not delete,
   * because Sojourn did not create them. Throws MIGRATION_BUSY.
   */
  removeLeftOver(id: string): Promise<readonly string[]> {
    const { domains, migrations, metadata } = this.#parts;
    return domains.exclusive(id, async () => {
      const record = await metadata.domains.get(id);
      if (record !== undefined) migrations.refuseBusy(record);
      await this.#parts.points.removeLeftOver(id);
      return domains.locks.files.run(id, () => removeLeftOver(this.#parts, id));
    });
  }

  /** Enlarges a vbd and returns its new record. Throws MIGRATION_BUSY, USAGE, VBD_DEVICE_SMALL, VBD_RESIZED. */
  async resize(query: string, wish: Resize): Promise<VbdRecord> {
    const { domains, migrations, metadata } = this.#parts;
    const known = await domains.mine(query);
    const resize = async (): Promise<VbdRecord> => {
      const record = await domains.mine(known.id);
      migrations.refuseBusy(record);
      return resizeVbd({ domains, metadata }, record, wish);
    };
    return this.#withoutPoints(known.id, () => domains.promptly(known, resize));
  }

  async change(wish: SetParams): Promise<ChangedDomain> {
    const { domains } = this.#parts;
    const known = await domains.mine(wish.domain);
    const change = async (): Promise<ChangedDomain> => {
      await domains.mine(known.id);
      return changeDomain(this.#parts, await this.#settled(known.id), wish);
    };
    return this.#withoutPoints(known.id, () => domains.promptly(known, change));
  }

  /** The domain's record with the present sizes of its vbds. Throws VBD_RESIZED. */
  async fitting(query: string): Promise<DomainRecord> {
    const { domains } = this.#parts;
    const known = await domains.mine(query);
    return domains.survey(
      await domains.promptly(known, async () => domains.fit(await domains.mine(known.id))),
    );
  }

  async migrate(
    query: string,
    to: { host: string; name: string },
    options: MigrateOptions & { first?: boolean },
  ): Promise<HopReport> {
    const { domains, migrations, progress } = this.#parts;
    const record = await domains.mine(query);
    const onProgress = (): void => {
      const summary = migrations.summary(record.id);
      if (summary !== undefined) progress(record.id, summary);
    };
    return migrations.migrate(record, to, { ...options, onProgress });
  }

  /**
   * Cancels the domain's migration. Returns its id once it is certain that the domain stays here; undefined if the
   * domain had no migration.
   */
  cancel(id: string): Promise<string | undefined> {
    return this.#parts.migrations.cancel(id, "cancelled by the operator");
  }

  limitBandwidth(id: string, rules: readonly BandwidthRule[]): Promise<string | undefined> {
    return this.#parts.migrations.limitBandwidth(id, rules);
  }

  protect(query: string, wish: ProtectionWish): Promise<DomainRecord> {
    return this.#parts.protections.protect(query, wish);
  }

  async outrun(query: string, wish: ProtectionWish): Promise<Outrun | undefined> {
    return this.#parts.forecasts.outrun(await this.#parts.domains.mine(query), wish);
  }

  unprotect(query: string, host?: string): Promise<readonly string[]> {
    return this.#parts.protections.unprotect(query, host);
  }

  heldPoints(id: string): Promise<HeldPoints> {
    return this.#parts.points.held(id);
  }

  async verify(query: string): Promise<VerifyReport> {
    const record = await this.#there(query);
    const hypervisor = this.#parts.domains.hypervisor(record.hypervisor);
    if (hypervisor.selfCheck === undefined) {
      throw new NodeError("USAGE", { reason: `a ${record.hypervisor} domain has no self-check` });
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
   * Returns why a domain that was handed over does not run or lacks blocks. Also works if this host has only a
   * migration's record of the domain.
   */
  async problemOf(id: string): Promise<string | undefined> {
    return this.#parts.migrations.problemOf(id);
  }

  async lookAtAll(asked: readonly LookedAt[]): Promise<(WholeLook | undefined)[]> {
    // Ask for all at once: Xen then lists its domains only once.
    const looking = asked.map(({ record, guest = false }) =>
      this.#lookAt(record, { guest }).catch(() => undefined),
    );
    const looks: (WholeLook | undefined)[] = [];
    for (const [index, look] of (await Promise.all(looking)).entries()) {
      const { record, generations } = asked[index]!;
      // Count the lacking blocks of one domain at a time, because a domain's log of writes may take many megabytes.
      const lacking = look && (await this.#lacking.of(record, generations).catch(() => []));
      looks.push(lacking && { ...look, lacking });
    }
    return looks;
  }

  /** Returns what this process knows of a domain: the state of its guest, full disks, migrations and exports. */
  async #lookAt(record: DomainRecord, options: { guest: boolean }): Promise<DomainLook> {
    const { domains, migrations, protections } = this.#parts;
    const { id } = record;
    const protection = protections.look(id);
    const hypervisor = domains.hypervisor(record.hypervisor);
    const status = await hypervisor.status(id);
    const fullDisks = await fullDisksOf(record, { domains, status });
    const { endsAtReboot } = status;
    const wasOn = record.state === "running" || record.state === "suspended";
    // Some guests end without an event. Record the end now, so that other hosts do not show the domain as running.
    if (isOff(status.state) && wasOn) this.#parts.ended(id);
    // A guest that reboots counts as running, also while its hypervisor's process is replaced for that.
    const state = status.isRebooting && wasOn ? "running" : status.state;
    const isFull = fullDisks.length > 0;
    const detail = isFull
      ? `waits for space on ${fullPathsOf(fullDisks)}`
      : (status.detail ?? migrations.problemOf(id));
    const outgoing = migrations.summary(id);
    const incoming = migrations.incoming(id)?.phase;
    const attachment = domains.vbds.attachment(id);
    const untrusted = attachment?.untrusted().find((reason) => reason !== undefined);
    const isAsked = options.guest && state !== "shutoff";
    const guest = isAsked ? await hypervisor.inspect(id).catch(() => undefined) : undefined;
    return {
      hypervisorState: state,
      ...(detail === undefined ? {} : { detail }),
      ...(isFull && { fullDisks }),
      ...(guest === undefined ? {} : { guest }),
      ...(outgoing === undefined ? {} : { outgoing }),
      ...(incoming === undefined ? {} : { incoming }),
      ...(protection.length > 0 && { protection }),
      ...(untrusted === undefined ? {} : { untrusted }),
      ...(endsAtReboot && { endsAtReboot }),
      ...(attachment === undefined
        ? {}
        : { attachment: attachment.way, uris: await domains.vbds.readersUris(record) }),
    };
  }

  // The next methods are for `recover`: see `DomainRecovery`.

  /** Finds a domain by id or name, also one that a migration brought here but that never ran here. */
  findAny(query: string): ReturnType<DomainRecovery["find"]> {
    return this.#parts.recovery.find(query);
  }

  testify(id: string): Promise<Testimony> {
    return this.#parts.recovery.testify(id);
  }

  carryOut(id: string, heard: Heard): Promise<Deed> {
    return this.#parts.recovery.carryOut(id, heard);
  }

  carryOutAlone(id: string): Promise<Deed> {
    return this.#parts.recovery.carryOutAlone(id);
  }

  adopt(id: string, word: AdoptionWord): Promise<{ did: string }> {
    return this.#parts.recovery.adopt(id, word);
  }

  async freeMemory(hypervisor: string): Promise<number | undefined> {
    return this.#parts.room.freeMemoryBytes(this.#parts.domains.hypervisor(hypervisor));
  }

  /** Answers another host that asks whether its domain could migrate here. */
  async probe(candidate: Candidate & { source: string }): Promise<Probe> {
    try {
      const { domain, state } = unpacked(candidate.domain);
      const hypervisor = this.#parts.domains.hypervisorFor(domain);
      const wish = { ...candidate, domain, isOff: isOffState(state), hypervisor };
      await this.#parts.points.refuseToLose(domain);
      const { copies } = await examineCopies(this.#parts, wish);
      return { copies };
    } catch (error) {
      return { refusal: refusalOf(error).reason };
    }
  }

  async needs(id: string): Promise<string | undefined> {
    const record = await this.#parts.domains.mine(id);
    const hypervisor = this.#parts.domains.hypervisor(record.hypervisor);
    const { state } = await hypervisor.status(record.id);
    return state === "running" ? hypervisor.compatibility?.needs(record.id) : undefined;
  }

  async differences({ domain, needs }: Needy): Promise<readonly HostDifference[]> {
    const hypervisor = this.#parts.domains.hypervisorFor(domain);
    return (await hypervisor.compatibility?.differences(domain, needs)) ?? [];
  }

  plan(query: string, probes: readonly PlannedProbe[]): Promise<(readonly PlanVbd[])[]> {
    return planVbds(this.#parts, query, probes);
  }

  async forecast(query: string, ways: readonly Way[]): Promise<Foretold[]> {
    const { domains, forecasts } = this.#parts;
    const record = await domains.mine(query);
    void forecasts.watch(record, () =>
      domains.exclusive(record.id, async () => {
        const attachment = domains.vbds.attachment(record.id);
        if (attachment === undefined) throw new Error("the domain is off");
        await attachment.harvest();
        return attachment.written().reduce((sum, { population }) => sum + population * BLOCK_SIZE_BYTES, 0);
      }),
    );
    return forecasts.ofWays(record, ways);
  }

  movesTo(host: string): Promise<readonly ToldMove[]> {
    return this.#parts.forecasts.movesTo(host);
  }

  learnMoves(host: string, moves: readonly ToldMove[]): Promise<void> {
    return this.#parts.forecasts.learnMoves(host, moves);
  }

  measureLink(host: string): Promise<string | undefined> {
    return this.#parts.forecasts.measureLink(host);
  }

  /**
   * Returns how many blocks a replica of each of these generations lacks; undefined if that is not known. Only the
   * host that owns the domain can tell.
   */
  async lacking(id: string, generations: readonly number[]): Promise<(number | undefined)[]> {
    return this.#lacking.of(await this.#parts.domains.mine(id), generations);
  }

  vbdMap(query: string, part: VbdPart): Promise<VbdLanes> {
    return this.#maps.map(query, part);
  }

  /** Connects to another host at its request, because that host cannot connect to this one. */
  dialBack(address: string, nonce: string): Promise<void> {
    return this.#parts.network.dialBack(address, nonce);
  }

  async usage(): Promise<ProcessUsage> {
    return processUsage();
  }

  armFault(spec: string): void {
    this.#parts.faults.arm(spec);
  }

  async stop(): Promise<void> {
    await this.#parts.stop();
  }

  /**
   * Returns the record of a domain that has a guest. Throws DOMAIN_STATE if it has none: the hypervisor's own error
   * would name an id that the user has not typed.
   */
  async #there(query: string): Promise<DomainRecord> {
    const { domains } = this.#parts;
    const record = await domains.mine(query);
    const { state } = await domains.hypervisor(record.hypervisor).status(record.id);
    if (state !== "shutoff") return record;
    throw new NodeError("DOMAIN_STATE", { domain: record.name, state, wanted: "running" });
  }

  /** Stops the point or export of the domain that is in progress, and starts no new one until `work` has ended. */
  #withoutPoints<T>(id: string, work: () => Promise<T>): Promise<T> {
    return this.courier.without(id, () => this.#parts.protections.without(id, work));
  }

  /** Returns the domain's record. Throws MIGRATION_BUSY if a migration of the domain has begun. */
  async #idle(query: string): Promise<DomainRecord> {
    const record = await this.#parts.domains.mine(query);
    this.#parts.migrations.refuseBusy(record);
    return record;
  }
}
