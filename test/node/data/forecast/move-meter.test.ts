import { expect, test } from "vitest";
import { MoveMeter } from "../../../../node/data/forecast/move-meter.ts";
import { blocks, SourceStory } from "../../../protocol/source-story.ts";
import { hopReport } from "../../api/samples.ts";

const BLOCK = 4096;
const ERRAND = {
  vbdsBytes: 16 * BLOCK,
  readBytes: 0,
  isCompared: false,
  lackedBytes: 0,
  memorySizeBytes: 1000,
  roundTripMs: 0,
  bytesPerMsMax: Number.POSITIVE_INFINITY,
  rules: {
    remainingBlocksToFreeze: 0,
    iterationsMax: 4,
    totalSentFactorMax: 3,
    hotSendsMax: 2,
    sentInVainMax: 1,
    leftSecondsMax: 30,
  },
};

/** A migration's source whose steps are measured. The test sets the time of each step. */
class MeteredStory extends SourceStory {
  nowMs = 0;
  memoryBytes = 0;
  zeroBytes = 0;
  readonly meter = new MoveMeter(
    { nowMs: () => this.nowMs, wallMs: () => 0 },
    { memorySent: () => this.memoryBytes, zeroesSent: () => this.zeroBytes },
  );

  override on(event: Parameters<SourceStory["on"]>[0]): ReturnType<SourceStory["on"]> {
    const effects = super.on(event);
    this.meter.observe(this.state);
    return effects;
  }

  at(ms: number): this {
    this.nowMs = ms;
    return this;
  }

  outcome() {
    return this.meter.outcome({ ...hopReport, totalMs: 10_000, downtimeMs: 50 }, ERRAND);
  }
}

test("zero blocks do not count as sent, because they take almost nothing of the link", () => {
  const story = new MeteredStory();
  story.toPreCopy();
  story.zeroBytes = BLOCK;
  story.at(10).storeAll();
  story.dirty();
  story.receives({ type: "memory-ready", attempt: 1 });
  story.meter.memoryBegins(0);
  story.on({ type: "memory-pass", attempt: 1, converged: true });
  story.dirty();
  expect(story.outcome()?.disk).toEqual({ ms: 10, bytes: BLOCK });
});

test("a migration's record has the data that was lacking, sent and written, and the time of each phase", () => {
  const story = new MeteredStory();
  story.toPreCopy();
  story.at(10).storeAll();
  story.dirty();
  expect(story.state.phase).toBe("memory-copy");
  story.at(20).receives({ type: "memory-ready", attempt: 1 });
  story.meter.memoryBegins(0);
  story.memoryBytes = 900;
  story.at(60).meter.memoryPassed(300);
  story.at(70).meter.memoryPassed(100);
  story.on({ type: "memory-pass", attempt: 1, converged: true });
  story.dirty();
  expect(story.state.phase).toBe("freezing");
  expect(story.outcome()).toMatchObject({
    totalMs: 10_000,
    downtimeMs: 50,
    lackedBytes: 2 * BLOCK,
    disk: { ms: 10, bytes: 2 * BLOCK },
    memory: { ms: 50, bytes: 900 },
    // The second pass sent 300 bytes again, which do not count here.
    firstPassBytes: 600,
    memoryWrites: [
      { ms: 40, bytes: 300 },
      { ms: 10, bytes: 100 },
    ],
  });
});

test("a migration's recorded duration leaves out the time for which it waited", () => {
  const story = new MeteredStory();
  story.on({ type: "connected" });
  story.at(4_000).accepted();
  story.on({ type: "tracking", attempt: 1, atMs: 0, vbds: [{ written: blocks(5) }] });
  story.storeAll();
  story.dirty();
  story.at(5_000).meter.memoryBegins(1_000);
  story.receives({ type: "memory-ready", attempt: 1 });
  story.on({ type: "memory-pass", attempt: 1, converged: true });
  story.dirty();
  expect(story.outcome()!.totalMs).toBe(5_000);
});

test("a migration that had to begin again leaves no record for forecasts", () => {
  const story = new MeteredStory();
  story.toPreCopy();
  story.reconnects();
  story.accepted(undefined, { session: "s2" });
  story.on({ type: "tracking", attempt: 2, atMs: 0, vbds: [{ written: blocks(5) }] });
  story.storeAll();
  const noneWritten = { type: "dirty", attempt: 2, atMs: 10, carriedBlocks: 0, blocks: [blocks()] } as const;
  story.on(noneWritten);
  story.receives({ type: "memory-ready", attempt: 2 });
  story.on({ type: "memory-pass", attempt: 2, converged: true });
  story.on(noneWritten);
  expect(story.state.phase).toBe("freezing");
  expect(story.outcome()).toBeUndefined();
});

test("a migration's measured rate is never negative, even if a new connection counts from 0 again", () => {
  const story = new MeteredStory();
  story.toPreCopy();
  story.memoryBytes = 5_000_000;
  story.at(1_000).storeAll();
  story.memoryBytes = 0;
  story.at(2_000).dirty();
  expect(story.meter.bytesPerMs).toBeUndefined();
  story.memoryBytes = 7_000_000;
  story.at(3_000).receives({ type: "memory-ready", attempt: 1 });
  expect(story.meter.bytesPerMs).toBeGreaterThan(0);
});

test("zero blocks from before a migration began again do not count against what it has sent since", () => {
  const story = new MeteredStory();
  story.toPreCopy();
  story.zeroBytes = 100 * BLOCK;
  story.reconnects();
  story.accepted(undefined, { session: "s2" });
  story.at(1_000).on({ type: "tracking", attempt: 2, atMs: 0, vbds: [{ written: blocks(5) }] });
  story.at(2_000).storeAll();
  story.at(3_000).on({ type: "dirty", attempt: 2, atMs: 10, carriedBlocks: 0, blocks: [blocks(1, 2, 3)] });
  story.at(4_000).storeAll();
  expect(story.meter.bytesPerMs).toBeGreaterThan(0);
});
