/** The parts of the switch process that need no tap. */

import { describe, expect, it } from "vitest";
import { CLAIMS_MAX, ClaimTable } from "../../../node/switch/claim-table.ts";
import { FLOODS_PER_SECOND, FloodLimit, SecondCopies } from "../../../node/switch/floods.ts";
import { FrameQueue } from "../../../node/switch/frame-queue.ts";
import { announcement, BROADCAST } from "../../../node/switch/frames.ts";
import { claimRecord, HEAD_BYTES, RecordReader, readClaim, record } from "../../../node/switch/records.ts";
import * as fc from "../../properties.ts";

const MAC = 0x5254_0012_3456;

describe("records", () => {
  it("arrive whole, however the stream is cut", () => {
    const records = fc.array(fc.tuple(fc.nat(255), fc.uint8Array({ maxLength: 40 })));
    fc.assert(
      fc.property(records, fc.array(fc.integer({ min: 1, max: 30 }), { minLength: 1 }), (sent, cuts) => {
        const stream = Buffer.concat(sent.map(([type, body]) => record(type, body)));
        const received: [number, Uint8Array][] = [];
        const reader = new RecordReader((type, body) => received.push([type, Uint8Array.from(body)]));
        for (let at = 0, turn = 0; at < stream.length; turn++) {
          const end = at + cuts[turn % cuts.length]!;
          reader.push(stream.subarray(at, end));
          at = end;
        }
        expect(received).toEqual(sent);
      }),
    );
  });

  it("a claim keeps its format, because switch processes of different versions talk to each other", () => {
    const claim = { mac: MAC, generation: 7, domain: "web" };
    expect(claimRecord(claim).toString("hex")).toBe("0200000f" + "525400123456" + "000000000007" + "776562");
    expect(readClaim(claimRecord(claim).subarray(HEAD_BYTES))).toEqual(claim);
  });
});

describe("claims", () => {
  it("the highest generation of a VM holds, in whichever order the claims arrive", () => {
    const table = new ClaimTable<string>();
    table.add("new", { mac: MAC, domain: "web", generation: 3 });
    table.add("old", { mac: MAC, domain: "web", generation: 2 });
    expect(table.holdersOf(MAC)).toEqual(["new"]);
    table.remove("new", MAC);
    expect(table.holdersOf(MAC)).toEqual(["old"]);
    table.remove("old", MAC);
    expect(table.holdersOf(MAC)).toBeUndefined();
  });

  it("a VM does not silence another VM that has the same address", () => {
    const table = new ClaimTable<string>();
    table.add("alpha", { mac: MAC, domain: "web", generation: 9 });
    table.add("beta", { mac: MAC, domain: "restored", generation: 1 });
    expect(table.holdersOf(MAC)).toEqual(["alpha", "beta"]);
  });

  it("one host cannot claim addresses without end", () => {
    const table = new ClaimTable<string>();
    for (let mac = 0; mac < CLAIMS_MAX; mac++) table.add("alpha", { mac, domain: "web", generation: 1 });
    table.add("alpha", { mac: 0, domain: "web", generation: 2 });
    expect(() => table.add("alpha", { mac: MAC, domain: "web", generation: 1 })).toThrow("more than");
  });
});

describe("broadcasts", () => {
  it("a storm is cut to the limit, and the limit recovers", () => {
    const limit = new FloodLimit();
    const passed = (nowMs: number): number =>
      Array.from({ length: 3 * FLOODS_PER_SECOND }).filter(() => limit.allows(nowMs)).length;
    expect([passed(5_000), passed(5_100), passed(60_000)]).toEqual([1_000, 100, 1_000]);
  });

  it("each frame passes once for each time that it was sent, whichever way is faster", () => {
    const frame = announcement(MAC, BROADCAST);
    fc.assert(
      fc.property(fc.shuffledSubarray([true, true, true, false, false, false], { minLength: 6 }), (ways) => {
        const copies = new SecondCopies();
        expect(ways.filter((isFromLan, atMs) => !copies.isSecond(frame, isFromLan, atMs))).toHaveLength(3);
      }),
    );
  });

  it("a frame that the LAN has padded is still a copy, and one that comes much later is none", () => {
    const frame = announcement(MAC, BROADCAST);
    const copies = new SecondCopies();
    expect(copies.isSecond(frame.subarray(0, 52), false, 0)).toBe(false);
    expect(copies.isSecond(frame, true, 10)).toBe(true);
    expect(copies.isSecond(frame, true, 20)).toBe(false);
    expect(copies.isSecond(frame, false, 10_000)).toBe(false);
  });
});

describe("the queue of a link", () => {
  /** Takes one frame every 10 ms for a second, from a queue in which each has waited `waitMs`. */
  function droppedAfterWaiting(waitMs: number): number {
    const queue = new FrameQueue();
    for (let atMs = 0; atMs < 2_000; atMs += 10) queue.push(Buffer.alloc(100), atMs);
    for (let turn = 0; turn < 100; turn++) queue.take(waitMs + 10 * (turn + queue.dropped));
    return queue.dropped;
  }

  it("drops nothing while frames wait briefly, and a few while they keep waiting long", () => {
    expect(droppedAfterWaiting(5)).toBe(0);
    expect(droppedAfterWaiting(80)).toBeGreaterThan(3);
    expect(droppedAfterWaiting(80)).toBeLessThan(50);
  });

  it("does not grow while the connection takes nothing", () => {
    const queue = new FrameQueue();
    const frame = Buffer.alloc(64 << 10);
    for (let count = 0; count < 1_000; count++) queue.push(frame, 0);
    expect(queue.dropped).toBe(1_000 - 64);
    expect(queue.take(5_000)).toBeUndefined();
  });
});
