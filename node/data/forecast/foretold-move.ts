/**
 * The forecast of one migration, at its source. It is made when the migration begins. While the migration runs, the
 * time that is left is calculated anew. At the end the real time is stored, so that later forecasts learn from it.
 */

import { messageOf } from "../../../protocol/errors.ts";
import type { PauseRules } from "../../../protocol/pause-policy.ts";
import type { SourceContext } from "../../../protocol/source.ts";
import type { SourceState, Trip } from "../../../protocol/source-state.ts";
import { isOffState, unpacked } from "../../../protocol/travelling-state.ts";
import type { MoveRecord } from "../../../storage/metadata/forecast-repository.ts";
import type { Forecast, HopReport, Progress } from "../../contract/api.ts";
import type { Clock } from "../../system/clock.ts";
import type { Log } from "../../system/log.ts";
import { type Errand, forecastOf } from "./forecast.ts";
import type { Forecasts } from "./forecasts.ts";
import { type GuestFigures, guestFiguresOf } from "./known-figures.ts";
import { leftBytesOf, MoveMeter, type SentSoFar } from "./move-meter.ts";
import { timeLeftMs } from "./time-left.ts";

/** The phases before the guest is frozen. */
const COPYING: ReadonlySet<SourceState["phase"]> = new Set(["reconciling", "pre-copy", "memory-copy"]);

export type ForetoldMoveDeps = { self: string; clock: Clock; log: Log; forecasts: Forecasts };

export class ForetoldMove {
  readonly meter: MoveMeter;
  readonly #deps: ForetoldMoveDeps;
  readonly #context: SourceContext;
  readonly #bytesPerSecondMax: () => number;
  readonly #pause: (() => PauseRules) | undefined;
  readonly #record: MoveRecord;
  #errand: Errand | undefined;
  #forecast: Forecast | undefined;
  #guest: GuestFigures | undefined;
  /** Resolves when the forecast has been made. */
  #made: Promise<void> = Promise.resolve();

  constructor(
    deps: ForetoldMoveDeps,
    context: SourceContext,
    { bytesPerSecondMax, pause, ...sent }: { bytesPerSecondMax(): number; pause?(): PauseRules } & SentSoFar,
  ) {
    const { migration, domain, destination } = context;
    this.meter = new MoveMeter(deps.clock, sent);
    this.#deps = deps;
    this.#context = context;
    this.#bytesPerSecondMax = bytesPerSecondMax;
    this.#pause = pause;
    this.#record = {
      kind: "move",
      id: migration,
      domain: domain.id,
      hypervisor: domain.hypervisor,
      from: deps.self,
      to: destination,
      atMs: deps.clock.wallMs(),
    };
  }

  /**
   * Call this for a migration that an earlier process of the daemon has begun. It keeps the forecast that was made
   * then.
   */
  async resume(): Promise<void> {
    const begun = await this.#deps.forecasts.begun(this.#record.id);
    this.#forecast = begun?.forecast as Forecast | undefined;
  }

  get #isOff(): boolean {
    return isOffState(unpacked(this.#context.domain).state);
  }

  /** Call this after each step of the migration's state machine. */
  observe(state: SourceState): void {
    this.#harmlessly(() => {
      this.meter.observe(state);
      if (this.#errand !== undefined || !("trip" in state) || state.trip === undefined) return;
      this.#errand = this.#errandOf(state, state.trip);
      this.#made = this.#foretell(this.#errand).catch((error: unknown) => this.#failed(error));
    });
  }

  /** The forecast as it was made when the migration began. */
  get inReport(): Pick<HopReport, "forecast"> {
    return this.#forecast === undefined ? {} : { forecast: this.#forecast };
  }

  progress(state: SourceState): Pick<Progress, "forecast" | "leftSeconds"> {
    const leftMs = this.#harmlessly(() => this.#leftMs(state));
    return { ...this.inReport, ...(leftMs !== undefined && { leftSeconds: leftMs / 1000 }) };
  }

  /** Stores how long the migration took, so that later forecasts learn from it. */
  async ended(report: HopReport): Promise<void> {
    // Learn nothing from a VM that is off: its figures would show no memory and no writes.
    if (this.#isOff) return;
    const outcome = this.#errand && this.meter.outcome(report, this.#errand);
    await this.#made;
    if (outcome !== undefined) await this.#deps.forecasts.put({ ...this.#foretold(), outcome });
  }

  /**
   * Stores a failed migration's measurements, because a very busy guest may never complete one. Never rejects.
   * `cpuShareMin`: the lowest CPU share to which the guest could be throttled, if known.
   */
  async failed(cpuShareMin: number | undefined): Promise<void> {
    const errand = this.#errand;
    const measured = errand && !this.#isOff && this.#harmlessly(() => this.meter.untilFailure(errand));
    if (!measured) return;
    await this.#made;
    const untilFailure = { ...measured, ...(cpuShareMin !== undefined && { cpuShareMin }) };
    await this.#deps.forecasts.put({ ...this.#foretold(), untilFailure });
  }

  async #foretell(errand: Errand): Promise<void> {
    const { forecasts } = this.#deps;
    const known = await forecasts.known(this.#context.domain);
    this.#guest = guestFiguresOf(known, this.#record.domain, errand.memorySizeBytes);
    this.#forecast = forecastOf(known, this.#record, errand);
    if (this.#forecast !== undefined) await forecasts.put(this.#foretold());
  }

  /** Runs `work`. A forecast is only advice, so an error in it is logged, and never ends the migration. */
  #harmlessly<T>(work: () => T): T | undefined {
    try {
      return work();
    } catch (error) {
      this.#failed(error);
      return undefined;
    }
  }

  #failed(error: unknown): void {
    this.#deps.log.warn("the migration has no forecast", { id: this.#record.id, reason: messageOf(error) });
  }

  #leftMs(state: SourceState): number | undefined {
    const [errand, guest] = [this.#errand, this.#guest];
    const leftMs = errand && guest && timeLeftMs(state, { errand, guest, meter: this.meter });
    if (leftMs !== undefined || !COPYING.has(state.phase)) return leftMs;
    // While nothing has been sent, the rate is not known. Use the forecast, minus the time that has passed.
    const passedMs = this.#deps.clock.wallMs() - this.#record.atMs;
    const restMs = (this.#forecast?.total.likelyMs ?? 0) - passedMs;
    return restMs > 0 ? restMs : undefined;
  }

  #foretold(): MoveRecord {
    return this.#forecast === undefined
      ? this.#record
      : { ...this.#record, forecast: this.#forecast as unknown as MoveRecord["forecast"] & object };
  }

  /**
   * Returns how much the migration still has to send. This is known as soon as the migration has decided how to find
   * the blocks that the destination lacks. If a disk must be read to find them, all the space that the disk takes on
   * this host's storage counts.
   */
  #errandOf(state: SourceState, trip: Trip): Errand {
    const { domain, dataBytes } = this.#context;
    const isOff = this.#isOff;
    const vbdsBytes = domain.vbds.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0);
    const compared = state.phase === "reconciling" ? [...state.descents.keys()] : [];
    const unread = state.phase === "reconciling" ? [...state.scans, ...compared] : [];
    const unreadBytes = unread.reduce((sum, vbd) => sum + domain.vbds[vbd]!.sizeBytes, 0);
    const readBytes = Math.min(unreadBytes, (dataBytes * unreadBytes) / Math.max(1, vbdsBytes));
    return {
      vbdsBytes,
      readBytes,
      isCompared: compared.length > 0,
      lackedBytes: leftBytesOf(trip) + readBytes,
      isOff,
      memorySizeBytes: isOff ? 0 : domain.memoryBytes,
      roundTripMs: 0,
      bytesPerMsMax: this.#bytesPerSecondMax() / 1000,
      rules: this.#context,
      ...(this.#pause && { pause: this.#pause() }),
    };
  }
}
