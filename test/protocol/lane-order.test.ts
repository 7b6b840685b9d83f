import { expect, test } from "vitest";
import { ReceivingOrder, SendingOrder } from "../../protocol/lane-order.ts";

test("a frame of the stream waits for the frames that took lanes before it", () => {
  const [sending, order] = [new SendingOrder(), new ReceivingOrder<string>()];
  const [a, b] = [sending.onLane(), sending.onLane()];
  order.skipTo(sending.skip()!);
  expect(sending.skip()).toBeUndefined();
  order.fromStream("c");
  order.fromLane(b, "b");
  expect([order.take(), order.isStreamAhead]).toEqual([undefined, true]);
  order.fromLane(a, "a");
  expect([order.take(), order.take(), order.take(), order.isStreamAhead]).toEqual(["a", "b", "c", false]);
});

test("no position can be used twice", () => {
  const order = new ReceivingOrder<string>();
  order.fromLane(0, "a");
  expect(() => order.fromLane(0, "waiting")).toThrow(/used twice/);
  order.take();
  expect(() => order.fromLane(0, "late")).toThrow(/used twice/);
  expect(() => order.fromStream("without a skip")).toThrow(/used twice/);
  expect(() => order.skipTo(0)).toThrow(/goes back/);
});
