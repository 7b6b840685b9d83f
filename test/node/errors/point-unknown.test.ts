import { expect, test } from "vitest";
import { NodeError } from "../../../node/errors/errors.ts";

test("a host without recovery points does not advise `points`, which it may refuse", () => {
  const remedyFor = (points: string[]): string | undefined =>
    new NodeError("POINT_UNKNOWN", { domain: "web", host: "beta", point: "1.9", points }).remedy;
  expect(remedyFor([])).toContain("`sojourn show web`");
  expect(remedyFor(["1.end"])).toContain("`sojourn show web`");
  expect(remedyFor(["1.2", "1.1"])).toContain("`sojourn points web`");
});
