import { expect, it } from "vitest";
import { SourceMeter } from "../../../../../node/data/migration/source/source-figures.ts";
import type { Connection } from "../../../../../node/transport/network.ts";
import { BlockBitmap } from "../../../../../protocol/block-bitmap.ts";
import { BlockSender } from "../../../../../protocol/block-sender.ts";
import type { SourceState } from "../../../../../protocol/source.ts";
import { SourceStory } from "../../../../protocol/source-story.ts";

const BLOCK = 4096;
const BLOCKS = 100_000;

type PreCopy = Extract<SourceState, { phase: "pre-copy" }>;

it("what is left of a disk counts as the blocks that were sent: zero ones take nothing of the link", () => {
  const meter = new SourceMeter({ nowMs: () => 0, wallMs: () => 0 }, [BLOCKS]);
  let linkBytes = 0;
  meter.connected("disk", { bytesSent: () => linkBytes } as Partial<Connection> as Connection);
  const sender = new BlockSender([BLOCKS], { hotSendsMax: 1 });
  sender.add([BlockBitmap.full(BLOCKS)]);
  const state = { phase: "pre-copy", trip: { sender, written: [] } } as unknown as PreCopy;
  expect(meter.remainingBytes(state)).toBe(BLOCKS * BLOCK);
  // Half of the disk is sent, and a quarter of that has contents.
  const half = [{ start: 0, count: BLOCKS / 2 }];
  meter.blocksQueued(0, half)(half, (BLOCKS / 8) * BLOCK);
  linkBytes = (BLOCKS / 8) * BLOCK;
  expect(meter.remainingBytes(state)).toBe((BLOCKS * BLOCK) / 4);
  expect(meter.zeroBytes).toBe((BLOCKS / 8) * 3 * BLOCK);
});

it("the destination lacks a block until it has stored it, although it was sent", () => {
  const story = new SourceStory();
  const meter = new SourceMeter({ nowMs: () => 0, wallMs: () => 0 }, [16]);
  story.toPreCopy();
  expect(meter.progress(story.state).remainingBlocks).toBe(2);
  story.storeAll();
  expect(meter.progress(story.state).remainingBlocks).toBe(0);
});
