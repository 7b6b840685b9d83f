import { expect, test } from "vitest";
import { bestOf } from "../../../node/api/replication/best-replicas.ts";
import type { Copy } from "../../../node/control/recovery/copies.ts";

const at = (host: string, atMs: number, more: Partial<Copy> = {}): Copy => ({
  host,
  generation: 3,
  point: { name: `3.${atMs}`, atMs },
  damagedBytes: 0,
  ...more,
});

test.each([
  ["the newest point", [at("beta", 1), at("gamma", 2)], "gamma"],
  [
    "a sound point before a newer, damaged one",
    [at("beta", 1), at("gamma", 2, { damagedBytes: 4096 })],
    "beta",
  ],
  [
    "a damaged point before the copy of an earlier stay",
    [at("beta", 1, { generation: 2, point: "end" }), at("gamma", 2, { damagedBytes: 4096 })],
    "gamma",
  ],
])("the best replica is %s", (_, copies, host) => {
  expect(bestOf(copies)?.host).toBe(host);
});
