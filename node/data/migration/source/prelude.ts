/** The base of what a migration sends before its state machine starts: layers, or a recovery point. */

import type { BandwidthRule, MigrationSummary } from "../../../contract/api.ts";
import { NodeError } from "../../../errors/errors.ts";
import type { DataDeps } from "../../deps.ts";
import { RateLimiter } from "../../transfer/rate-limiter.ts";
import type { MigrationPlace } from "../migration-place.ts";

export type PreludeDeps = DataDeps<"hostName" | "clock"> & {
  link: { bandwidthMaxBytesPerSecond?: number | undefined };
};

export abstract class Prelude {
  readonly place: MigrationPlace;
  protected readonly limiter: RateLimiter;
  readonly #hostName: string;

  constructor({ hostName, clock, link }: PreludeDeps, place: MigrationPlace) {
    this.place = place;
    this.#hostName = hostName;
    const { bandwidthMaxBytesPerSecond: bytesPerSecond } = link;
    const rules = place.record.bandwidth ?? (bytesPerSecond === undefined ? [] : [{ bytesPerSecond }]);
    this.limiter = new RateLimiter(clock, rules);
  }

  abstract summary(): MigrationSummary;

  /** Call this when the daemon stops. The next migration goes on where this one has ended. */
  stop(): void {
    const facts = { domain: this.place.names.domain, host: this.#hostName };
    this.place.takeOff(new NodeError("MIGRATION_FAILED", { ...facts, reason: "the daemon was stopped" }));
  }

  limitBandwidth(rules: readonly BandwidthRule[]): void {
    this.limiter.change(rules);
  }

  protected emptySummary(): Omit<MigrationSummary, "phase" | "connected"> {
    return {
      migration: this.place.record.migration,
      fromName: this.#hostName,
      toName: this.place.names.to,
      iteration: 0,
      sentBytes: 0,
      memoryBytes: 0,
      remainingBlocks: 0,
      rateBytesPerSecond: 0,
      dirtyRateBytesPerSecond: 0,
    };
  }
}
