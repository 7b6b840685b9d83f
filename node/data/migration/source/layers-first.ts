/** Sends a VM's layers to the destination before its migration begins. The guest runs on undisturbed meanwhile. */

import { messageOf } from "../../../../protocol/errors.ts";
import { diskLayersOf } from "../../../../protocol/layers.ts";
import { isOffState } from "../../../../protocol/travelling-state.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import type { BandwidthRule, HopReport, MigrationSummary } from "../../../contract/api.ts";
import { NodeError } from "../../../errors/errors.ts";
import { TAKES_NO_LAYERS, wordsOf } from "../../../errors/peer-words.ts";
import { dataBytesOf } from "../../../hypervisors/kernel/data-bytes.ts";
import type { HostDomains } from "../../domains/host-domains.ts";
import { type LayerProgress, type OutgoingLayersDeps, sendLayers } from "../../layers/outgoing-layers.ts";
import { RateLimiter } from "../../transfer/rate-limiter.ts";
import type { MigrationPlace } from "../migration-place.ts";

export type LayersFirstDeps = OutgoingLayersDeps & {
  hostName: string;
  domains: HostDomains;
  link: { bandwidthMaxBytesPerSecond?: number | undefined };
};

const PROGRESS_EVERY_MS = 250;

export class LayersFirst {
  /** True if the destination has an earlier version. It takes the VM only if it has the CDs and kernels itself. */
  isTooOld = false;
  /** What was sent, for the migration's report; undefined if the destination had all layers. */
  report: HopReport["layers"];
  readonly place: MigrationPlace;
  readonly #deps: LayersFirstDeps;
  readonly #limiter: RateLimiter;
  readonly #beganMs: number;
  #progress: LayerProgress | undefined;
  #toldMs = 0;

  constructor(deps: LayersFirstDeps, place: MigrationPlace) {
    this.#deps = deps;
    this.place = place;
    const { bandwidthMaxBytesPerSecond: bytesPerSecond } = deps.link;
    const rules = place.record.bandwidth ?? (bytesPerSecond === undefined ? [] : [{ bytesPerSecond }]);
    this.#limiter = new RateLimiter(deps.clock, rules);
    this.#beganMs = deps.clock.nowMs();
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
    const refused = (cause: string, reason: string): Error =>
      new NodeError("MIGRATION_REFUSED", { domain, host, to, cause, reason });
    if (outcome.kind === "refused") throw refused(outcome.code, wordsOf(to, outcome.reason));
    if (outcome.kind === "too-old" && diskLayersOf(record).length > 0)
      throw refused("PEER_VERSION", TAKES_NO_LAYERS);
    this.isTooOld = outcome.kind === "too-old";
    if (outcome.kind === "there" && outcome.sentBytes > 0)
      this.report = { bytesSent: outcome.sentBytes, durationMs: clock.nowMs() - this.#beganMs };
  }

  /** Call this when the daemon stops. The next migration goes on with the layers where this one has ended. */
  stop(): void {
    const facts = { domain: this.place.names.domain, host: this.#deps.hostName };
    this.place.takeOff(new NodeError("MIGRATION_FAILED", { ...facts, reason: "the daemon was stopped" }));
  }

  limitBandwidth(rules: readonly BandwidthRule[]): void {
    this.#limiter.change(rules);
  }

  summary(): MigrationSummary {
    const { totalBytes = 0, doneBytes = 0, sentBytes = 0, isConnected = false } = this.#progress ?? {};
    const seconds = (this.#deps.clock.nowMs() - this.#beganMs) / 1000;
    return {
      phase: totalBytes === 0 ? "negotiating" : "layers",
      connected: isConnected,
      migration: this.place.record.migration,
      fromName: this.#deps.hostName,
      toName: this.place.names.to,
      iteration: 0,
      sentBytes: doneBytes,
      ...(totalBytes > 0 && { totalBytes }),
      memoryBytes: 0,
      remainingBlocks: 0,
      rateBytesPerSecond: seconds > 0 ? sentBytes / seconds : 0,
      dirtyRateBytesPerSecond: 0,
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
