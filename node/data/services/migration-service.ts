/** Migrates this host's VMs, and tells other hosts whether their VMs could run here. The control process calls it. */

import { maskedHash } from "../../../protocol/layers.ts";
import { isOffState, unpacked } from "../../../protocol/travelling-state.ts";
import type { BandwidthRule, HopReport, MigrateOptions, MigrationSummary } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import { refusalOf } from "../../errors/peer-words.ts";
import type { Candidate, HostDifference, MigrationSide, Needy, Probe } from "../../ipc/data-side.ts";
import type { Checks } from "../check/checks.ts";
import { type CopiesDeps, examineCopies } from "../domains/copies/copies.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { Hooks } from "../hooks/hooks.ts";
import type { Migrations } from "../migration/migrations.ts";
import { movable } from "../migration/source/movable-domain.ts";
import type { IncomingPoints } from "../replicas/incoming-points.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";

export type MigrationServiceDeps = CopiesDeps & {
  domains: HostDomains;
  migrations: Migrations;
  hooks: Pick<Hooks, "whyBroken">;
  checks: Pick<Checks, "doubted">;
  points: IncomingPoints;
  room: Pick<ReceptionRoom, "availableBytes" | "freeMemoryBytes" | "needsOf">;
  progress(domain: string, progress: MigrationSummary): void;
};

export class MigrationService implements MigrationSide {
  readonly #deps: MigrationServiceDeps;

  constructor(deps: MigrationServiceDeps) {
    this.#deps = deps;
  }

  async dialAhead(host: string): Promise<void> {
    this.#deps.migrations.dials.begin(host);
  }

  async migrate(
    query: string,
    to: { host: string; name: string },
    options: MigrateOptions & { first?: boolean },
  ): Promise<HopReport> {
    const { domains, migrations, checks, progress } = this.#deps;
    const record = await domains.mine(query);
    const onProgress = (): void => {
      const summary = migrations.summary(record.id);
      if (summary !== undefined) progress(record.id, summary);
    };
    const report = await migrations.migrate(record, to, { ...options, onProgress });
    // Ask only now: a check may have raised a doubt while the migration waited for its turn.
    const doubted = await checks.doubted(record.id);
    return { ...report, ...(doubted && { doubts: [doubted.note] }) };
  }

  /**
   * Cancels the VM's migration. Returns its id once it is certain that the VM stays here; undefined if the VM had no
   * migration.
   */
  cancel(id: string): Promise<string | undefined> {
    return this.#deps.migrations.cancel(id, "cancelled by the operator");
  }

  limitBandwidth(id: string, rules: readonly BandwidthRule[]): Promise<string | undefined> {
    return this.#deps.migrations.limitBandwidth(id, rules);
  }

  async refuseImmovable(id: string): Promise<void> {
    const { domains, hostName: host } = this.#deps;
    const known = await domains.mine(id);
    await domains.promptly(known, async () => {
      // A VM whose migration has begun has passed the checks, and may be frozen now.
      if (domains.jobs.isMoving(id)) return;
      await movable(this.#deps, await domains.mine(id));
      const reason = await this.whyNoneMoves();
      if (reason !== undefined) throw new NodeError("MIGRATION_FAILED", { domain: known.name, host, reason });
    });
  }

  whyNoneMoves(): Promise<string | undefined> {
    return this.#deps.hooks.whyBroken("pre-migrate");
  }

  spareBytes(): Promise<number> {
    return this.#deps.room.availableBytes();
  }

  async freeMemory({
    hypervisor: kind,
    config,
  }: {
    hypervisor: string;
    config: string;
  }): Promise<number | undefined> {
    const hypervisor = this.#deps.domains.hypervisor(kind);
    const memoryBytes = await this.#deps.room.freeMemoryBytes(hypervisor);
    if (memoryBytes === undefined) return undefined;
    return Math.max(
      0,
      memoryBytes - (hypervisor.compatibility?.overheadBytes?.({ config, memoryBytes }) ?? 0),
    );
  }

  /** Answers another host that asks whether its VM could migrate here. */
  async probe(candidate: Candidate & { source: string }): Promise<Probe> {
    try {
      const { domain: asked, state } = unpacked(candidate.domain);
      const domain = this.#deps.domains.layers.store.unmasked(asked);
      const hypervisor = this.#deps.domains.hypervisorFor(domain);
      const request = { ...candidate, domain, isOff: isOffState(state), hypervisor };
      const { points } = this.#deps;
      await points.refuseToLose(domain, { withNewest: await points.losesNewest(domain) });
      const { copies, need } = await examineCopies(this.#deps, request);
      const layers = (await this.#deps.domains.layers.lackedBy(domain)).map(({ sha256 }) =>
        maskedHash(sha256),
      );
      const room = await this.#deps.room.needsOf(need, hypervisor);
      return { copies, room, ...(layers.length > 0 && { layers }) };
    } catch (error) {
      return { refusal: refusalOf(error).reason };
    }
  }

  async needs(id: string, forceCpu = false): Promise<string | undefined> {
    const record = await this.#deps.domains.mine(id);
    const hypervisor = this.#deps.domains.hypervisor(record.hypervisor);
    const { state } = await hypervisor.status(record.id);
    // Store the layers of the VM's kernel and CDs first, or the other host would warn that it lacks these files. Ignore
    // the error: the migration reports it.
    if (state === "running" && hypervisor.files !== undefined && hypervisor.manager === undefined)
      await this.#deps.domains.survey(record).catch(() => undefined);
    return hypervisor.compatibility?.needs(record, forceCpu);
  }

  async differences({ domain: asked, needs }: Needy): Promise<readonly HostDifference[]> {
    const domain = this.#deps.domains.layers.store.unmasked(asked);
    const hypervisor = this.#deps.domains.hypervisorFor(domain);
    const freeBytes = await this.#deps.room.freeMemoryBytes(hypervisor);
    return (await hypervisor.compatibility?.differences(domain, needs, freeBytes)) ?? [];
  }
}
