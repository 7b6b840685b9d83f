/**
 * Tests the map of a disk. It shows in which generation (stay of the domain on one host) each block was last written,
 * and which blocks the copies on other hosts lack.
 */

import { expect, test } from "vitest";
import type { VbdMap } from "../../node/contract/api.ts";
import { createDomain, VBD_BYTES } from "./hosts.ts";
import { alpha, beta, startTwoHosts } from "./two-hosts.ts";

startTwoHosts();

test("the map of a vbd shows in which generation each block was written, and how much each copy lacks", async () => {
  await createDomain(alpha, "web", { workload: "idle" });
  const first = await alpha.call("map", { domain: "web" });
  expect(first).toMatchObject({ vbd: "root", sizeBytes: VBD_BYTES, from: 0, to: VBD_BYTES, copies: [] });
  expect(lanesOf(first)).toEqual([
    [1, 1],
    [0, 0],
  ]);
  const written = first.lanes[0]!.bytes;
  expect(written).toBeGreaterThan(0);

  await alpha.call("migrate", { domain: "web", to: "beta" });
  const moved = await beta.call("map", { domain: "web", cells: 16 });
  expect(lanesOf(moved)).toEqual([
    [2, 2],
    [1, 1],
  ]);
  // The map takes the names of the hosts from the certificate of the move. The certificate is complete only when both
  // hosts have signed it, which is a moment after the move.
  const names = async () => (await beta.call("map", { domain: "web" })).lanes.map(({ hostName }) => hostName);
  await expect.poll(names, { timeout: 30_000 }).toEqual(["beta", "alpha"]);
  expect(moved.lanes[0]!.bytes + moved.lanes[1]!.bytes).toBeGreaterThanOrEqual(written);
  expect(moved.copies).toEqual([{ hostName: "alpha", generation: 1, lacksBytes: moved.lanes[0]!.bytes }]);
  const cells = Buffer.from(moved.lanes[1]!.cells, "base64");
  expect(cells).toHaveLength(16);
  expect(cells.some((cell) => cell > 0)).toBe(true);

  const part = await beta.call("map", { domain: "web", vbd: "root", from: 4096, to: 12_288 });
  expect(part).toMatchObject({ from: 4096, to: 12_288, cellBytes: 4096 });
  await expect(beta.call("map", { domain: "web", vbd: "none" })).rejects.toMatchObject({
    code: "VBD_UNKNOWN",
  });
  // Alpha has only a copy, so it asks beta.
  expect(await alpha.call("map", { domain: "web", cells: 16 })).toMatchObject({
    seenBy: "beta",
    copies: moved.copies.map(({ hostName }) => ({ hostName })),
  });
});

function lanesOf({ lanes }: VbdMap): number[][] {
  return lanes.map(({ first, last }) => [first, last]);
}
