import { expect, test } from "vitest";
import { WriteWatch } from "../../../../node/data/forecast/write-watch.ts";

/**
 * Makes a `WriteWatch`, which measures twice how much a domain has written. Its clock moves only while it waits
 * between the two measurements.
 */
function watch() {
  let nowMs = 0;
  const pause = async (ms: number): Promise<void> => {
    nowMs += ms;
  };
  return new WriteWatch({ nowMs: () => nowMs, wallMs: () => 0 }, pause);
}

function looks(...bytes: number[]): () => Promise<number> {
  return async () => {
    const next = bytes.shift();
    if (next === undefined) throw new Error("the VM is off");
    return next;
  };
}

test("a domain's write rate is measured by reading its count of written bytes twice", async () => {
  const watched = watch();
  await watched.watch("web", looks(100, 700));
  expect(watched.seen.get("web")).toEqual({ bytes: 600, ms: 10_000 });
});

test("a domain that moves or ends between the two readings has no write rate, and can be measured again", async () => {
  const watched = watch();
  await watched.watch("web", looks(100, 0));
  await watched.watch("web", looks(100));
  expect(watched.seen.size).toBe(0);
  await watched.watch("web", looks(100, 100));
  expect(watched.seen.get("web")!.bytes).toBe(0);
});
