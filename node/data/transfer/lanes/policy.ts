/** Decides when a transfer uses lanes, and how many. */

import { NodeError } from "../../../errors/errors.ts";

/** Below this rate, one thread keeps up with the link, and compression may save time. */
export const FAST_BYTES_PER_SECOND = 150e6;
/** The minimum bytes sent and remaining before a transfer opens a lane. A lane costs about 80 ms of CPU to start. */
export const WORTH = { sentBytes: 16 << 20, leftBytes: 256 << 20 } as const;

const HOST_LANES_MAX = 8;
/** The most lanes for one transfer. The rest are left for other transfers, such as the same VM's memory. */
const TRANSFER_LANES_MAX = 6;
/** A lane is added if the others are busier than `high`, and removed if they would stay below `low` without it. */
const LOAD = { high: 0.6, low: 0.3 } as const;
/** A third of what one TLS key may encrypt. */
const KEY_BYTES_MAX = 2 ** 37;

export type LanePolicy = {
  /** The maximum number of lanes on this host, incoming and outgoing together. */
  hostMax: number;
  transferMax: number;
  /** For tests: every transfer uses `transferMax` lanes and waits for them, however small or slow it is. */
  isForced: boolean;
  /** Frames with less data stay on the channel's own stream. */
  dataBytesMin: number;
  /** A lane that has carried this much is replaced, because Node cannot change its key. */
  laneBytesMax: number;
};

/** Returns this host's lane limits. `forced`: the value of SOJOURN_LANES; 0 turns lanes off. Throws USAGE. */
export function lanePolicy(cores: number, forced = ""): LanePolicy {
  const laneBytesMax = KEY_BYTES_MAX;
  if (forced === "") {
    const transferMax = Math.max(1, Math.min(TRANSFER_LANES_MAX, Math.floor(cores / 2)));
    const hostMax = Math.min(HOST_LANES_MAX, transferMax + Math.min(2, transferMax));
    return { hostMax, transferMax, isForced: false, dataBytesMin: 32 << 10, laneBytesMax };
  }
  if (!/^[0-8]$/.test(forced))
    throw new NodeError("USAGE", {
      reason: `SOJOURN_LANES is "${forced}"; unset it, or set a number from 0 to 8`,
    });
  const transferMax = Number(forced);
  return { hostMax: 8 * transferMax, transferMax, isForced: true, dataBytesMin: 1 << 10, laneBytesMax };
}

/**
 * Returns how many lanes a transfer should have next. `loads`: for which share of the time each present lane was busy.
 * Lanes that wait for the link or a disk are idle, so their number follows the link.
 */
export function lanesWanted(
  { transferMax, isForced }: LanePolicy,
  { loads, spareCores }: { loads: readonly number[]; spareCores: number },
): number {
  const count = loads.length;
  const load = loads.reduce((sum, each) => sum + each, 0);
  if (isForced) return transferMax;
  if (count === 0) return Math.min(2, transferMax);
  if (load > count * LOAD.high && spareCores >= 1) return Math.min(count + 1, transferMax);
  return load < (count - 1) * LOAD.low ? count - 1 : count;
}
