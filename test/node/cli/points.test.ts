import { expect, test } from "vitest";
import { formatPoints } from "../../../node/cli/points.ts";

test("`points` of a domain without a fresh copy says how to get one", () => {
  expect(formatPoints("web", [])).toBe(
    "no host keeps recovery points of web; `sojourn protect web --on HOST` begins replication\n",
  );
});
