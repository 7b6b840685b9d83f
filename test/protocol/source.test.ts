/** Tests what PROTOCOL.md says about the source up to the freeze. Each test checks one sentence of it. */
import { describe, expect, it } from "vitest";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { ProtocolError } from "../../protocol/errors.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { blocks, missingOf, SourceStory } from "./source-story.ts";

describe("while the source negotiates a migration", () => {
  it("the source persists the beginning of a migration before it sends anything", () => {
    const story = new SourceStory();
    expect(story.names).toEqual(["persist"]);
    expect(story.persisted).toMatchObject([
      { phase: "begun", migration: "m1", destination: "B", generation: 4 },
    ]);
    story.on({ type: "connected" });
    expect(story.names).toEqual(["send begin"]);
  });

  it("the source starts tracking writes before it reads the first block or digest", () => {
    const story = new SourceStory();
    story.on({ type: "connected" });
    story.accepted();
    expect(story.names).toEqual(["start-tracking"]);
  });

  it("the source rejects another protocol version with PROTOCOL_VERSION_MISMATCH", () => {
    const story = new SourceStory();
    story.on({ type: "connected" });
    const accept = {
      type: "accept",
      version: 9,
      session: "s",
      copies: [{ kind: "none" }],
      memoryTaken: 0,
    } as const;
    expect(() => story.receives(accept)).toThrowError(
      expect.objectContaining({ code: "PROTOCOL_VERSION_MISMATCH" }),
    );
  });

  it("the source rejects an `accept` that does not cover every vbd", () => {
    const story = new SourceStory();
    story.on({ type: "connected" });
    const accept = { type: "accept", version: 1, session: "s", copies: [], memoryTaken: 0 } as const;
    expect(() => story.receives(accept)).toThrowError(ProtocolError);
  });

  it("if the destination refuses, the source aborts and keeps the reason", () => {
    const story = new SourceStory();
    story.on({ type: "connected" });
    story.receives({ type: "refuse", code: "HOST_IS_BUSY", reason: "busy" });
    expect(story.state).toMatchObject({ phase: "aborting", reason: "HOST_IS_BUSY: busy" });
    expect(story.names).toEqual(["persist", "send abort"]);
  });
});

describe("while the source finds out which blocks to send", () => {
  it("to a replica, the source sends only the blocks written since that replica's generation", () => {
    const story = new SourceStory().toPreCopy(blocks(5));
    expect(story.handedOut).toEqual([2, 5]);
    expect(story.sent).toEqual(["ladder"]);
  });

  it("the source sends `ladder` before the first block", () => {
    const story = new SourceStory().toPreCopy();
    expect(story.names).toEqual(["send ladder", "send-blocks"]);
  });

  it("the source compares digests if the tracker cannot be trusted", () => {
    const story = new SourceStory();
    story.on({ type: "connected" });
    story.accepted();
    story.on({
      type: "tracking",
      attempt: 1,
      atMs: 0,
      vbds: [{ written: blocks(), untrusted: "it died with its host" }],
    });
    expect(story.names).toEqual(["send ladder", "send ask-hashes"]);
    expect(story.state.phase).toBe("reconciling");
  });

  it("the source sends every block if it cannot find out which blocks are allocated", () => {
    const story = new SourceStory({ inFlightBlocksMax: 100 });
    story.on({ type: "connected" });
    story.accepted({ kind: "none" });
    story.on({ type: "tracking", attempt: 1, atMs: 0, vbds: [{ written: blocks() }] });
    expect(story.names).toContain("scan-allocated");
    story.on({ type: "allocated", attempt: 1, vbd: 0, blocks: undefined });
    expect(story.handedOut).toHaveLength(16);
  });

  it("the source rejects digests that it did not request", () => {
    const story = new SourceStory();
    story.on({ type: "connected" });
    story.accepted({ kind: "unknown", reason: "?" });
    story.on({ type: "tracking", attempt: 1, atMs: 0, vbds: [{ written: blocks() }] });
    const hashes = { type: "hashes", vbd: 0, level: "block", start: 0, digests: new Uint8Array(16) } as const;
    expect(() => story.receives(hashes)).toThrowError(ProtocolError);
  });

  it("the source ignores a `tracking` answer from before a lost link", () => {
    const story = new SourceStory();
    story.on({ type: "connected" });
    story.accepted();
    story.reconnects();
    story.accepted();
    expect(story.effects).toEqual([{ type: "start-tracking", attempt: 2 }]);
    // Ignore the answer to the first `start-tracking`. That tracking was stopped, so blocks written since then would
    // be lost.
    story.on({ type: "tracking", attempt: 1, atMs: 0, vbds: [{ written: blocks() }] });
    expect(story.state).toMatchObject({ phase: "reconciling", trip: undefined });
    story.on({ type: "tracking", attempt: 2, atMs: 0, vbds: [{ written: blocks(5, 6) }] });
    expect(story.handedOut).toEqual([2, 5, 6]);
  });

  it("the source ignores a comparison from before a lost link", () => {
    const story = new SourceStory();
    story.on({ type: "connected" });
    story.accepted({ kind: "unknown", reason: "?" });
    story.on({ type: "tracking", attempt: 1, atMs: 0, vbds: [{ written: blocks() }] });
    story.reconnects();
    story.accepted({ kind: "unknown", reason: "?" });
    story.on({ type: "tracking", attempt: 2, atMs: 0, vbds: [{ written: blocks() }] });
    story.on({ type: "compared", attempt: 1, vbd: 0, level: "region", start: 0, count: 1, differing: [] });
    expect(story.state.phase).toBe("reconciling");
    story.on({ type: "compared", attempt: 2, vbd: 0, level: "region", start: 0, count: 1, differing: [] });
    expect(story.state.phase).toBe("pre-copy");
  });
});

describe("while the source sends blocks in pre-copy", () => {
  it("the source has at most inFlightBlocksMax unacknowledged blocks", () => {
    const story = new SourceStory({ inFlightBlocksMax: 3 }).toPreCopy(blocks(4, 6, 8, 10, 12));
    expect(story.handedOut).toEqual([2, 4, 6]);
    story.storeAll();
    expect(story.handedOut).toEqual([8, 10, 12]);
  });

  it("the source sends a block again if the guest wrote to it after it was sent", () => {
    const story = new SourceStory().toPreCopy(blocks(5, 6, 7, 8));
    story.storeAll();
    expect(story.names).toEqual(["collect-dirty"]);
    story.dirty(5);
    expect(story.handedOut).toEqual([5]);
  });

  it("the source rejects a `stored` for blocks that it has not sent", () => {
    const story = new SourceStory().toPreCopy();
    expect(() => story.receives({ type: "stored", ticket: 99 })).toThrowError(ProtocolError);
  });

  it("in a long round, the source asks what the guest has written, and sends these blocks only in the next round", () => {
    const story = new SourceStory({ inFlightBlocksMax: 2 }).toPreCopy(blocks(4, 6, 8, 10, 12));
    expect(story.handedOut).toEqual([2, 4]);
    story.storeAll();
    expect(story.names).toEqual(["collect-dirty", "send-blocks"]);
    story.dirty(10, 12);
    expect(story.effects).toEqual([]);
    story.receives({ type: "stored", ticket: 2 });
    // All that is left of this round was written again. The next round sends it.
    expect(story.names).toEqual(["collect-dirty"]);
    story.dirty();
    expect(story.handedOut).toEqual([10, 12]);
  });

  it("the source does not wait for blocks that were not sent because the guest has written them again", () => {
    const story = new SourceStory({ inFlightBlocksMax: 2 }).toPreCopy(blocks(4, 6));
    story.on({ type: "withheld", ticket: 1, runs: [{ start: 4, count: 1 }] });
    expect(story.handedOut).toEqual([6]);
    const ticket = 2;
    story.on({ type: "withheld", ticket, runs: [{ start: 6, count: 1 }] });
    expect(story.effects).toEqual([]);
    // Nothing was sent for the second ticket, so the destination does not answer it.
    story.receives({ type: "stored", ticket: 1 });
    expect(story.names).toEqual(["collect-dirty"]);
    expect(() => story.receives({ type: "stored", ticket })).toThrowError(ProtocolError);
  });

  it("if the destination names the same session after a lost link, the source sends only unacknowledged blocks again", () => {
    const story = new SourceStory().toPreCopy(blocks(5));
    story.reconnects();
    expect(story.sent).toEqual(["begin"]);
    story.accepted();
    // Two things may have been lost with the link, so send both again: the message `ladder`, which says how the
    // blocks to send are found, and the blocks that the destination has not acknowledged.
    expect(story.names).toEqual(["send ladder", "send-blocks"]);
    expect(story.handedOut).toEqual([2, 5]);
  });

  it("if the destination names a new session after a lost link, the source negotiates again from the start", () => {
    const story = new SourceStory().toPreCopy(blocks(5));
    story.storeAll();
    story.reconnects();
    story.accepted({ kind: "unknown", reason: "cut short" }, { session: "s2" });
    expect(story.effects).toEqual([{ type: "stop-tracking" }, { type: "start-tracking", attempt: 2 }]);
  });

  it("the source ignores a round of written blocks that was collected before it started again", () => {
    const story = new SourceStory().toPreCopy(blocks(5));
    story.storeAll();
    story.reconnects();
    story.accepted(undefined, { session: "s2" });
    story.on({ type: "tracking", attempt: 2, atMs: 0, vbds: [{ written: blocks(5) }] });
    expect(story.handedOut).toEqual([2, 5]);
    story.on({ type: "dirty", attempt: 1, atMs: 1, carriedBlocks: 0, blocks: [blocks(9)] });
    expect(story.state).toMatchObject({ phase: "pre-copy", trip: { roundsOpen: 0 } });
  });

  it("the memory begins while the last blocks are on their way, but the freeze waits until they are stored", () => {
    const blockCount = 16_384;
    const all = BlockBitmap.of(blockCount, []);
    all.addRange(0, blockCount);
    const none = [BlockBitmap.of(blockCount, [])];
    const { domain } = new SourceStory().context;
    const vbds = [{ name: "root", sizeBytes: blockCount * BLOCK_SIZE_BYTES }];
    const story = new SourceStory({
      domain: { ...domain, vbds },
      inFlightBlocksMax: blockCount,
      replicas: [],
    });
    story.on({ type: "connected" });
    story.accepted({ kind: "none" });
    story.on({ type: "tracking", attempt: 1, atMs: 0, vbds: [{ written: all }] });
    story.on({ type: "allocated", attempt: 1, vbd: 0, blocks: all });
    const { tickets } = story;
    expect(tickets).toHaveLength(64);
    const store = (from: number, to: number): string[] =>
      tickets.slice(from, to).flatMap((ticket) => {
        story.receives({ type: "stored", ticket });
        return story.names;
      });
    expect(store(0, 59)).toEqual([]);
    // Four messages of 256 blocks are still on their way.
    expect(store(59, 60)).toEqual(["collect-dirty"]);
    story.on({ type: "dirty", attempt: 1, atMs: 10, carriedBlocks: 0, blocks: none });
    expect(story.sent).toEqual(["log", "memory-begin"]);
    story.receives({ type: "memory-ready", attempt: 1 });
    story.on({ type: "memory-pass", attempt: 1, converged: true });
    expect(story.names).toEqual([]);
    expect(store(60, 64)).toEqual(["collect-dirty"]);
    story.on({ type: "dirty", attempt: 1, atMs: 20, carriedBlocks: 0, blocks: none });
    expect(story.names).toEqual(["freeze-domain"]);
  });

  it.each([
    { link: "fast", msPerBlock: 0.03, leftMin: 2048, leftMax: 4096 },
    { link: "slow", msPerBlock: 1.6, leftMin: 256, leftMax: 1024 },
  ])("over a $link link, the memory begins with at most $leftMax blocks on their way", (example) => {
    const blockCount = 65_536;
    const all = BlockBitmap.of(blockCount, []);
    all.addRange(0, blockCount);
    const { domain } = new SourceStory().context;
    const vbds = [{ name: "root", sizeBytes: blockCount * BLOCK_SIZE_BYTES }];
    const story = new SourceStory({ domain: { ...domain, vbds }, inFlightBlocksMax: 4096, replicas: [] });
    story.on({ type: "connected" });
    story.accepted({ kind: "none" });
    story.on({ type: "tracking", attempt: 1, atMs: 0, vbds: [{ written: all }] });
    story.on({ type: "allocated", attempt: 1, vbd: 0, blocks: all });
    const none = [BlockBitmap.of(blockCount, [])];
    let carriedBlocks = 0;
    for (let ticket = 1; !story.sent.includes("memory-begin"); ticket++) {
      story.receives({ type: "stored", ticket });
      carriedBlocks += 256;
      const atMs = carriedBlocks * example.msPerBlock;
      if (story.names.includes("collect-dirty"))
        story.on({ type: "dirty", attempt: 1, atMs, carriedBlocks, blocks: none });
    }
    const left = blockCount - carriedBlocks;
    expect(left).toBeGreaterThanOrEqual(example.leftMin);
    expect(left).toBeLessThanOrEqual(example.leftMax);
  });

  it("if the operator cancels, the source stops tracking and sends `abort`", () => {
    const story = new SourceStory().toPreCopy();
    story.on({ type: "cancel", reason: "no" });
    expect(story.names).toEqual(["stop-tracking", "persist", "send abort"]);
  });
});

describe("while the source sends the guest's memory", () => {
  it("the source sends `log` before `memory-begin`, and both again after a lost link", () => {
    const story = new SourceStory().toMemoryCopy();
    expect(story.sent).toEqual(["log", "memory-begin"]);
    story.reconnects();
    story.accepted();
    expect(story.sent).toEqual(["ladder", "log", "memory-begin"]);
  });

  it("after a lost link, the source resumes the memory stream at the first octet that the destination lacks", () => {
    const story = new SourceStory().toMemoryCopy();
    story.receives({ type: "memory-ready", attempt: 1 });
    expect(story.effects).toEqual([{ type: "begin-memory", attempt: 1 }]);
    story.reconnects();
    story.accepted(undefined, { memoryTaken: 42 });
    expect(story.effects.filter(({ type }) => type !== "send")).toEqual([
      { type: "forget-memory", offset: 42 },
      { type: "resume-memory", attempt: 1, offset: 42 },
      // No new round begins. All blocks are sent, but the memory has not converged yet: the guest still changes too
      // much of it.
    ]);
  });

  it("the source freezes the domain only when memory has converged and no block or round is outstanding", () => {
    const story = new SourceStory().toMemoryCopy();
    story.receives({ type: "memory-ready", attempt: 1 });
    story.on({ type: "memory-pass", attempt: 1, converged: false });
    story.dirty();
    expect(story.state.phase).toBe("memory-copy");
    story.on({ type: "memory-pass", attempt: 1, converged: true });
    expect(story.names).toEqual(["collect-dirty"]);
    story.dirty();
    expect(story.effects).toEqual([{ type: "freeze-domain", attempt: 1 }]);
  });

  it("while memory has not converged, the source sends even the last few written blocks", () => {
    const story = new SourceStory({ remainingBlocksToFreeze: 8 }).toMemoryCopy();
    story.receives({ type: "memory-ready", attempt: 1 });
    story.on({ type: "memory-pass", attempt: 1, converged: false });
    story.dirty(9);
    expect(story.handedOut).toEqual([9]);
  });

  it("the source ignores rounds of another memory stream", () => {
    const story = new SourceStory().toMemoryCopy();
    story.on({ type: "memory-pass", attempt: 7, converged: true });
    expect(story.state).toMatchObject({ memory: { converged: false } });
  });

  it("if the domain writes faster than the link sends, the source throttles its writes once before it freezes it", () => {
    const story = new SourceStory({ writeSlowdownMax: 0.5, hotSendsMax: 9 }).toMemoryCopy();
    story.receives({ type: "memory-ready", attempt: 1 });
    story.on({ type: "memory-pass", attempt: 1, converged: true });
    story.dirty(5, 6);
    expect(story.handedOut).toEqual([6, 5]);
    story.storeAll();
    story.dirty(5, 6);
    expect(story.effects).toContainEqual({ type: "throttle-writes", share: 0.5 });
    expect(story.state.phase).toBe("memory-copy");
    story.storeAll();
    story.dirty(5, 6);
    expect(story.names).toEqual(["freeze-domain"]);
  });

  it("if the guest writes faster than the copying pays, the source leaves the disk for post-copy, and freezes the guest once its memory is ready", () => {
    const story = new SourceStory({ inFlightBlocksMax: 2, sentInVainMax: 0 }).toPreCopy(blocks(4, 6, 8));
    story.storeAll();
    story.dirty(2, 4);
    expect(story.names).toEqual(["send log", "send memory-begin"]);
    story.receives({ type: "stored", ticket: 2 });
    story.receives({ type: "memory-ready", attempt: 1 });
    story.on({ type: "memory-pass", attempt: 1, converged: false });
    story.dirty(5);
    expect(story.effects).toEqual([]);
    story.on({ type: "memory-pass", attempt: 1, converged: true });
    story.dirty();
    expect(story.names).toEqual(["freeze-domain"]);
    story.on({ type: "domain-frozen", attempt: 1 });
    story.on({ type: "fenced", attempt: 1, dirty: [blocks(6)], written: [blocks(5)] });
    expect(missingOf(story)).toEqual([2, 4, 5, 6]);
  });

  it("if the guest writes much while its memory is copied, the source copies the disk again before it freezes the guest", () => {
    const limits = { inFlightBlocksMax: 2, sentInVainMax: 0, leftSecondsMax: 0.12 };
    const story = new SourceStory(limits).toPreCopy(blocks(4, 6, 8));
    const dirty = (sent: { atMs: number; carriedBlocks: number }, ...written: number[]) =>
      story.on({ type: "dirty", attempt: 1, ...sent, blocks: [blocks(...written)] });
    story.receives({ type: "stored", ticket: 1 });
    dirty({ atMs: 100, carriedBlocks: 2 });
    story.receives({ type: "stored", ticket: 2 });
    // Two blocks took 100 ms, so the link can send two blocks in the time that is allowed, but not five.
    dirty({ atMs: 200, carriedBlocks: 4 }, 4, 6);
    expect(story.sent).toEqual(["log", "memory-begin"]);
    expect(story.handedOut).toEqual([]);
    story.receives({ type: "memory-ready", attempt: 1 });
    story.on({ type: "memory-pass", attempt: 1, converged: true });
    dirty({ atMs: 900, carriedBlocks: 4 }, 2, 4, 5, 8);
    expect(story.handedOut).toHaveLength(2);
  });

  it("blocks that are withheld after the copying of the disk has ended do not disturb the next round", () => {
    const story = new SourceStory({ inFlightBlocksMax: 2, sentInVainMax: 0 }).toPreCopy(blocks(4, 6, 8));
    story.storeAll();
    story.dirty(2, 4);
    story.on({ type: "withheld", ticket: 2, runs: [{ start: 8, count: 1 }] });
    story.receives({ type: "stored", ticket: 2 });
    story.receives({ type: "memory-ready", attempt: 1 });
    story.on({ type: "memory-pass", attempt: 1, converged: true });
    story.dirty(8);
    expect(story.names).toEqual(["freeze-domain"]);
  });

  it("the source leaves blocks that are written again and again for post-copy", () => {
    const story = new SourceStory({ hotSendsMax: 1 }).toMemoryCopy();
    story.receives({ type: "memory-ready", attempt: 1 });
    story.on({ type: "memory-pass", attempt: 1, converged: true });
    story.dirty(5);
    expect(story.handedOut).toEqual([]);
    expect(story.state.phase).toBe("freezing");
    story.on({ type: "domain-frozen", attempt: 1 });
    story.on({ type: "fenced", attempt: 1, dirty: [blocks()], written: [blocks(5)] });
    expect(missingOf(story)).toEqual([5]);
  });
});
