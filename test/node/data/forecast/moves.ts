/** Makes records of finished migrations, as a host stores them, for tests of forecasts. */

import type { EndedMove } from "../../../../node/data/forecast/known-figures.ts";
import type { MoveOutcome } from "../../../../storage/metadata/forecast-repository.ts";

export const MIB = 2 ** 20;

/**
 * The result of a usual migration: 100 MiB of disk at 100 MiB/s, 50 MiB of memory at 50 MiB/s, and half a second for
 * everything else.
 */
export const OUTCOME: MoveOutcome = {
  totalMs: 2_500,
  downtimeMs: 100,
  read: { ms: 0, bytes: 0 },
  isCompared: false,
  vbdsBytes: 1024 * MIB,
  lackedBytes: 100 * MIB,
  disk: { ms: 1_000, bytes: 100 * MIB },
  diskWrites: [{ ms: 1_000, bytes: 0 }],
  memorySizeBytes: 100 * MIB,
  memory: { ms: 1_000, bytes: 50 * MIB },
  firstPassBytes: 50 * MIB,
  memoryWrites: [{ ms: 1_000, bytes: 0 }],
};

/** Makes the record of a migration from `here` to `there`. Higher numbers stand for newer migrations. */
export function move(
  number: number,
  { outcome, ...changes }: Partial<Omit<EndedMove, "outcome">> & { outcome?: Partial<MoveOutcome> } = {},
): EndedMove {
  return {
    kind: "move",
    id: `m${number}`,
    domain: "web",
    hypervisor: "qemu",
    from: "here",
    to: "there",
    atMs: number * 60_000,
    ...changes,
    outcome: { ...OUTCOME, ...outcome },
  };
}
