import { describe, expect, it } from "vitest";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { chooseSyncMethod, everythingBecause } from "../../protocol/ladder.ts";
import { HASH_REGION_BLOCKS } from "../../protocol/limits.ts";

const since = BlockBitmap.of(100, [1]);
const replica = { kind: "replica", generation: 3 } as const;

describe("ladder: how the source finds the blocks to send", () => {
  it("the source uses bitmaps for a replica if all later writes are known", () => {
    expect(chooseSyncMethod({ copy: replica, generation: 6, since, untrusted: undefined })).toEqual({
      rung: "bitmaps",
      reason: "replica of generation 3, blocks written in generations 4 to 6",
    });
    expect(chooseSyncMethod({ copy: replica, generation: 4, since, untrusted: undefined }).reason).toBe(
      "replica of generation 3, blocks written in generation 4",
    );
  });

  it("the source compares hashes if the generation log does not reach back to the replica", () => {
    expect(
      chooseSyncMethod({ copy: replica, generation: 6, since: undefined, untrusted: undefined }),
    ).toEqual({
      rung: "hashes",
      reason: "replica of generation 3, but the log of changed blocks does not reach back to it",
    });
  });

  it("the source compares hashes if tracking was interrupted, even with a generation log", () => {
    expect(chooseSyncMethod({ copy: replica, generation: 6, since, untrusted: "the host crashed" })).toEqual({
      rung: "hashes",
      reason: "replica of generation 3, but generation 6 was not tracked: the host crashed",
    });
  });

  it("the source compares hashes if every block counts as written, unless the vbd is smaller than one hash region", () => {
    const choose = (blocks: number) => {
      return chooseSyncMethod({
        copy: replica,
        generation: 6,
        since: BlockBitmap.full(blocks),
        untrusted: undefined,
      });
    };
    expect(choose(HASH_REGION_BLOCKS)).toEqual({
      rung: "hashes",
      reason: "replica of generation 3, but every block counts as written since",
    });
    expect(choose(HASH_REGION_BLOCKS - 1).rung).toBe("bitmaps");
  });

  it.each([6, 7])(
    "a replica of generation %i is compared by hashes while generation 6 is still being written",
    (generation) => {
      const choice = chooseSyncMethod({
        copy: { kind: "replica", generation },
        generation: 6,
        since,
        untrusted: undefined,
      });
      expect(choice).toEqual({
        rung: "hashes",
        reason: `replica of generation ${generation}, but generation 6 is still being written`,
      });
    },
  );

  it("the source compares hashes with a copy that may have changed, and the reason says how", () => {
    const copy = { kind: "unknown", reason: "written by someone else" } as const;
    expect(chooseSyncMethod({ copy, generation: 6, since: undefined, untrusted: undefined })).toEqual({
      rung: "hashes",
      reason: "the destination's replica may have changed: written by someone else",
    });
  });

  it("without a copy at the destination, the source sends the allocated blocks, whether or not it tracked writes", () => {
    for (const untrusted of [undefined, "the host crashed"]) {
      expect(
        chooseSyncMethod({ copy: { kind: "none" }, generation: 6, since: undefined, untrusted }),
      ).toEqual({
        rung: "allocated",
        reason: "no replica at the destination",
      });
    }
  });

  it("if the source sends every block, the reason says why", () => {
    expect(everythingBecause("the store cannot tell holes from data")).toEqual({
      rung: "everything",
      reason: "no replica at the destination, and the store cannot tell holes from data",
    });
  });
});
