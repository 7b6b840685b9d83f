/**
 * Keeps everything on which the forecasts of this host are based, also after a restart: earlier migrations and
 * measured links.
 */

import { setTimeout as pause } from "node:timers/promises";
import { messageOf } from "../../../protocol/errors.ts";
import type { Schedule } from "../../../protocol/messages.ts";
import { type PauseSettings, pauseRulesOf } from "../../../protocol/pause-policy.ts";
import { isOffState } from "../../../protocol/travelling-state.ts";
import {
  FORECASTS_MAX,
  type ForecastRecord,
  type LinkRecord,
  type MoveRecord,
  type ToldMove,
  type Transfer,
} from "../../../storage/metadata/forecast-repository.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { PlanVbd } from "../../contract/api.ts";
import type { BusyOptions } from "../../contract/fields.ts";
import type { MemoryUse } from "../../hypervisors/hypervisor.ts";
import type { Foretold, Outrun, Way } from "../../ipc/data-side.ts";
import type { DataDeps } from "../deps.ts";
import { accuracyFor, forecastOf } from "./forecast.ts";
import { type EndedMove, figuresOf, guestFiguresOf, type Journey, type Known } from "./known-figures.ts";
import { MemorySamples, OUTDATED_MS } from "./memory-samples.ts";
import type { Rules } from "./played-migration.ts";
import { type MovedDomain, moveOfReport } from "./reported-moves.ts";
import { WriteWatch } from "./write-watch.ts";
import { writtenIn } from "./writes.ts";

export type ForecastsDeps = DataDeps<"self" | "clock" | "log"> & {
  metadata: Pick<Metadata, "forecasts" | "history">;
  limits: Rules & Partial<PauseSettings> & { readonly bandwidthMaxBytesPerSecond?: number };
  /** Sends data to a host for at most two seconds, to measure the link. */
  measure(host: string): Promise<Transfer>;
};

/** A measurement slows others that use the link, so the same link is not measured again within this time. */
const MEASURED_AGAIN_MS = 60 * 60_000;

export class Forecasts {
  readonly #deps: ForecastsDeps;
  #records: Promise<Map<string, ForecastRecord>> | undefined;

  /**
   * The migrations to this host that other hosts have reported, by the id of the reporting host. They are not stored,
   * because the hosts are asked again before each forecast.
   */
  readonly #told = new Map<string, readonly ToldMove[]>();
  readonly #watch: WriteWatch;
  readonly #samples: MemorySamples;
  readonly #measuring = new Map<string, Promise<string | undefined>>();

  constructor(deps: ForecastsDeps) {
    this.#deps = deps;
    this.#samples = new MemorySamples(deps.clock);
    this.#watch = new WriteWatch(deps.clock, (ms) => pause(ms, undefined, { ref: false }));
  }

  /**
   * Measures a VM's write rate, unless an earlier migration shows it. `writtenBytes`: how much it has written so far.
   */
  async watch(domain: MovedDomain, writtenBytes: () => Promise<number>): Promise<void> {
    const { isKnown } = guestFiguresOf(await this.known(domain), domain.id, domain.memoryBytes);
    if (!isKnown) await this.#watch.watch(domain.id, writtenBytes);
  }

  /** Measures how a VM uses its memory, unless a recent migration shows that. */
  async sampleMemory(domain: MovedDomain, measure: () => Promise<MemoryUse>): Promise<void> {
    const last = (await this.known(domain)).moves.find((move) => move.domain === domain.id);
    if (last === undefined || this.#deps.clock.wallMs() - last.atMs > OUTDATED_MS)
      await this.#samples.take(domain.id, measure);
  }

  /** Forecasts migrations of the VM to the hosts in `ways`, as if they began now. */
  async ofWays(domain: DomainRecord, ways: readonly Way[], options: BusyOptions = {}): Promise<Foretold[]> {
    const { self, limits } = this.#deps;
    const pauseRules = pauseRulesOf({ freezeTimeoutMs: Number.POSITIVE_INFINITY, ...limits, ...options });
    const { id, hypervisor, vbds } = domain;
    const isOff = isOffState(domain.state);
    const memorySizeBytes = isOff ? 0 : domain.memoryBytes;
    const known = await this.known(domain);
    const accuracy = accuracyFor(known, { domain: id, from: self });
    const { memoryBytes } = guestFiguresOf(known, id, memorySizeBytes);
    const vbdsBytes = vbds.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0);
    return ways.map(({ host, roundTripMs = 0, vbds: planned }) => {
      const forecast = forecastOf(
        known,
        { domain: id, hypervisor, from: self, to: host },
        {
          vbdsBytes,
          memorySizeBytes,
          isOff,
          roundTripMs,
          rules: limits,
          pause: pauseRules,
          readBytes: bytesOf(planned.filter(({ rung }) => rung !== "bitmaps")),
          isCompared: planned.some(({ rung }) => rung === "hashes"),
          lackedBytes: bytesOf(planned),
          bytesPerMsMax: (limits.bandwidthMaxBytesPerSecond ?? Number.POSITIVE_INFINITY) / 1000,
        },
      );
      return {
        memoryBytes: Math.round(memoryBytes),
        ...(forecast && { forecast }),
        ...(accuracy && { accuracy }),
      };
    });
  }

  /**
   * Forecasts whether the recovery points for a host would fall behind. If the bandwidth limit varies by hour, uses the
   * highest.
   */
  async outrun(
    domain: DomainRecord,
    { host, everyMs, bandwidth = [] }: Schedule,
  ): Promise<Outrun | undefined> {
    if (everyMs === undefined) return undefined;
    const isAlwaysLimited = bandwidth.some(({ hours }) => hours === undefined);
    const limits = isAlwaysLimited ? bandwidth.map(({ bytesPerSecond }) => bytesPerSecond) : [Infinity];
    const journey = { domain: domain.id, hypervisor: domain.hypervisor, from: this.#deps.self, to: host };
    return outrunOf(await this.known(domain), journey, { everyMs, bytesPerSecondMax: Math.max(...limits) });
  }

  /**
   * Returns everything that forecasts are based on. With `domain`, this includes migrations of the VM from before this
   * host made forecasts.
   */
  async known(domain?: MovedDomain): Promise<Known> {
    const stored = await this.#all();
    const reported = domain === undefined ? [] : await this.#reported(domain);
    const others = [...reported.filter(({ id }) => !stored.has(id)), ...[...this.#told.values()].flat()];
    const records: ForecastRecord[] = [...stored.values(), ...others].sort((a, b) => b.atMs - a.atMs);
    return {
      watched: this.#watch.seen,
      sampled: this.#samples.recent(),
      moves: records.flatMap((record): EndedMove[] => {
        if (record.kind !== "move") return [];
        const outcome = record.outcome ?? record.untilFailure;
        return outcome === undefined ? [] : [{ ...record, outcome }];
      }),
      links: records.filter((record): record is LinkRecord => record.kind === "link"),
    };
  }

  /** Returns what was measured in earlier migrations from this host to `host`, the newest first. */
  async movesTo(host: string): Promise<ToldMove[]> {
    const { moves } = await this.known();
    return moves
      .filter(
        ({ from, to, untilFailure }) => from === this.#deps.self && to === host && untilFailure === undefined,
      )
      .map(({ forecast: _, ...move }) => move);
  }

  /** Stores another host's report of its migrations to this one. It replaces that host's previous report. */
  async learnMoves(host: string, moves: readonly ToldMove[]): Promise<void> {
    this.#told.set(
      host,
      moves.filter(({ from, to }) => from === host && to === this.#deps.self),
    );
  }

  /** Measures the link to a host. Returns why that was not possible; undefined if the link's rate is known now. */
  measureLink(host: string): Promise<string | undefined> {
    const measuring =
      this.#measuring.get(host) ?? this.#measureLink(host).finally(() => this.#measuring.delete(host));
    this.#measuring.set(host, measuring);
    return measuring;
  }

  async #measureLink(host: string): Promise<string | undefined> {
    const { clock, measure } = this.#deps;
    const { links } = await this.known();
    const atMs = clock.wallMs();
    if (links.some((link) => link.to === host && atMs - link.atMs < MEASURED_AGAIN_MS)) return undefined;
    try {
      await this.put({ kind: "link", id: host, to: host, atMs, sent: await measure(host) });
      return undefined;
    } catch (error) {
      return `its link could not be measured: ${messageOf(error)}`;
    }
  }

  /** Returns the record of a migration that an earlier process of the daemon has begun. */
  async begun(migration: string): Promise<MoveRecord | undefined> {
    const record = (await this.#all()).get(migration);
    return record?.kind === "move" ? record : undefined;
  }

  /** Stores a record from which later forecasts learn. Never rejects, because a migration must not fail for that. */
  async put(record: ForecastRecord): Promise<void> {
    try {
      const records = await this.#all();
      records.set(record.id, record);
      for (const oldest of records.keys()) {
        if (records.size <= FORECASTS_MAX) break;
        records.delete(oldest);
      }
      await this.#deps.metadata.forecasts.put(record);
    } catch (error) {
      this.#deps.log.warn("the measurements for migration forecasts could not be saved", {
        id: record.id,
        reason: messageOf(error),
      });
    }
  }

  /**
   * Returns the VM's earlier migrations from its history. The history also has migrations from before this host made
   * forecasts.
   */
  async #reported(domain: MovedDomain): Promise<EndedMove[]> {
    const history = await this.#deps.metadata.history.list(domain.id).catch(() => []);
    return history.flatMap((record) => moveOfReport(record, domain) ?? []);
  }

  #all(): Promise<Map<string, ForecastRecord>> {
    this.#records ??= this.#read();
    return this.#records;
  }

  async #read(): Promise<Map<string, ForecastRecord>> {
    try {
      return new Map((await this.#deps.metadata.forecasts.list()).map((record) => [record.id, record]));
    } catch (error) {
      this.#deps.log.warn(
        "the measurements of earlier migrations cannot be read, so forecasts start without them",
        {
          reason: messageOf(error),
        },
      );
      return new Map();
    }
  }
}

function bytesOf(vbds: readonly PlanVbd[]): number {
  return vbds.reduce((sum, { bytes }) => sum + bytes, 0);
}

/**
 * Forecasts whether a VM writes more between two recovery points than the link carries in that time. Returns undefined
 * if the link keeps up, or if its rate is not known. `bytesPerSecondMax`: the operator's limit.
 */
export function outrunOf(
  known: Known,
  journey: Journey,
  { everyMs, bytesPerSecondMax }: { everyMs: number; bytesPerSecondMax: number },
): Outrun | undefined {
  const request = {
    memorySizeBytes: 0,
    isCompared: false,
    roundTripMs: 0,
    bytesPerMsMax: bytesPerSecondMax / 1000,
  };
  const conditions = figuresOf(known, journey, request)?.conditions;
  if (conditions === undefined) return undefined;
  const writtenBytesPerSecond = (writtenIn(conditions.diskWrites, everyMs) * 1000) / everyMs;
  const sentBytesPerSecond = conditions.linkBytesPerMs * 1000;
  return writtenBytesPerSecond > sentBytesPerSecond
    ? { writtenBytesPerSecond, sentBytesPerSecond }
    : undefined;
}
