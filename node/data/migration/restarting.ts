/**
 * The migrations whose guest was too busy, and is being shut down so that it can move while it is off. The control process
 * does that. Meanwhile such a migration is still shown, and can be cancelled.
 */

import type { HopReport, MigrationSummary } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { RestartRequest } from "../../ipc/control-side.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { MigrationPlace } from "./migration-place.ts";
import type { OutgoingMigration } from "./source/outgoing-migration.ts";

export type RestartingDeps = {
  hostName: string;
  domains: Pick<HostDomains, "vbds">;
  restartBusy(request: RestartRequest): Promise<HopReport>;
};

export class Restarting {
  readonly #deps: RestartingDeps;
  readonly #shuttingDown = new Map<string, { summary: MigrationSummary; cancelReason?: string }>();

  constructor(deps: RestartingDeps) {
    this.#deps = deps;
  }

  /** Moves the VM by restarting it, after the migration `live` gave up for `reason`. The report includes both. */
  async run(place: MigrationPlace, live: OutgoingMigration, reason: string): Promise<HopReport> {
    const { domain: id, generation, destination, bandwidth, options } = place.record;
    // Refuse if a disk's file was replaced while the guest ran: the restart would boot from the wrong file.
    this.#deps.domains.vbds.guestFiles(id)?.refuseDisplaced();
    const { memoryPass: _, leftSeconds: __, etaSeconds: ___, ...last } = live.summary()!;
    const entry = { summary: { ...last, phase: "restarting", connected: true } };
    const before = live.figures();
    this.#shuttingDown.set(id, entry);
    place.tell();
    try {
      const report = await this.#deps.restartBusy({
        domain: { id, name: place.names.domain },
        generation,
        to: { host: destination, name: place.names.to },
        options: { ...(bandwidth && { bandwidth }), ...(options.dropPoints === 1 && { dropPoints: true }) },
        reason,
      });
      return {
        ...report,
        ...(before.slowed && { slowed: before.slowed }),
        totalMs: before.totalMs + report.totalMs,
        diskBytesSent: before.diskBytesSent + report.diskBytesSent,
        memoryBytesSent: before.memoryBytesSent,
      };
    } finally {
      if (this.#shuttingDown.get(id) === entry) this.#shuttingDown.delete(id);
    }
  }

  summary(domain: string): MigrationSummary | undefined {
    return this.#shuttingDown.get(domain)?.summary;
  }

  /** Cancels the move and returns its id, if any. The shutdown cannot be undone, so the VM boots here again. */
  cancel(domain: string, reason: string): string | undefined {
    const entry = this.#shuttingDown.get(domain);
    if (entry !== undefined) entry.cancelReason = reason;
    return entry?.summary.migration;
  }

  /** Call this just before a migration of the VM enters the queue. Throws MIGRATION_CANCELLED. */
  end({ id, name }: { id: string; name: string }): void {
    const reason = this.#shuttingDown.get(id)?.cancelReason;
    this.#shuttingDown.delete(id);
    if (reason !== undefined)
      throw new NodeError("MIGRATION_CANCELLED", { domain: name, host: this.#deps.hostName, reason });
  }
}
