/** Tests what PROTOCOL.md §6 and §7 say about the source, from the freeze on. Each test checks one sentence. */
import { describe, expect, it } from "vitest";
import { ProtocolError } from "../../protocol/errors.ts";
import { isBeforeHandover, restore } from "../../protocol/source.ts";
import { blocks, COUNTS, missingOf, SourceStory } from "./source-story.ts";

describe("while the source freezes the domain", () => {
  it("the source fences the vbds only after the domain is frozen", () => {
    const story = new SourceStory().toFreezing();
    expect(story.names).toEqual(["freeze-domain"]);
    story.on({ type: "domain-frozen", attempt: 1 });
    expect(story.effects).toEqual([{ type: "fence", attempt: 1 }]);
  });

  it("the source sends `prepare` as soon as the vbds are fenced, and `memory-ended` later", () => {
    const story = new SourceStory().toFreezing();
    story.on({ type: "domain-frozen", attempt: 1 });
    story.on({ type: "fenced", attempt: 1, dirty: [blocks(7)], written: [blocks(5, 7)] });
    expect(story.sent).toEqual(["prepare"]);
    expect(missingOf(story)).toEqual([7]);
    story.on({ type: "memory-ended", attempt: 1, memoryBytes: 100 });
    expect(story.effects).toMatchObject([
      { message: { type: "memory-ended", attempt: 1, memoryBytes: 100 } },
    ]);
  });

  it("blocks that the destination's hypervisor needs to start are stored before `prepare`, and the others wait", () => {
    const story = new SourceStory().toFreezing();
    story.on({ type: "domain-frozen", attempt: 1 });
    story.on({
      type: "fenced",
      attempt: 1,
      dirty: [blocks(0, 3, 7)],
      written: [blocks()],
      needed: [blocks(0, 1, 3)],
    });
    const { handedOut, tickets, sent } = story;
    expect({ handedOut, sent }).toEqual({ handedOut: [0, 3], sent: [] });
    expect(story.receives({ type: "stored", ticket: tickets[0]! })).toEqual([]);
    story.receives({ type: "stored", ticket: tickets[1]! });
    expect(missingOf(story)).toEqual([7]);
  });

  it("needed blocks that were on their way when the link was lost are sent again", () => {
    const story = new SourceStory().toFreezing();
    story.on({ type: "domain-frozen", attempt: 1 });
    story.on({ type: "fenced", attempt: 1, dirty: [blocks(3)], written: [blocks()], needed: [blocks(3)] });
    story.reconnects();
    story.accepted();
    expect(story.handedOut).toEqual([3]);
  });

  it("the blocks without which the destination's hypervisor cannot begin are the first of pre-copy", () => {
    const story = new SourceStory({ firstBlocks: [blocks(9, 10)] }).toPreCopy(blocks(5, 9));
    expect(story.handedOut).toEqual([9, 2, 5]);
  });

  it("if the memory was sent before the vbds were fenced, `memory-ended` still follows `prepare`", () => {
    const story = new SourceStory().toFreezing();
    story.on({ type: "domain-frozen", attempt: 1 });
    expect(story.on({ type: "memory-ended", attempt: 1, memoryBytes: 100 })).toEqual([]);
    story.on({ type: "fenced", attempt: 1, dirty: [blocks(7)], written: [blocks(5, 7)] });
    expect(story.sent).toEqual(["prepare", "memory-ended"]);
  });

  it("if the link is lost while the domain is frozen, the source thaws the domain at once", () => {
    const story = new SourceStory().toFreezing();
    story.on({ type: "peer-lost" });
    expect(story.names).toEqual(["unfence", "thaw-domain"]);
    expect(story.state).toMatchObject({ phase: "memory-copy", link: "down", memory: { converged: false } });
  });

  it("blocks collected by a fence that was undone are still sent", () => {
    const story = new SourceStory().toFreezing();
    story.on({ type: "domain-frozen", attempt: 1 });
    story.reconnects();
    story.accepted();
    story.on({ type: "memory-pass", attempt: 1, converged: true });
    // While the effect `fence` (stop all writes to the vbds) is unanswered, neither another freeze nor another round
    // may begin.
    expect(story.effects).toEqual([]);
    story.on({ type: "fenced", attempt: 1, dirty: [blocks(11)], written: [blocks(11)] });
    expect(story.handedOut).toEqual([11]);
  });

  it("the source ignores answers to an earlier freeze", () => {
    const story = new SourceStory().toFreezing();
    story.reconnects();
    story.accepted();
    story.on({ type: "memory-pass", attempt: 1, converged: true });
    story.dirty();
    expect(story.effects).toEqual([{ type: "freeze-domain", attempt: 2 }]);
    story.on({ type: "domain-frozen", attempt: 1 });
    story.on({ type: "memory-ended", attempt: 1, memoryBytes: 1 });
    expect(story.effects).toEqual([]);
    story.freezes({ attempt: 2 });
    expect(story.effects).toMatchObject([
      { message: { type: "memory-ended", attempt: 2, memoryBytes: 100 } },
    ]);
  });

  it("if the operator cancels, the source first unfreezes the domain", () => {
    const story = new SourceStory().toFreezing();
    story.on({ type: "cancel", reason: "no" });
    expect(story.names).toEqual([
      "unfence",
      "unfreeze-domain",
      "cancel-memory",
      "stop-tracking",
      "persist",
      "send abort",
    ]);
  });

  it("the source ignores a repeated `memory-ready`", () => {
    const story = new SourceStory().toFreezing();
    expect(story.receives({ type: "memory-ready", attempt: 1 })).toEqual([]);
  });
});

describe("while the destination prepares", () => {
  it("the source rejects `prepared` before all memory is sent, and ignores the end of an earlier memory stream", () => {
    const story = new SourceStory().toFreezing();
    story.on({ type: "domain-frozen", attempt: 1 });
    story.on({ type: "fenced", attempt: 1, dirty: [blocks()], written: [blocks()] });
    expect(story.on({ type: "memory-ended", attempt: 0, memoryBytes: 1 })).toEqual([]);
    expect(() => story.receives({ type: "prepared" })).toThrowError(ProtocolError);
  });

  it("the source persists the handover before it sends it", () => {
    const story = new SourceStory().toPreparing();
    story.receives({ type: "prepared" });
    expect(story.names).toEqual(["persist", "send handover"]);
    expect(story.persisted).toMatchObject([{ phase: "handed-over", generation: 4 }]);
    expect(story.effects).toMatchObject([{}, { message: { type: "handover", generation: 5 } }]);
  });

  it("if the link is lost, the source thaws the domain and later sends the blocks that `prepare` listed as missing", () => {
    const story = new SourceStory().toPreparing(blocks(7));
    story.on({ type: "peer-lost" });
    expect(story.names).toEqual(["unfence", "thaw-domain"]);
    story.on({ type: "connected" });
    story.accepted();
    expect(story.handedOut).toEqual([7]);
  });

  it("if the destination fails, the source aborts and unfreezes the domain", () => {
    const story = new SourceStory().toPreparing();
    story.receives({ type: "failed", code: "STORAGE_FULL", reason: "full" });
    expect(story.state.phase).toBe("aborting");
    expect(story.names.slice(0, 2)).toEqual(["unfence", "unfreeze-domain"]);
  });
});

describe("while the source hands the domain over", () => {
  const harmful = ["unfence", "thaw-domain", "unfreeze-domain"];

  it("after the handover, no event makes the source unfreeze the domain", () => {
    const events = [
      { type: "peer-lost" },
      { type: "cancel", reason: "no" },
      { type: "failed", reason: "no" },
      { type: "received", message: { type: "aborted", migration: "m1" } },
      { type: "connected" },
    ] as const;
    for (const event of events) {
      const story = new SourceStory().toHandingOver();
      expect(isBeforeHandover(story.state)).toBe(false);
      story.on(event);
      expect(story.names.filter((name) => harmful.includes(name))).toEqual([]);
      expect(story.state.phase).toBe("handing-over");
    }
  });

  it("if the handover could not be written to the journal, the source sends none and unfreezes the domain", () => {
    const story = new SourceStory().toHandingOver();
    story.on({ type: "not-handed-over", reason: "no space" });
    expect(story.names).toEqual([
      ...["unfence", "unfreeze-domain", "cancel-memory", "stop-tracking"],
      ...["persist", "send abort"],
    ]);
    expect(story.state).toMatchObject({ phase: "aborting", reason: "no space" });
  });

  it("the source keeps the reason why the destination cannot run the domain, and repeats the handover", () => {
    const story = new SourceStory().toHandingOver();
    story.receives({ type: "held-up", reason: "B's disk is full" });
    expect(story.names).toEqual([]);
    story.reconnects();
    expect(story.names).toEqual(["persist", "send handover"]);
    expect(story.state).toMatchObject({ phase: "handing-over", problem: "B's disk is full" });
    story.receives({ type: "resumed", missing: [blocks(7)] });
    expect(story.state).not.toHaveProperty("problem");
  });

  it("the source persists the handover again before it repeats it, because the first write may have failed", () => {
    const story = new SourceStory().toHandingOver();
    story.reconnects();
    expect(story.names).toEqual(["persist", "send handover"]);
  });

  it("the source notes that the destination denies having prepared, and repeats the handover", () => {
    const story = new SourceStory().toHandingOver();
    story.receives({ type: "aborted", migration: "m1" });
    expect(story.state).toMatchObject({ phase: "handing-over", isDenied: true });
    story.on({ type: "peer-lost" });
    expect(story.state).toMatchObject({ isDenied: true });
    story.on({ type: "connected" });
    expect(story.names).toEqual(["persist", "send handover"]);
  });

  it("the source destroys its frozen guest when the domain runs at the destination", () => {
    const story = new SourceStory().toPostCopy(blocks(7));
    expect(story.names[0]).toBe("destroy-remains");
    expect(story.handedOut).toEqual([7]);
  });

  it("the source destroys its frozen guest on `synchronised`, too, if `resumed` was lost", () => {
    const story = new SourceStory().toHandingOver();
    story.receives({ type: "synchronised", counts: COUNTS });
    expect(story.names[0]).toBe("destroy-remains");
  });

  it("after a restart, the source repeats the handover", () => {
    const record = { phase: "handed-over", migration: "m1", destination: "B", generation: 4 } as const;
    const story = SourceStory.restored(restore(record));
    expect(story.effects).toEqual([]);
    story.on({ type: "connected" });
    expect(story.names).toEqual(["persist", "send handover"]);
  });
});

describe("while the source sends missing blocks in post-copy", () => {
  it("the source sends a pulled block before any pushed block", () => {
    const story = new SourceStory({ inFlightBlocksMax: 2 }).toPostCopy(blocks(0, 1, 2, 3, 12));
    expect(story.handedOut).toEqual([0, 1]);
    story.receives({ type: "pull", vbd: 0, runs: [{ start: 12, count: 1 }] });
    expect(story.effects).toMatchObject([
      { type: "send-blocks", purpose: "pull", runs: [{ start: 12, count: 1 }] },
    ]);
  });

  it("the source sends no block twice in one session", () => {
    const story = new SourceStory().toPostCopy(blocks(7));
    story.receives({ type: "pull", vbd: 0, runs: [{ start: 7, count: 1 }] });
    expect(story.handedOut).toEqual([]);
  });

  it("after a lost link, the source sends only the blocks that the destination reports as missing", () => {
    const story = new SourceStory().toPostCopy(blocks(0, 1, 2));
    story.reconnects();
    expect(story.handedOut).toEqual([]);
    story.receives({ type: "resumed", missing: [blocks(1)] });
    expect(story.handedOut).toEqual([1]);
  });

  it("the source ignores a `stored` from an earlier session", () => {
    const story = new SourceStory().toPostCopy(blocks(0));
    expect(story.receives({ type: "stored", ticket: 77 })).toEqual([]);
  });

  it("if a block cannot be read, the source drops the link", () => {
    const story = new SourceStory().toPostCopy();
    expect(story.on({ type: "failed", reason: "EIO" })).toEqual([{ type: "drop-link", reason: "EIO" }]);
  });
});

describe("while the source finishes a migration", () => {
  it("the source keeps its vbds as a replica and persists that before it sends `finished`", () => {
    const story = new SourceStory().toFinishing();
    expect(story.names).toEqual(["keep-replica", "persist", "send finished"]);
    expect(story.persisted).toMatchObject([{ phase: "completed" }]);
  });

  it("after a lost link, the source sends `finished` again, but does not label the replica again", () => {
    const story = new SourceStory().toFinishing();
    story.reconnects();
    expect(story.names).toEqual(["persist", "send finished"]);
  });

  it("the source deletes its record only after the destination has deleted its own", () => {
    const story = new SourceStory().toFinishing();
    story.receives({ type: "stored", ticket: 1 });
    expect(story.state.phase).toBe("finishing");
    story.receives({ type: "aborted", migration: "m1" });
    expect(story.names).toEqual(["forget"]);
    expect(story.state).toMatchObject({ phase: "completed", counts: COUNTS });
  });
});

describe("while the source aborts a migration", () => {
  it("after a restart, the source lets the domain run on and tells the destination", () => {
    const record = { phase: "begun", migration: "m1", destination: "B", generation: 4 } as const;
    const story = SourceStory.restored(restore(record));
    expect(story.names).toEqual(["unfence", "unfreeze-domain", "persist"]);
    story.on({ type: "connected" });
    expect(story.sent).toEqual(["abort"]);
  });

  it("after a restart, the source leaves a domain frozen that another host owns", () => {
    const record = { phase: "begun", migration: "m1", destination: "B", generation: 4 } as const;
    const story = SourceStory.restored(restore(record, { isOwner: false }));
    expect(story.names).toEqual(["persist"]);
    expect(story.persisted).toMatchObject([{ phase: "aborted" }]);
    story.on({ type: "connected" });
    expect(story.sent).toEqual(["abort"]);
  });

  it("the source repeats `abort` until the destination answers with `aborted`", () => {
    const story = new SourceStory().toPreCopy();
    story.on({ type: "cancel", reason: "no" });
    story.receives({ type: "stored", ticket: 1 });
    story.receives({ type: "failed", code: "X", reason: "y" });
    expect(story.state.phase).toBe("aborting");
    story.reconnects();
    expect(story.sent).toEqual(["abort"]);
    story.receives({ type: "aborted", migration: "m1" });
    expect(story.names).toEqual(["forget"]);
    expect(story.state.phase).toBe("aborted");
  });
});
