import { expect, test } from "vitest";
import { timeLeftMs } from "../../../../node/data/forecast/time-left.ts";
import { NO_WRITES } from "../../../../node/data/forecast/writes.ts";
import { SourceStory } from "../../../protocol/source-story.ts";

const BLOCK = 4096;
const GUEST = {
  diskWrites: NO_WRITES,
  memoryWrites: NO_WRITES,
  memoryBytes: 10 * BLOCK,
  isKnown: true,
  memoryWritesFrom: "moves" as const,
};

/**
 * Returns the time that is left, for a migration that sends one block per millisecond and has sent 4 of 10 blocks of
 * memory.
 */
function left(story: SourceStory): number | undefined {
  const { context, state } = story;
  const errand = {
    vbdsBytes: 16 * BLOCK,
    readBytes: 0,
    isCompared: false,
    lackedBytes: 0,
    memorySizeBytes: 0,
    roundTripMs: 0,
    bytesPerMsMax: Number.POSITIVE_INFINITY,
    rules: context,
  };
  return timeLeftMs(state, {
    errand,
    guest: GUEST,
    meter: { bytesPerMs: BLOCK, diskWrites: [], memorySentBytes: 4 * BLOCK },
  });
}

test("a migration's time left is that for the rest of the disk and the memory at the present rate", () => {
  expect(left(new SourceStory().toPreCopy())).toBeCloseTo(2 + 6);
  expect(left(new SourceStory().toMemoryCopy())).toBeCloseTo(6);
  expect(left(new SourceStory().toPostCopy())).toBeCloseTo(1);
});

test("a migration's time left is not given without a measured rate, nor during the handover", () => {
  expect(left(new SourceStory().toHandingOver())).toBeUndefined();
  const { state, context } = new SourceStory().toPreCopy();
  expect(state.phase).toBe("pre-copy");
  const meter = { bytesPerMs: undefined, diskWrites: [], memorySentBytes: 0 };
  expect(timeLeftMs(state, { errand: { rules: context } as never, guest: GUEST, meter })).toBeUndefined();
});
