/**
 * Draws the options of a simulated world from its seed: sizes, speeds, and which faults are possible. So each world
 * is calm in some ways and harsh in others. This is known as swarm testing.
 */
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import type { StoreOptions } from "./disk.ts";
import { SECTOR_BYTES } from "./disk.ts";
import type { TrackerKind } from "./own-disks.ts";
import type { Prng } from "./prng.ts";

export type Options = {
  hosts: number;
  /** Number of migrations that the operator starts. */
  hops: number;
  sizes: readonly number[];
  store: StoreOptions;
  regionBlocks: number;
  activeRegionsMax: number;
  /** Time after which no more faults happen. */
  calmAtMs: number;
  guest: {
    stepMs: number;
    outstandingMax: number;
    writePercent: number;
    flushPercent: number;
    /** Percentage of requests that go to the first few blocks, so that these are written again and again. */
    hotPercent: number;
    overlapPercent: number;
  };
  memory: { pages: number; windowRecords: number; recordMs: number; convergedPages: number };
  machine: {
    inFlightBlocksMax: number;
    iterationsMax: number;
    totalSentFactorMax: number;
    remainingBlocksToFreeze: number;
    hotSendsMax: number;
    writeSlowdownMax: number;
    sentInVainMax: number;
    leftSecondsMax: number;
  };
  /** The longest time that the daemon takes to answer an effect of the state machine. */
  answerMsMax: number;
  network: { latencyMsMax: number; noticeMsMax: number; breakingPerMille: number; stallPercent: number };
  memoryDelayMsMax: number;
  /**
   * The longest extra time that the source takes for a block after the handover. It makes post-copy longer, so that
   * more faults can happen in it.
   */
  pushDelayMsMax: number;
  /** Mean time between faults of a kind, in ms; undefined if the kind does not occur. */
  every: {
    idleBreakMs: number | undefined;
    killMs: number | undefined;
    powerMs: number | undefined;
    cancelMs: number | undefined;
    /** How often the disk of a host's journal is full for a while. */
    fullMs: number | undefined;
    /** How often a person types a command of `virsh`. */
    virshMs?: number | undefined;
  };
  /**
   * The chance, in thousandths, that a process dies at each point where it may die: before each effect and system
   * call.
   */
  dyingPerMille: number;
  /** In how many percent of these deaths the whole host loses power. */
  dyingByPowerPercent: number;
  diskFailingPerMille: number;
  journalFailingPercent: number;
  /** Percentage of the flushes at the end of post-copy that fail. */
  flushFailingPercent: number;
  hypervisorRefusesPercent: number;
  /** Set if the guest uses its own disks during pre-copy: who tracks its writes. */
  tracker?: TrackerKind | undefined;
  /** How often the operator shuts the domain down before a migration, in percent. It then stays off on its way. */
  offPercent: number;
};

/**
 * Draws the options of a world. `late` is a second generator, for options that were added later, so that earlier
 * seeds still give the same worlds.
 */
export function drawOptions(prng: Prng, late: Prng): Options {
  const sometimes = (percent: number, min: number, max: number): number =>
    prng.chance(percent) ? prng.between(min, max) : 0;
  const mean = (percent: number, min: number, max: number): number | undefined =>
    prng.chance(percent) ? prng.between(min, max) : undefined;
  const blocksMax = prng.pick([1, 4, 12, 25, 60]);
  const sizes = Array.from({ length: prng.pick([1, 1, 2, 3]) }, () => {
    const whole = prng.between(0, blocksMax - 1) * BLOCK_SIZE_BYTES;
    return whole + (prng.chance(60) ? BLOCK_SIZE_BYTES : prng.between(1, 8) * SECTOR_BYTES);
  });
  const isCalm = prng.chance(15);
  const crashes = !isCalm && prng.chance(60);
  const options: Options = {
    hosts: prng.between(2, 3),
    hops: prng.between(1, 5),
    sizes,
    store: { latencyMs: prng.pick([0, 2, 10, 40]), knowsHoles: prng.chance(80) },
    regionBlocks: prng.pick([1, 4, 16]),
    activeRegionsMax: prng.between(1, 4),
    calmAtMs: prng.between(200, 4000),
    guest: {
      stepMs: prng.pick([2, 5, 20, 60]),
      outstandingMax: prng.between(1, 6),
      writePercent: prng.pick([0, 30, 60, 90]),
      flushPercent: prng.pick([0, 5, 20]),
      hotPercent: prng.pick([0, 50, 90]),
      overlapPercent: prng.pick([0, 10]),
    },
    memory: {
      pages: prng.between(1, 10),
      windowRecords: prng.between(1, 12),
      recordMs: prng.between(1, 6),
      convergedPages: prng.between(0, 3),
    },
    machine: {
      inFlightBlocksMax: prng.between(1, 16),
      iterationsMax: prng.between(1, 5),
      totalSentFactorMax: prng.between(1, 3),
      remainingBlocksToFreeze: prng.pick([0, 2, 8]),
      hotSendsMax: prng.between(1, 3),
      writeSlowdownMax: 0,
      sentInVainMax: 1,
      leftSecondsMax: 30,
    },
    answerMsMax: prng.pick([0, 0, 10, 60]),
    network: {
      latencyMsMax: prng.pick([1, 5, 40]),
      noticeMsMax: prng.pick([0, 20, 300]),
      breakingPerMille: isCalm ? 0 : sometimes(40, 1, 40),
      stallPercent: isCalm ? 0 : sometimes(20, 1, 10),
    },
    every: {
      idleBreakMs: isCalm ? undefined : mean(50, 50, 800),
      killMs: crashes ? mean(60, 100, 1500) : undefined,
      powerMs: crashes ? mean(40, 200, 3000) : undefined,
      cancelMs: isCalm ? undefined : mean(20, 100, 1500),
      fullMs: undefined,
    },
    dyingPerMille: crashes ? sometimes(50, 1, 12) : 0,
    dyingByPowerPercent: prng.pick([0, 30, 100]),
    diskFailingPerMille: isCalm ? 0 : sometimes(15, 1, 20),
    hypervisorRefusesPercent: isCalm ? 0 : sometimes(15, 5, 40),
    journalFailingPercent: isCalm ? 0 : sometimes(15, 2, 30),
    flushFailingPercent: isCalm ? 0 : sometimes(10, 20, 70),
    offPercent: 0,
    memoryDelayMsMax: late.chance(20) ? late.between(20, 300) : 0,
    pushDelayMsMax: late.chance(25) ? late.between(50, 1500) : 0,
  };
  const drawn = !isCalm && late.chance(15) ? withBadPower(options, late) : options;
  const writeSlowdownMax = late.chance(25) ? 0.5 : 0;
  const fullMs = !isCalm && late.chance(25) ? late.between(50, 1500) : undefined;
  const sentInVainMax = late.pick([0, 0.1, 1]);
  const leftSecondsMax = late.pick([0.02, 0.2, Number.POSITIVE_INFINITY]);
  const offPercent = late.chance(25) ? late.pick([30, 100]) : 0;
  const virshMs = !isCalm && late.chance(20) ? late.between(30, 600) : undefined;
  return {
    ...drawn,
    offPercent,
    machine: { ...drawn.machine, writeSlowdownMax, sentInVainMax, leftSecondsMax },
    every: { ...drawn.every, fullMs, virshMs },
    tracker: late.pick([undefined, "qemu", "kernel"] as const),
  };
}

/**
 * Makes a world in which power is lost often, while the guest rarely flushes. The logs of written and of missing
 * blocks matter only if power is lost at certain moments, which are rare in other worlds.
 */
function withBadPower(options: Options, prng: Prng): Options {
  return {
    ...options,
    hops: 5,
    calmAtMs: 4000,
    guest: { ...options.guest, stepMs: 20, writePercent: 60, flushPercent: prng.pick([0, 10, 30]) },
    network: { ...options.network, breakingPerMille: 0 },
    every: {
      idleBreakMs: undefined,
      killMs: undefined,
      powerMs: prng.between(150, 500),
      cancelMs: undefined,
      fullMs: undefined,
    },
    dyingPerMille: 0,
    pushDelayMsMax: prng.chance(50) ? prng.between(200, 1000) : 0,
  };
}
