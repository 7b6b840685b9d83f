/** Sends a VM's layers to the destination before its migration begins. The guest runs on undisturbed meanwhile. */

import { messageOf } from "../../../../protocol/errors.ts";
import { isOffState } from "../../../../protocol/travelling-state.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import type { BandwidthRule, HopReport, MigrationSummary } from "../../../contract/api.ts";
import { NodeError } from "../../../errors/errors.ts";
import { wordsOf } from "../../../errors/peer-words.ts";
import { dataBytesOf } from "../../../hypervisors/kernel/data-bytes.ts";
import type { DataDeps } from "../../deps.ts";
import type { HostDomains } from "../../domains/host-domains.ts";
import { type LayerProgress, type OutgoingLayersDeps, sendLayers } from "../../layers/outgoing-layers.ts";
import { RateLimiter } from "../../transfer/rate-limiter.ts";
import type { MigrationPlace } from "../migration-place.ts";

export type LayersFirstDeps = OutgoingLayersDeps &
  DataDeps<"hostName" | "clock"> & {
    domains: HostDomains;
    link: { bandwidthMaxBytesPerSecond?: number | undefined };
  };

const PROGRESS_EVERY_MS = 250;

export class LayersFirst {
  readonly place: MigrationPlace;
  /** What was sent, for the migration's report; undefined if the destination had all layers. */
  report: HopReport["layers"];
  readonly #deps: LayersFirstDeps;
  readonly #beganMs: number;
  readonly #limiter: RateLimiter;
  #progress: LayerProgress | undefined;
  #toldMs = 0;

  constructor(deps: LayersFirstDeps, place: MigrationPlace) {
    this.place = place;
    this.#deps = deps;
    this.#beganMs = deps.clock.nowMs();
    const { bandwidthMaxBytesPerSecond: bytesPerSecond } = deps.link;
    const rules = place.record.bandwidth ?? (bytesPerSecond === undefined ? [] : [{ bytesPerSecond }]);
    this.#limiter = new RateLimiter(deps.clock, rules);
  }

  /** Call this when the daemon stops. The next migration goes on where this one has ended. */
  stop(): void {
    const facts = { domain: this.place.names.domain, host: this.#deps.hostName };
    this.place.takeOff(new NodeError("MIGRATION_FAILED", { ...facts, reason: "the daemon was stopped" }));
  }

  limitBandwidth(rules: readonly BandwidthRule[]): void {
    this.#limiter.change(rules);
  }

  /**
   * Resolves when the destination has the layers. `linkChanged` is called when the link is lost or is back. Throws
   * MIGRATION_REFUSED, MIGRATION_FAILED, LAYER_DAMAGED, and the error that took the migration off the queue.
   */
  async send(record: DomainRecord, linkChanged: () => void): Promise<void> {
    const { domains, hostName: host, clock } = this.#deps;
    const place = this.place;
    const { domain, to } = place.names;
    const files = await domains.vbds.filesOf(record);
    const outcome = await sendLayers(this.#deps, {
      domain: domains.describe(record),
      host: place.record.destination,
      signal: place.signal,
      limiter: this.#limiter,
      migration: {
        generation: record.generation,
        bytesNeeded: await dataBytesOf(files),
        isOff: isOffState(record.state),
      },
      onProgress: (progress) => this.#see(progress, linkChanged),
    }).catch((error: unknown) => {
      if (error instanceof NodeError && error.code === "LAYER_DAMAGED") throw error;
      const reason = `its base images, CDs or kernels could not be sent: ${messageOf(error)}`;
      throw place.offWith ?? new NodeError("MIGRATION_FAILED", { domain, host, reason }, { cause: error });
    });
    if (outcome.kind === "refused") {
      const reason = wordsOf(to, outcome.reason);
      throw new NodeError("MIGRATION_REFUSED", { domain, host, to, cause: outcome.code, reason });
    }
    if (outcome.sentBytes > 0)
      this.report = { bytesSent: outcome.sentBytes, durationMs: clock.nowMs() - this.#beganMs };
  }

  summary(): MigrationSummary {
    const { totalBytes = 0, doneBytes = 0, sentBytes = 0, isConnected = false } = this.#progress ?? {};
    const seconds = (this.#deps.clock.nowMs() - this.#beganMs) / 1000;
    return {
      migration: this.place.record.migration,
      fromName: this.#deps.hostName,
      toName: this.place.names.to,
      iteration: 0,
      memoryBytes: 0,
      remainingBlocks: 0,
      dirtyRateBytesPerSecond: 0,
      phase: totalBytes === 0 ? "negotiating" : "layers",
      connected: isConnected,
      sentBytes: doneBytes,
      ...(totalBytes > 0 && { totalBytes }),
      rateBytesPerSecond: seconds > 0 ? sentBytes / seconds : 0,
    };
  }

  #see(progress: LayerProgress, linkChanged: () => void): void {
    const isNews = progress.isConnected !== this.#progress?.isConnected;
    this.#progress = progress;
    this.place.isResting = !progress.isConnected;
    if (isNews) linkChanged();
    const nowMs = this.#deps.clock.nowMs();
    if (!isNews && nowMs - this.#toldMs < PROGRESS_EVERY_MS) return;
    this.#toldMs = nowMs;
    this.place.tell();
  }
}
