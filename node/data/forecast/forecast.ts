/** Forecasts how long a migration will take, from measurements of earlier ones. */

import type { PauseRules } from "../../../protocol/pause-policy.ts";
import type { MoveRecord } from "../../../storage/metadata/forecast-repository.ts";
import type { Forecast } from "../../contract/api.ts";
import { formatSize } from "../../system/sizes.ts";
import { type Accuracy, accuracyOf, OUTCOMES_MIN, type Ratios, rangeOf } from "./accuracy.ts";
import { type EndedMove, type Figures, figuresOf, type Journey, type Known } from "./known-figures.ts";
import { type Load, playMigration, type Rules } from "./played-migration.ts";
import { NO_WRITES } from "./writes.ts";

/** The input of a forecast: the amounts that a migration has to read and send, and the limits that apply to it. */
export type Errand = {
  vbdsBytes: number;
  readBytes: number;
  isCompared: boolean;
  lackedBytes: number;
  /** 0 for a VM that is off. */
  memorySizeBytes: number;
  /** The VM is off: it writes nothing, and no guest waits. */
  isOff?: boolean;
  roundTripMs: number;
  bytesPerMsMax: number;
  rules: Rules;
  /** The downtime limits. If absent, any downtime is accepted. */
  pause?: PauseRules;
};

type Times = { totalMs: number; downtimeMs: number };

/**
 * Besides copying, a migration connects, starts a guest at the destination, and waits for disks. These times are
 * assumed for that, until earlier migrations show how long it really takes.
 */
const FIXED_GUESS: Times = { totalMs: 650, downtimeMs: 150 };
/** A guess at how long a guest takes to shut down and boot again, which is not measured. */
const RESTART_GUESS = { likelyMs: 30_000, lowMs: 5_000, highMs: 150_000, isGuess: true } as const;
const NO_DOWNTIME = { likelyMs: 0, lowMs: 0, highMs: 0, isGuess: false } as const;
/**
 * The last `FIXED_FROM` migrations between two hosts show how long a migration takes besides copying. If there are
 * fewer than `FIXED_FROM_MIN`, migrations between other hosts are used too.
 */
const FIXED_FROM = 5;
const FIXED_FROM_MIN = 3;

/**
 * Forecasts how long a migration and its downtime will take. Undefined if the link to the host was never measured.
 */
export function forecastOf(known: Known, journey: Journey, errand: Errand): Forecast | undefined {
  const figures = figuresOf(known, journey, errand);
  if (figures === undefined) return undefined;
  const { isOff = false } = errand;
  const noWrites = isOff && { diskWrites: NO_WRITES, memoryWrites: NO_WRITES };
  const restsOnGuess = figures.link.isGuess || (!isOff && figures.guest.memoryWritesFrom === "guess");
  // Call a guest busy only if both its writes and the link were measured.
  const limits = { rules: errand.rules, pause: restsOnGuess ? undefined : errand.pause };
  const played = playMigration(loadOf(errand, figures), { ...figures.conditions, ...noWrites }, limits);
  // Earlier migrations include the time to start a guest, so do not use them for a VM that is off.
  const fixed = (isOff ? undefined : fixedPart(known, journey, errand)) ?? FIXED_GUESS;
  const expected = (of: keyof Times): Forecast["total"] => {
    // `fixed`, the time besides copying, may be negative, because it is the difference between a measured and a
    // calculated time. So use at least half of the calculated time.
    const likelyMs = Math.max(played[of] / 2, played[of] + fixed[of]);
    const ratios = restsOnGuess ? [] : ratiosFor(known, journey, of);
    const { low, high } = rangeOf(ratios, of);
    const isGuess = ratios.length < OUTCOMES_MIN;
    return { likelyMs, lowMs: likelyMs * low, highMs: likelyMs * high, isGuess };
  };
  return {
    total: expected("totalMs"),
    downtime: isOff
      ? NO_DOWNTIME
      : played.busy?.outcome === "restarts"
        ? RESTART_GUESS
        : expected("downtimeMs"),
    ...(played.busy && { busy: played.busy }),
    ...(played.isOutrun && !figures.link.isGuess && { followsBytes: Math.round(played.leftBytes) }),
    restsOn: groundsOf(figures, errand),
  };
}

/** How good the VM's own forecasts were; undefined if it has had none. */
export function accuracyFor(
  known: Known,
  { domain, from }: Pick<Journey, "domain" | "from">,
): Accuracy | undefined {
  return accuracyOf(
    ratiosOf(
      known.moves.filter((move) => move.domain === domain && move.from === from),
      "totalMs",
    ),
  );
}

function loadOf({ vbdsBytes, readBytes, lackedBytes }: Errand, { guest }: Figures): Load {
  return { vbdsBytes, readBytes, diskBytes: lackedBytes, memoryBytes: guest.memoryBytes };
}

/**
 * Returns how long a migration takes besides copying. For each of the last migrations, this is the time that it
 * really took, minus the time that `playMigration` calculates for its copying. The calculation uses the link's rate
 * as it was known right after that migration, because the link may have changed since.
 */
function fixedPart({ moves, links }: Known, journey: Journey, errand: Errand): Times | undefined {
  const plain = moves.filter(({ untilFailure, outcome }) => untilFailure === undefined && !outcome.wasSlowed);
  const alike = betweenThem(plain, journey, FIXED_FROM_MIN).slice(0, FIXED_FROM);
  const rests = alike.flatMap((move): Times[] => {
    const { outcome } = move;
    const then: Known = {
      moves: moves.filter(({ atMs }) => atMs <= move.atMs),
      links: links.filter(({ atMs }) => atMs <= move.atMs),
    };
    const roundTripMs = move.to === journey.to ? errand.roundTripMs : 0;
    const request = { bytesPerMsMax: Number.POSITIVE_INFINITY, ...outcome, roundTripMs };
    const figures = figuresOf(then, move, request);
    if (figures === undefined) return [];
    const load = {
      vbdsBytes: outcome.vbdsBytes,
      readBytes: outcome.read.bytes,
      diskBytes: outcome.lackedBytes,
      memoryBytes: outcome.firstPassBytes,
    };
    const played = playMigration(load, figures.conditions, { rules: errand.rules });
    return [
      {
        totalMs: outcome.totalMs - played.totalMs,
        downtimeMs: outcome.downtimeMs - played.downtimeMs,
      },
    ];
  });
  if (rests.length === 0) return undefined;
  return {
    // The hosts may be busier now than some time ago, so the newest migration counts as much as all others together.
    totalMs: newestMean(rests.map(({ totalMs }) => totalMs)),
    // Downtimes differ much from one migration to the next, but hardly change over time. So the newest one does not
    // count more than the others.
    downtimeMs: median(rests.map(({ downtimeMs }) => downtimeMs)),
  };
}

/**
 * Returns the earlier migrations of this VM between the two hosts, in both directions. If there are fewer than
 * `countMin`, returns those of all VMs between the two hosts. If these are too few as well, returns all migrations.
 * Only migrations of the same hypervisor count.
 */
function betweenThem(
  moves: readonly EndedMove[],
  { domain, hypervisor, from, to }: Journey,
  countMin: number,
): readonly EndedMove[] {
  const all = moves.filter((move) => move.hypervisor === hypervisor);
  const between = all.filter((move) => [move.from, move.to].every((host) => host === from || host === to));
  const own = between.filter((move) => move.domain === domain);
  return [own, between].find(({ length }) => length >= countMin) ?? all;
}

function ratiosFor({ moves }: Known, journey: Journey, of: keyof Times): Ratios {
  const foretold = moves.filter(
    ({ forecast, untilFailure }) => forecast !== undefined && untilFailure === undefined,
  );
  return ratiosOf(closest(foretold, journey, OUTCOMES_MIN), of);
}

function ratiosOf(moves: readonly EndedMove[], of: keyof Times): Ratios {
  return moves.flatMap(({ forecast, outcome, untilFailure }) => {
    const foretoldMs = untilFailure === undefined ? likelyOf(forecast, of) : undefined;
    return foretoldMs === undefined || outcome[of] <= 0 ? [] : [outcome[of] / foretoldMs];
  });
}

function likelyOf(forecast: MoveRecord["forecast"], of: keyof Times): number | undefined {
  const { total, downtime } = (forecast ?? {}) as Partial<Forecast>;
  const { likelyMs = 0 } = (of === "totalMs" ? total : downtime) ?? {};
  return likelyMs > 0 ? likelyMs : undefined;
}

/**
 * Returns the earlier migrations that are most like this one, if there are at least `countMin` of them: the VM's own to
 * that host, else all to that host, else all from this host, else all. Only migrations of the same hypervisor are
 * alike.
 */
function closest(
  moves: readonly EndedMove[],
  { domain, hypervisor, from, to }: Journey,
  countMin: number,
): readonly EndedMove[] {
  const all = moves.filter((move) => move.hypervisor === hypervisor);
  const away = all.filter((move) => move.from === from);
  const there = away.filter((move) => move.to === to);
  const own = there.filter((move) => move.domain === domain);
  return [own, there, away].find(({ length }) => length >= countMin) ?? all;
}

function groundsOf({ link, guest }: Figures, { isOff }: Errand): string[] {
  const rate = `${formatSize(link.bytesPerMs * 1000)}/s`;
  const at = new Date(link.atMs).toISOString().slice(0, 16).replace("T", " ");
  const rates = {
    moves: `the last migrations there sent ${rate}`,
    measured: `${rate} measured at ${at} UTC`,
    "way-back": `migrations from there sent ${rate}`,
  };
  const caveat = link.isGuess ? ", but too little to show the link's rate, which `plan --measure` finds" : "";
  return [rates[link.from] + caveat, ...(isOff === true ? [] : [groundsOfGuest(guest)])];
}

function groundsOfGuest({ memoryWritesFrom, memoryWrites, isKnown }: Figures["guest"]): string {
  if (memoryWritesFrom === "moves") return "the VM writes as in its last migrations";
  if (memoryWritesFrom === "guess")
    return `${isKnown ? "" : "the VM has not moved yet: "}how fast the guest writes memory is a guess`;
  const { bytesPerMs } = memoryWrites;
  const written = bytesPerMs === 0 ? "less than 1MiB" : formatSize(bytesPerMs * 1000);
  return `the guest changed ${written} of memory in the second that QEMU watched`;
}

/**
 * Returns the average of the values. The newest value comes first and has half of the weight, the next one a quarter,
 * and so on.
 */
function newestMean(values: readonly number[]): number {
  let [sum, weights] = [0, 0];
  for (const [index, value] of values.entries()) {
    sum += value / 2 ** index;
    weights += 1 / 2 ** index;
  }
  return sum / weights;
}

function median(values: readonly number[]): number {
  const sorted = values.toSorted((a, b) => a - b);
  const middle = sorted.length >> 1;
  return sorted.length % 2 === 1 ? sorted[middle]! : (sorted[middle - 1]! + sorted[middle]!) / 2;
}
