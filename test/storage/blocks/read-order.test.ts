import { expect, test } from "vitest";
import { ReadOrder } from "../../../storage/blocks/read-order.ts";

test("a read waits only for the one that it continues, and runs although that has failed", async () => {
  const order = new ReadOrder();
  const first = Promise.withResolvers<void>();
  const begun: number[] = [];
  const reads = [0, 10, 50].map((offset) =>
    order.run({ offset, length: 10 }, async () => {
      begun.push(offset);
      if (offset === 0) await first.promise;
    }),
  );
  await reads[2];
  expect(begun).toEqual([0, 50]);
  first.reject(new Error("EIO"));
  await expect(reads[0]).rejects.toThrow("EIO");
  await reads[1];
  expect(begun).toEqual([0, 50, 10]);
});
