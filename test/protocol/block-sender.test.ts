import { describe, expect, it } from "vitest";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { BlockSender, countOf, type Shipment } from "../../protocol/block-sender.ts";

function senderOf(blocks: readonly number[], hotSendsMax = 2): BlockSender {
  const sender = new BlockSender([16, 16], { hotSendsMax });
  sender.toSend[0]!.union(BlockBitmap.of(16, blocks));
  return sender;
}

function blocksOf(shipments: readonly Shipment[]): number[] {
  return shipments.flatMap(({ runs }) =>
    runs.flatMap(({ start, count }) => Array.from({ length: count }, (_, index) => start + index)),
  );
}

describe("block sender", () => {
  it("the block sender returns each block once, in order", () => {
    const sender = senderOf([1, 2, 3, 9]);
    expect(blocksOf(sender.take(100))).toEqual([1, 2, 3, 9]);
    expect(sender.take(100)).toEqual([]);
    expect(sender.remainingBlocks).toBe(0);
  });

  it("a shipment has no more blocks than one message may have", () => {
    const shipments = senderOf([1, 2, 3, 9, 10]).take(100, 2);
    expect(shipments.map((shipment) => blocksOf([shipment]))).toEqual([[1, 2], [3, 9], [10]]);
  });

  it("the block sender has at most the given number of unacknowledged blocks", () => {
    const sender = senderOf([1, 2, 3, 9]);
    const [shipment] = sender.take(3);
    expect(shipment?.runs).toEqual([{ start: 1, count: 3 }]);
    expect(sender.take(3)).toEqual([]);
    expect(sender.acknowledge(shipment!.ticket)).toBe(true);
    expect(blocksOf(sender.take(3))).toEqual([9]);
  });

  it("a ticket of the block sender can be acknowledged only once", () => {
    const sender = senderOf([1]);
    const [shipment] = sender.take(1);
    expect(sender.acknowledge(shipment!.ticket)).toBe(true);
    expect(sender.acknowledge(shipment!.ticket)).toBe(false);
    expect(sender.isIdle).toBe(true);
  });

  it("the block sender returns blocks of every vbd", () => {
    const sender = senderOf([15]);
    sender.toSend[1]!.add(0);
    expect(sender.take(100).map(({ vbd }) => vbd)).toEqual([0, 1]);
  });

  it("blocks that a guest waits for come first, even above the limit of unacknowledged blocks", () => {
    const sender = senderOf([1, 2, 3, 9]);
    sender.take(2);
    sender.hurry(0, [{ start: 9, count: 1 }]);
    const [urgent] = sender.take(2);
    expect(urgent).toMatchObject({ urgent: true, runs: [{ start: 9, count: 1 }] });
  });

  it("single blocks that a guest waits for do not cut the messages with other blocks into small ones", () => {
    const sender = new BlockSender([10_000], { hotSendsMax: 1 });
    sender.add([BlockBitmap.full(10_000)]);
    const underWay = sender.take(64, 16);
    const sizes = new Set<number>();
    for (let turn = 0; turn < 100; turn++) {
      sender.hurry(0, [{ start: 9_999 - turn, count: 1 }]);
      sender.acknowledge(underWay.shift()!.ticket);
      for (const shipment of sender.take(64, 16)) {
        underWay.push(shipment);
        if (!shipment.urgent) sizes.add(countOf(shipment.runs));
      }
    }
    expect([...sizes]).toEqual([16]);
  });

  it("a block that is already being sent is not sent again because a guest waits for it", () => {
    const sender = senderOf([1]);
    sender.take(2);
    sender.hurry(0, [{ start: 1, count: 1 }]);
    expect(sender.take(2)).toEqual([]);
  });

  it("after a block that a guest waited for, the block sender continues with the blocks next to it", () => {
    const sender = senderOf([1, 2, 8, 9, 10]);
    sender.hurry(0, [{ start: 8, count: 1 }]);
    expect(blocksOf(sender.take(3))).toEqual([8, 9, 10]);
  });

  it("a block is held back while an older version of it is being sent", () => {
    const sender = senderOf([1, 2, 3]);
    const [shipment] = sender.take(100);
    sender.add([BlockBitmap.of(16, [2, 4]), new BlockBitmap(16)]);
    expect(blocksOf(sender.take(100))).toEqual([4]);
    sender.acknowledge(shipment!.ticket);
    expect(blocksOf(sender.take(100))).toEqual([2]);
  });

  it("after a lost link, unacknowledged blocks are sent again and do not count as sent", () => {
    const sender = senderOf([1, 2]);
    const [first] = sender.take(1);
    sender.acknowledge(first!.ticket);
    sender.take(1);
    sender.takeBack();
    expect(sender.distinctBlocks).toBe(1);
    expect(blocksOf(sender.take(10))).toEqual([2]);
  });

  it("a block that was lost with a link does not count as sent once more", () => {
    const sender = senderOf([1], 2);
    const [first] = sender.take(1);
    sender.acknowledge(first!.ticket);
    sender.toSend[0]!.add(1);
    sender.take(1);
    sender.takeBack();
    expect(sender.distinctBlocks).toBe(1);
    const dirty = [BlockBitmap.of(16, [1]), new BlockBitmap(16)];
    expect(sender.hot(dirty)[0]!.population).toBe(0);
  });

  it("a block counts as hot once it was sent hotSendsMax times", () => {
    const sender = senderOf([1], 2);
    const dirty = [BlockBitmap.of(16, [1, 2]), new BlockBitmap(16)];
    for (let times = 1; times <= 2; times++) {
      expect([...sender.hot(dirty)[0]!]).toEqual([]);
      sender.toSend[0]!.add(1);
      for (const { ticket } of sender.take(1)) sender.acknowledge(ticket);
    }
    expect([...sender.hot(dirty)[0]!]).toEqual([1]);
    expect(sender.sentBlocks - sender.distinctBlocks).toBe(1);
  });

  it("the blocks of one shipment are counted apart, if some of them were sent more often than others", () => {
    const sender = senderOf([], 3);
    const all = [BlockBitmap.of(16, [0, 1, 2, 3, 4, 5, 6, 7]), new BlockBitmap(16)];
    const send = (...blocks: number[]): void => {
      sender.add([BlockBitmap.of(16, blocks), new BlockBitmap(16)]);
      for (const { ticket } of sender.take(100)) sender.acknowledge(ticket);
    };
    send(2, 3, 5);
    send(2, 3, 5, 6);
    send(1, 2, 3, 4, 5, 6, 7);
    expect([...sender.hot(all)[0]!]).toEqual([2, 3, 5]);
    // The link is lost with this shipment, so its blocks count as often as before.
    sender.add([BlockBitmap.of(16, [1, 2, 4, 5, 6, 7]), new BlockBitmap(16)]);
    sender.take(100);
    expect([...sender.hot(all)[0]!]).toEqual([2, 3, 5, 6]);
    sender.takeBack();
    send(0);
    expect(sender.distinctBlocks).toBe(8);
    expect([...sender.hot(all)[0]!]).toEqual([2, 3, 5, 6]);
  });

  it("a restarted block sender sends exactly the blocks that the destination misses, none of them as urgent", () => {
    const sender = senderOf([1, 2, 3]);
    sender.take(2);
    sender.hurry(0, [{ start: 3, count: 1 }]);
    sender.restart([BlockBitmap.of(16, [2, 3]), new BlockBitmap(16)]);
    const shipments = sender.take(100);
    expect(blocksOf(shipments).sort()).toEqual([2, 3]);
    expect(shipments.every(({ urgent }) => !urgent)).toBe(true);
  });

  it("blocks that the guest has written are not sent now, and those sent before are counted as sent in vain", () => {
    const sender = senderOf([1, 2, 3, 9]);
    const [shipment] = sender.take(2);
    sender.acknowledge(shipment!.ticket);
    sender.putOff([BlockBitmap.of(16, [2, 3]), new BlockBitmap(16)]);
    expect([sender.sentInVain, sender.upToDateBlocks]).toEqual([1, 1]);
    // The block is already known to be old, so a second write to it wastes nothing.
    sender.putOff([BlockBitmap.of(16, [2]), new BlockBitmap(16)]);
    expect(sender.sentInVain).toBe(1);
    expect(blocksOf(sender.take(100))).toEqual([9]);
  });

  it("the sender can move to the part of the disk where the guest has written nothing", () => {
    const sender = senderOf([1, 2, 3, 9, 12]);
    sender.moveAwayFrom([BlockBitmap.of(16, [0, 1, 2]), BlockBitmap.full(16)]);
    expect(blocksOf(sender.take(1))).toEqual([9]);
  });

  it("withheld blocks are taken out of their shipment, and a shipment without blocks is over", () => {
    const sender = senderOf([1, 2, 3]);
    const [shipment] = sender.take(3);
    const { ticket } = shipment!;
    expect(sender.withhold(ticket, [{ start: 2, count: 1 }])).toBe(true);
    expect([sender.sentBlocks, sender.inFlightBlocks, sender.distinctBlocks]).toEqual([2, 2, 2]);
    // The block is not on its way, so it may be sent again at once.
    sender.toSend[0]!.add(2);
    expect(blocksOf(sender.take(3))).toEqual([2]);
    expect(sender.withhold(ticket, [{ start: 1, count: 1 }])).toBe(true);
    expect(sender.withhold(ticket, [{ start: 3, count: 1 }])).toBe(true);
    expect(sender.acknowledge(ticket)).toBe(false);
    expect(sender.withhold(ticket, [{ start: 3, count: 1 }])).toBe(false);
  });

  it("after a lost link, blocks that were on their way are sent again, but not those that were withheld", () => {
    const sender = senderOf([1, 2, 3]);
    const [shipment] = sender.take(3);
    sender.withhold(shipment!.ticket, [{ start: 2, count: 1 }]);
    sender.takeBack();
    expect(blocksOf(sender.take(100))).toEqual([1, 3]);
  });
});
