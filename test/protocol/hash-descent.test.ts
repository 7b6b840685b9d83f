import { describe, expect, it } from "vitest";
import { HashDescent } from "../../protocol/hash-descent.ts";
import { DIGESTS_PER_MESSAGE_MAX, HASH_REGION_BLOCKS } from "../../protocol/limits.ts";

describe("hash descent: finding differing blocks by digests", () => {
  it("the hash descent requests a digest of every region, in messages of limited size", () => {
    const regions = DIGESTS_PER_MESSAGE_MAX + 2;
    const descent = new HashDescent(regions * HASH_REGION_BLOCKS);
    expect(descent.ask(9)).toEqual([
      { level: "region", start: 0, count: DIGESTS_PER_MESSAGE_MAX },
      { level: "region", start: DIGESTS_PER_MESSAGE_MAX, count: 2 },
    ]);
  });

  it("the hash descent is done if no region differs", () => {
    const descent = new HashDescent(3 * HASH_REGION_BLOCKS);
    descent.ask(1);
    expect(descent.isDone).toBe(false);
    descent.compared("region", 0, []);
    expect(descent.isDone).toBe(true);
    expect(descent.differing.population).toBe(0);
  });

  it("the hash descent requests the blocks of a region that differs, also of a short last region", () => {
    const descent = new HashDescent(HASH_REGION_BLOCKS + 5);
    descent.ask(1);
    descent.compared("region", 0, [1]);
    expect(descent.ask(1)).toEqual([{ level: "block", start: HASH_REGION_BLOCKS, count: 5 }]);
    descent.compared("block", HASH_REGION_BLOCKS, [HASH_REGION_BLOCKS + 3]);
    expect([...descent.differing]).toEqual([HASH_REGION_BLOCKS + 3]);
    expect(descent.isDone).toBe(true);
  });

  it("the hash descent has at most the given number of open requests", () => {
    const descent = new HashDescent(3 * HASH_REGION_BLOCKS);
    descent.ask(1);
    descent.compared("region", 0, [0, 1, 2]);
    expect(descent.ask(2)).toHaveLength(2);
    expect(descent.ask(2)).toEqual([]);
  });

  it("HashDescent.openQuestion returns only requests that are open", () => {
    const descent = new HashDescent(HASH_REGION_BLOCKS);
    expect(descent.openQuestion("region", 0)).toBeUndefined();
    descent.ask(1);
    expect(descent.openQuestion("region", 0)).toEqual({ level: "region", start: 0, count: 1 });
    expect(descent.openQuestion("block", 0)).toBeUndefined();
  });

  it("the hash descent ignores answers that it did not request, and repeated ones", () => {
    const descent = new HashDescent(HASH_REGION_BLOCKS);
    descent.compared("block", 0, [1]);
    expect(descent.differing.population).toBe(0);
    descent.ask(1);
    descent.compared("region", 0, []);
    descent.compared("region", 0, [0]);
    expect(descent.isDone).toBe(true);
  });
});
