/** Tests what PROTOCOL.md says about the destination. Each test checks one sentence of it. */
import { describe, expect, it } from "vitest";
import { restore } from "../../protocol/destination.ts";
import { ProtocolError } from "../../protocol/errors.ts";
import { BEGUN, blocks, COUNTS, DestinationStory } from "./destination-story.ts";

describe("destination without a migration", () => {
  it("the destination answers `aborted` to messages about a migration that it does not know", () => {
    const story = new DestinationStory();
    story.receives({ type: "abort", migration: "m0", reason: "?" });
    expect(story.effects).toEqual([{ type: "send", message: { type: "aborted", migration: "m0" } }]);
    story.receives({ type: "handover", migration: "m0", generation: 5 });
    expect(story.names).toEqual(["send aborted"]);
    story.receives({ type: "finished", migration: "m0" });
    expect(story.names).toEqual(["send aborted"]);
  });

  it("on `begin`, the destination first examines its copies, and neither sends nor stores anything", () => {
    const story = new DestinationStory().toExamining();
    expect(story.names).toEqual(["examine"]);
  });

  it("the destination rejects another protocol version with PROTOCOL_VERSION_MISMATCH", () => {
    const begin = {
      type: "begin",
      version: 9,
      migration: "m1",
      generation: 4,
      domain: BEGUN.domain,
      dataBytes: 0,
    } as const;
    expect(() => new DestinationStory().receives(begin)).toThrowError(
      expect.objectContaining({ code: "PROTOCOL_VERSION_MISMATCH" }),
    );
  });

  it("the destination rejects blocks of a migration that has not begun", () => {
    expect(() => new DestinationStory().receivesBlocks(1)).toThrowError(ProtocolError);
  });
});

describe("while the destination examines its copies", () => {
  it("the destination reports which copies it has", () => {
    const story = new DestinationStory().toReceiving({ kind: "replica", generation: 2 });
    expect(story.effects).toMatchObject([
      { message: { type: "accept", session: "s1", copies: [{ kind: "replica", generation: 2 }] } },
    ]);
  });

  it("the destination refuses a migration without writing to its journal", () => {
    const story = new DestinationStory().toExamining();
    story.on({ type: "refused", code: "DOMAIN_IS_HERE", reason: "it is here" });
    expect(story.names).toEqual(["send refuse"]);
  });

  it("the destination sends no answer after a lost link until the source begins again", () => {
    const story = new DestinationStory().toExamining();
    story.on({ type: "peer-lost" });
    story.on({ type: "examined", copies: [{ kind: "none" }] });
    expect(story.effects).toEqual([]);
    story.begins();
    expect(story.names).toEqual(["send accept"]);
  });

  it("the destination answers once if the source begins again during the examination", () => {
    const story = new DestinationStory().toExamining();
    story.on({ type: "peer-lost" });
    expect(story.begins()).toEqual([]);
    story.on({ type: "examined", copies: [{ kind: "none" }] });
    expect(story.names).toEqual(["send accept"]);
  });

  it("the destination rejects an `abort` that names another migration", () => {
    const story = new DestinationStory().toExamining();
    expect(() => story.receives({ type: "abort", migration: "m9", reason: "?" })).toThrowError(ProtocolError);
  });
});

describe("while the destination receives blocks", () => {
  it("the destination persists that it is writing to its copies before it opens them", () => {
    const story = new DestinationStory().toOpen();
    expect(story.names).toEqual(["persist", "open-copies"]);
    expect(story.persisted).toMatchObject([{ phase: "receiving", source: "A" }]);
  });

  it("the destination opens its copies once, even if `ladder` is repeated", () => {
    const story = new DestinationStory().toOpen();
    expect(story.receives({ type: "ladder", choices: [{ rung: "allocated", reason: "none" }] })).toEqual([]);
  });

  it("the destination rejects blocks and requests for digests before `ladder`", () => {
    expect(() => new DestinationStory().toReceiving().receivesBlocks(1)).toThrowError(ProtocolError);
    const ask = { type: "ask-hashes", vbd: 0, level: "region", start: 0, count: 1 } as const;
    expect(() => new DestinationStory().toReceiving().receives(ask)).toThrowError(ProtocolError);
  });

  it("the destination acknowledges blocks only after they are stored", () => {
    const story = new DestinationStory().toOpen();
    story.receivesBlocks(1);
    expect(story.names).toEqual(["store-blocks"]);
    story.on({ type: "blocks-stored", ticket: 1 });
    expect(story.effects).toEqual([{ type: "send", message: { type: "stored", ticket: 1 } }]);
  });

  it("the destination accepts a new session only when all blocks of the previous one are stored", () => {
    const story = new DestinationStory().toOpen();
    story.receivesBlocks(1);
    story.receivesBlocks(2);
    story.on({ type: "peer-lost" });
    expect(story.begins()).toEqual([]);
    expect(story.on({ type: "blocks-stored", ticket: 1 })).toEqual([]);
    story.on({ type: "blocks-stored", ticket: 2 });
    expect(story.names).toEqual(["send accept"]);
  });

  it("after a lost link, the destination sends nothing until the source begins again", () => {
    const story = new DestinationStory().toMemory();
    story.receivesBlocks(1);
    story.on({ type: "peer-lost" });
    expect(story.on({ type: "blocks-stored", ticket: 1 })).toEqual([]);
    expect(story.on({ type: "memory-taken", attempt: 1, offset: 10 })).toEqual([]);
    story.begins();
    expect(story.effects).toMatchObject([{ message: { type: "accept", memoryTaken: 10 } }]);
  });

  it("the destination prepares for memory once, even if `memory-begin` is repeated", () => {
    const story = new DestinationStory().toOpen();
    story.receives({ type: "memory-begin", attempt: 1 });
    expect(story.names).toEqual(["begin-memory"]);
    expect(story.receives({ type: "memory-begin", attempt: 1 })).toEqual([]);
    story.on({ type: "memory-ready", attempt: 1 });
    expect(story.names).toEqual(["send memory-ready"]);
    story.receives({ type: "memory-begin", attempt: 1 });
    expect(story.names).toEqual(["send memory-ready"]);
  });

  it("the destination discards the memory of one attempt when the next one begins", () => {
    const story = new DestinationStory().toMemory();
    story.receives({ type: "memory-begin", attempt: 2 });
    expect(story.names).toEqual(["discard-memory", "begin-memory"]);
    expect(story.on({ type: "memory-ready", attempt: 1 })).toEqual([]);
  });

  it("the destination reports received memory only when it is more than reported before", () => {
    const story = new DestinationStory().toMemory();
    story.on({ type: "memory-taken", attempt: 1, offset: 10 });
    expect(story.names).toEqual(["send memory-taken"]);
    expect(story.on({ type: "memory-taken", attempt: 1, offset: 5 })).toEqual([]);
  });

  it("the destination rejects `prepare` while blocks are still being stored", () => {
    const story = new DestinationStory().toMemory();
    story.receivesBlocks(1);
    expect(() => story.prepares()).toThrowError(ProtocolError);
  });

  it("if a block cannot be stored, the destination closes its copies, persists that, and sends `failed`", () => {
    const story = new DestinationStory().toMemory();
    story.on({ type: "failed", code: "STORAGE_FULL", reason: "full" });
    expect(story.names).toEqual(["discard-memory", "close-copies", "persist", "send failed"]);
    story.receives({ type: "abort", migration: "m1", reason: "full" });
    expect(story.names).toEqual(["forget", "send aborted"]);
  });

  it("the destination deletes its record before it answers an `abort`", () => {
    const story = new DestinationStory().toMemory();
    story.receives({ type: "abort", migration: "m1", reason: "no" });
    expect(story.names).toEqual(["discard-memory", "close-copies", "persist", "forget", "send aborted"]);
  });

  it("after a restart, the destination gives up a migration that was still receiving blocks", () => {
    const story = DestinationStory.restored(restore({ phase: "receiving", source: "A", ...BEGUN }));
    expect(story.names).toEqual(["discard-memory", "close-copies", "forget"]);
    expect(story.state.phase).toBe("idle");
  });
});

describe("while the destination loads the guest's memory", () => {
  it("the destination persists that it is prepared, but sends `prepared` only once all memory is loaded", () => {
    const story = new DestinationStory().toLoading();
    expect(story.names).toEqual(["make-durable"]);
    story.on({ type: "durable", attempt: 1 });
    expect(story.names).toEqual(["persist"]);
    expect(story.persisted).toMatchObject([{ phase: "prepared" }]);
    story.endsMemory();
    expect(story.effects).toEqual([{ type: "load", attempt: 1, memoryBytes: 100 }]);
    story.on({ type: "loaded", attempt: 1 });
    expect(story.names).toEqual(["send prepared"]);
  });

  it("if the memory is loaded first, the destination still persists before it sends `prepared`", () => {
    const story = new DestinationStory().toLoading();
    story.endsMemory();
    expect(story.on({ type: "loaded", attempt: 1 })).toEqual([]);
    story.on({ type: "durable", attempt: 1 });
    expect(story.names).toEqual(["persist", "send prepared"]);
  });

  it("if the link is lost, the destination persists that it is receiving again before it accepts more blocks", () => {
    const story = new DestinationStory().toLoading();
    story.on({ type: "durable", attempt: 1 });
    story.on({ type: "peer-lost" });
    story.begins();
    expect(story.names).toEqual(["persist", "send accept"]);
    expect(story.persisted).toMatchObject([{ phase: "receiving" }]);
    story.on({ type: "peer-lost" });
    story.begins();
    expect(story.names).toEqual(["send accept"]);
  });

  it("the destination rejects a repeated `memory-ended`, and one of another attempt", () => {
    const story = new DestinationStory().toLoading();
    expect(() => story.endsMemory(2)).toThrowError(ProtocolError);
    story.endsMemory();
    expect(() => story.endsMemory()).toThrowError(ProtocolError);
  });

  it("the destination makes the generation log from the source durable, too", () => {
    const story = new DestinationStory().toLoading();
    expect(story.effects).toMatchObject([{ generation: 4, replicas: [{ host: "C", generation: 2 }] }]);
  });

  it("if the link is lost, the destination accepts the next session only after the running write is durable", () => {
    const story = new DestinationStory().toLoading();
    story.on({ type: "peer-lost" });
    expect(story.state.phase).toBe("receiving");
    expect(story.begins()).toEqual([]);
    // The new session is accepted only now, when the missing blocks of the earlier `prepare` are on disk. Otherwise
    // this earlier list could be written after a newer one, and blocks that are missing would count as present.
    story.on({ type: "durable", attempt: 1 });
    expect(story.names).toEqual(["send accept"]);
  });

  it("the destination ignores a `loaded` that answers an earlier `prepare`", () => {
    const story = new DestinationStory().toLoading();
    story.on({ type: "peer-lost" });
    story.on({ type: "durable", attempt: 1 });
    story.begins();
    story.prepares(2);
    story.endsMemory(2);
    story.on({ type: "loaded", attempt: 1 });
    story.on({ type: "durable", attempt: 2 });
    expect(story.state.phase).toBe("loading");
    story.on({ type: "loaded", attempt: 2 });
    expect(story.state.phase).toBe("prepared");
  });
});

describe("while the destination is prepared", () => {
  it("the destination persists that it owns the domain before it lets the domain run", () => {
    const story = new DestinationStory().toResuming();
    expect(story.names).toEqual(["persist", "resume-domain"]);
    expect(story.persisted).toMatchObject([{ phase: "owner", generation: 4 }]);
    expect(story.effects[1]).toEqual({ type: "resume-domain", generation: 5 });
  });

  it("the destination stays prepared after a lost link and after a restart", () => {
    const story = new DestinationStory().toPrepared();
    story.on({ type: "peer-lost" });
    expect(story.state.phase).toBe("prepared");
    const restarted = DestinationStory.restored(restore({ phase: "prepared", source: "A", ...BEGUN }));
    expect(restarted.effects).toEqual([]);
    restarted.handsOver();
    expect(restarted.names).toEqual(["persist", "resume-domain"]);
    // The new record must not contain the phase of the earlier record.
    expect(restarted.persisted).toEqual([{ phase: "owner", source: "A", ...BEGUN }]);
  });

  it("a destination whose guest has ended forgets its promise, and does not take the handover", () => {
    const story = new DestinationStory().toPrepared();
    story.on({ type: "guest-ended" });
    expect(story.names).toEqual(["discard-memory", "close-copies", "forget"]);
    story.handsOver();
    expect(story.names).toEqual(["send aborted"]);
  });

  it("the destination rejects a handover of another generation", () => {
    const story = new DestinationStory().toPrepared();
    expect(() => story.receives({ type: "handover", migration: "m1", generation: 9 })).toThrowError(
      ProtocolError,
    );
  });

  it("if the source continues to copy, the destination persists that it is no longer prepared", () => {
    const story = new DestinationStory().toPrepared();
    story.on({ type: "peer-lost" });
    story.begins();
    expect(story.names).toEqual(["persist", "send accept"]);
    expect(story.persisted).toMatchObject([{ phase: "receiving" }]);
  });

  it("if the source continues to copy after the destination restarted, the destination examines its copies again", () => {
    const story = DestinationStory.restored(restore({ phase: "prepared", source: "A", ...BEGUN }));
    story.begins();
    expect(story.names).toEqual(["discard-memory", "close-copies", "persist", "examine"]);
  });

  it("if the destination cannot persist that it is prepared, it drops the link, so that the source thaws the domain", () => {
    const story = new DestinationStory().toPrepared();
    story.on({ type: "failed", code: "X", reason: "no journal" });
    expect(story.names).toEqual(["drop-link"]);
    expect(story.state.phase).toBe("prepared");
  });

  it("on `abort`, the destination discards memory and closes its copies before it deletes its record", () => {
    const story = new DestinationStory().toPrepared();
    story.receives({ type: "abort", migration: "m1", reason: "no" });
    expect(story.names).toEqual(["discard-memory", "close-copies", "persist", "forget", "send aborted"]);
  });
});

describe("while the destination resumes the domain", () => {
  it("after a restart, the destination resumes the domain, and reports nothing until the source asks", () => {
    const story = DestinationStory.restored(restore({ phase: "owner", source: "A", ...BEGUN }));
    expect(story.effects).toEqual([{ type: "resume-domain", generation: 5 }]);
    expect(story.on({ type: "domain-resumed" })).toEqual([]);
    story.handsOver();
    expect(story.names).toEqual(["report-missing"]);
  });

  it("if the last missing block arrives before the domain runs, the destination still flushes afterwards", () => {
    const story = new DestinationStory().toResuming();
    story.on({ type: "nothing-missing" });
    story.on({ type: "domain-resumed" });
    expect(story.names).toEqual(["report-missing", "flush"]);
  });

  it("if the domain does not resume, the destination keeps it and tries again when the source reconnects", () => {
    const story = new DestinationStory().toResuming();
    story.on({ type: "failed", code: "X", reason: "no memory" });
    expect(story.names).toEqual(["send held-up", "drop-link"]);
    expect(story.state).toMatchObject({ phase: "resuming", problem: "no memory" });
    story.on({ type: "peer-lost" });
    story.handsOver();
    expect(story.names).toEqual(["persist", "resume-domain"]);
  });
});

describe("while the destination receives missing blocks in post-copy", () => {
  it("the destination reports that the domain runs, and which blocks are missing", () => {
    const story = new DestinationStory().toPostCopy();
    expect(story.effects).toMatchObject([{ message: { type: "resumed" } }]);
  });

  it("the destination pulls no block before it has sent `resumed`", () => {
    const story = new DestinationStory().toReporting();
    expect(story.on({ type: "need-blocks", vbd: 0, runs: [{ start: 7, count: 1 }] })).toEqual([]);
    story.on({ type: "missing", blocks: [blocks(7)] });
    expect(story.names).toEqual(["send resumed", "send pull"]);
  });

  it("after a lost link, the destination sends nothing until the source hands over again", () => {
    const story = new DestinationStory().toPostCopy();
    story.on({ type: "peer-lost" });
    expect(story.on({ type: "need-blocks", vbd: 0, runs: [{ start: 7, count: 1 }] })).toEqual([]);
    expect(story.on({ type: "blocks-stored", ticket: 1 })).toEqual([]);
    story.handsOver();
    expect(story.names).toEqual(["report-missing"]);
  });

  it("the destination reports the missing blocks once in each session", () => {
    const story = new DestinationStory().toReporting();
    story.on({ type: "peer-lost" });
    story.handsOver();
    story.on({ type: "missing", blocks: [blocks(7)] });
    expect(story.names).toEqual(["send resumed"]);
    expect(story.on({ type: "missing", blocks: [blocks(7)] })).toEqual([]);
  });

  it("the destination rejects blocks of pre-copy", () => {
    expect(() => new DestinationStory().toPostCopy().receivesBlocks(1, "precopy")).toThrowError(
      ProtocolError,
    );
  });

  it("if a flush failed, the destination repeats it when the source hands over again", () => {
    const story = new DestinationStory().toPostCopy();
    story.on({ type: "nothing-missing" });
    expect(story.names).toEqual(["flush"]);
    story.on({ type: "failed", code: "STORAGE_IO", reason: "EIO" });
    expect(story.names).toEqual(["send held-up", "drop-link"]);
    story.on({ type: "peer-lost" });
    story.handsOver();
    story.on({ type: "missing", blocks: [blocks()] });
    expect(story.names).toEqual(["send resumed", "flush"]);
  });

  it("a failed flush is repeated even if the next session first gets an outdated list of missing blocks", () => {
    const story = new DestinationStory().toReporting();
    story.on({ type: "nothing-missing" });
    story.on({ type: "failed", code: "STORAGE_IO", reason: "EIO" });
    story.on({ type: "peer-lost" });
    story.handsOver();
    story.on({ type: "missing", blocks: [blocks(7)] });
    expect(story.names).toEqual(["send resumed"]);
    story.on({ type: "missing", blocks: [blocks()] });
    expect(story.names).toEqual(["flush"]);
  });

  it("the destination persists that all blocks have arrived before it sends `synchronised`", () => {
    const story = new DestinationStory().toCompleted();
    expect(story.names).toEqual(["persist", "send synchronised"]);
    expect(story.persisted).toEqual([{ phase: "synchronised", source: "A", ...BEGUN, counts: COUNTS }]);
  });
});

describe("after the destination has received all blocks", () => {
  it("when the source hands over again, the destination persists and sends `synchronised` again", () => {
    const story = new DestinationStory().toCompleted();
    story.on({ type: "peer-lost" });
    story.handsOver();
    expect(story.names).toEqual(["persist", "send synchronised"]);
  });

  it("the destination acknowledges blocks that arrive late", () => {
    const story = new DestinationStory().toCompleted();
    story.receivesBlocks(3, "push");
    expect(story.effects).toEqual([{ type: "send", message: { type: "stored", ticket: 3 } }]);
  });

  it("the destination deletes its record before it answers `finished`", () => {
    const story = new DestinationStory().toCompleted();
    story.receives({ type: "finished", migration: "m1" });
    expect(story.names).toEqual(["forget", "send aborted"]);
  });

  it("after a restart, the destination still answers a handover with `synchronised`", () => {
    const record = { phase: "synchronised", source: "A", ...BEGUN, counts: COUNTS } as const;
    const story = DestinationStory.restored(restore(record));
    story.handsOver();
    expect(story.persisted).toEqual([record]);
    expect(story.effects[1]).toEqual({ type: "send", message: { type: "synchronised", counts: COUNTS } });
  });
});

describe("after the destination has aborted a migration", () => {
  it("if the source begins again, the destination tells it why the migration was aborted", () => {
    const story = DestinationStory.restored(restore({ phase: "aborted", migration: "m1", reason: "full" }));
    story.begins();
    expect(story.effects).toMatchObject([
      { message: { type: "failed", code: "MIGRATION_ABORTED", reason: "full" } },
    ]);
  });

  it("if the destination cannot persist the abort, it drops the link, so that the source asks again", () => {
    const story = new DestinationStory().toMemory();
    story.on({ type: "failed", code: "STORAGE_FULL", reason: "full" });
    story.on({ type: "failed", code: "X", reason: "no journal" });
    expect(story.names).toEqual(["drop-link"]);
  });
});
