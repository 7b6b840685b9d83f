import { afterEach, expect, test, vi } from "vitest";
import { StoredBatch } from "../../../../node/data/transfer/stored-batch.ts";

afterEach(() => vi.useRealTimers());

function batchOf(hasPipeline = true) {
  vi.useFakeTimers();
  const answers: (number | readonly number[])[] = [];
  const batch = new StoredBatch({ hasPipeline }, (answer) =>
    answers.push(answer.type === "stored" ? answer.ticket : answer.tickets),
  );
  const store = (
    ticket: number,
    { bytes = 1 << 20, purpose = "precopy" as "precopy" | "push" } = {},
  ): void => {
    batch.arrived({
      type: "blocks",
      ticket,
      purpose,
      vbd: 0,
      runs: [],
      zeroes: [],
      data: new Uint8Array(bytes),
    });
    batch.stored(ticket);
  };
  return { answers, store };
}

test("long messages share an answer, and the last ones get theirs after a pause", () => {
  const { answers, store } = batchOf();
  for (const ticket of [1, 2, 3, 4, 5, 6]) store(ticket);
  expect(answers).toEqual([[1, 2, 3, 4]]);
  vi.runAllTimers();
  expect(answers).toEqual([
    [1, 2, 3, 4],
    [5, 6],
  ]);
});

test("a short message and post-copy are answered at once", () => {
  const { answers, store } = batchOf();
  store(1);
  store(2, { bytes: 4096 });
  store(3, { purpose: "push" });
  expect(answers).toEqual([[1, 2], 3]);
});

test("a host without a pipeline gets an answer for each message", () => {
  const { answers, store } = batchOf(false);
  for (const ticket of [1, 2]) store(ticket);
  expect(answers).toEqual([1, 2]);
});
