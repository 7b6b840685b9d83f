import { expect, test } from "vitest";
import { Bottleneck, causeOf } from "../../../../../node/data/migration/source/bottleneck.ts";

const CALM = {
  isHeld: false,
  isReading: false,
  spareCores: 4,
  load: 0.3,
  bytesPerSecond: 2e8,
  isNear: true,
};

test.each([
  [{ isHeld: true, isReading: true }, "limit"],
  [{ bytesPerSecond: 9e8, isReading: true }, "link"],
  [{ isNear: false }, "link"],
  [{ load: 0.95 }, "processor"],
  [{ spareCores: 0, isReading: true }, "processor"],
  [{ isReading: true }, "disk"],
  [{}, "destination"],
])("on a link of 1 GB/s, %o means: %s", (change, cause) => {
  const seen = { ...CALM, ...change };
  const connection = {
    pace: () => ({ bytesPerSecond: 1e9, isNear: seen.isNear }),
    bytesSent: () => 0,
  };
  expect(causeOf({ ...seen, connection }, seen)).toBe(cause);
});

test("the most frequent cause is reported, and none for a short copy", () => {
  const bottleneck = new Bottleneck();
  bottleneck.note("disk");
  expect(bottleneck.report()).toEqual({});
  for (let look = 0; look < 5; look++) bottleneck.note("link");
  expect(bottleneck.report()).toEqual({ limitedBy: "link" });
});
