import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { FrameReader } from "../../../../node/hypervisors/stream-frames.ts";
import { XenOutgoingMemory } from "../../../../node/hypervisors/xen/outgoing-memory.ts";
import { BANNER } from "../../../../node/hypervisors/xen/xl-handshake.ts";
import { XlMigrate } from "../../../../node/hypervisors/xen/xl-migrate.ts";
import { StandInXl } from "./stand-in-xl.ts";
import { xlStream } from "./xl-streams.ts";

const PAGES = 8192;
const RECORD_PAGES = 1024;
const FIRST_PASS = Array.from({ length: PAGES / RECORD_PAGES }, (_, record) =>
  Array.from({ length: RECORD_PAGES }, (_, page) => record * RECORD_PAGES + page),
);
const STREAM = xlStream({ passes: [FIRST_PASS, [[3, 9]], [[3]]] });
/** xl writes this stream. It has two more records than `STREAM`; they name no existing page, so they are not sent. */
const WRITTEN = xlStream({
  passes: [[...FIRST_PASS, [PAGES, PAGES + 1], [PAGES + 2]], [[3, 9]], [[3]]],
  typeOf: (page, at) => (page < PAGES && at % 2 === 0 ? 0 : 0xf),
});

describe("when the memory of a Xen domain is sent", () => {
  let xl: StandInXl;
  let resumed: number;
  let settled: number;
  let suspendedAtMs: number | undefined;
  let outgoing: XenOutgoingMemory;
  let taken: { type: string; bytes: Buffer }[];
  /** The lengths of the parts in which the guest's memory is found in the stream. */
  let found: number[];
  let reading: Promise<void>;
  /** The reader of the stream takes no data before this promise resolves. */
  let mayRead: Promise<void>;
  let onFrame = (): void => {};

  beforeEach(async () => {
    mayRead = Promise.resolve();
    xl = new StandInXl(WRITTEN);
    resumed = 0;
    settled = 0;
    suspendedAtMs = undefined;
    taken = [];
    found = [];
    outgoing = await XenOutgoingMemory.begin({
      memoryBytes: PAGES * 4096,
      begin: () => XlMigrate.begin({ xl: xl.command, domid: 1, logPath: xl.logPath }),
      resume: async () => {
        resumed += 1;
      },
      settled: async () => {
        settled += 1;
        return suspendedAtMs;
      },
      whole: () => {},
      lastWords: async () => "",
    });
    reading = read();
    reading.catch(() => {});
  });

  afterEach(async () => {
    await outgoing.cancel();
    await reading.catch(() => {});
    xl.remove();
  });

  async function read(): Promise<void> {
    const frames = new FrameReader();
    for await (const bytes of outgoing.stream) {
      onFrame();
      await mayRead;
      found.push(...outgoing.extents.push(bytes).map(({ length }) => length));
      for (const part of frames.push(bytes)) {
        if (part.type === "data") taken.push({ type: "data", bytes: Buffer.from(part.data) });
        else taken.push({ type: part.type, bytes: Buffer.alloc(0) });
      }
    }
  }

  function converged(): Promise<{ number: number; remainingBytes: number }> {
    return new Promise((resolve) => outgoing.onPass((round) => round.converged && resolve(round)));
  }

  const data = (): Buffer => Buffer.concat(taken.map(({ bytes }) => bytes));
  const marks = (): string[] => taken.map(({ type }) => type).filter((type) => type !== "data");

  it("xl's memory stream is held back near the end of its first pass, while the guest runs", async () => {
    const { number: round, remainingBytes } = await converged();
    expect(round).toBe(1);
    expect(remainingBytes).toBeLessThanOrEqual(3 * RECORD_PAGES * 4096);
    expect(data().length).toBeLessThan(STREAM.length - RECORD_PAGES * 1024);
    expect(STREAM.subarray(0, data().length).equals(data())).toBe(true);
    expect(xl.running()).toHaveLength(1);
  });

  it("the freeze completes xl's memory stream, and xl has ended by then", async () => {
    await converged();
    await outgoing.freeze();
    expect(xl.running()).toEqual([]);
    expect(settled).toBe(1);
    const length = await outgoing.ended();
    expect(length).toBeGreaterThan(STREAM.length);
    await outgoing.cancel();
    await reading;
    expect(data().equals(STREAM)).toBe(true);
    expect(marks()).toEqual(["whole"]);
    // The source's xl must have been told that the receiver is ready, and nothing else.
    expect(xl.noted("said").toString()).toBe(BANNER);
    expect(resumed).toBe(0);
  });

  it("no page of xl's memory stream is cut in two by a frame, so that each can be left out", async () => {
    await converged();
    await outgoing.freeze();
    await outgoing.cancel();
    await reading;
    // Every second page of a record has no contents.
    expect(found).toHaveLength(PAGES / 2 + 2);
    expect(new Set(found)).toEqual(new Set([4096]));
  });

  it("a Xen guest's downtime begins when it is suspended, not when the freeze is requested", async () => {
    await converged();
    const { promise, resolve } = Promise.withResolvers<void>();
    mayRead = promise;
    const askedAtMs = performance.now();
    const frozen = outgoing.freeze();
    await new Promise((wait) => setTimeout(wait, 50));
    suspendedAtMs = performance.now();
    resolve();
    await frozen;
    const stoppedForMs = outgoing.stoppedForMs();
    expect(stoppedForMs).toBeLessThanOrEqual(performance.now() - suspendedAtMs);
    expect(stoppedForMs).toBeLessThan(performance.now() - askedAtMs - 45);
  });

  it("a Xen guest's downtime never begins before the freeze was requested", async () => {
    await converged();
    // Report a time at which another domain was suspended, long ago. It must not count.
    suspendedAtMs = 0;
    const askedAtMs = performance.now();
    await outgoing.freeze();
    expect(outgoing.stoppedForMs()).toBeLessThanOrEqual(performance.now() - askedAtMs);
  });

  it("xl's memory stream begins again after a thaw, with a mark", async () => {
    await converged();
    await outgoing.freeze();
    const first = await outgoing.ended();
    await outgoing.thaw();
    expect(resumed).toBe(1);
    await converged();
    await outgoing.freeze();
    expect(await outgoing.ended()).toBeGreaterThan(first);
    await outgoing.cancel();
    await reading;
    expect(marks()).toEqual(["whole", "again", "whole"]);
    expect(data().equals(Buffer.concat([STREAM, STREAM]))).toBe(true);
  });

  it("xl's memory stream begins again if the thaw comes during the freeze, which then fails", async () => {
    await converged();
    const { promise, resolve } = Promise.withResolvers<void>();
    mayRead = promise;
    const frozen = outgoing.freeze();
    const failed = expect(frozen).rejects.toThrow("resumed");
    const thawed = outgoing.thaw();
    resolve();
    await failed;
    await thawed;
    await converged();
    await outgoing.freeze();
    await outgoing.ended();
    await outgoing.cancel();
    await reading;
    expect(marks()).toEqual(["again", "whole"]);
    expect(data().subarray(-STREAM.length).equals(STREAM)).toBe(true);
  });

  it("a Xen guest is thawed although nothing reads its stream, and the old stream reports no more passes", async () => {
    await converged();
    const { promise, resolve } = Promise.withResolvers<void>();
    mayRead = promise;
    const failed = expect(outgoing.freeze()).rejects.toThrow("resumed");
    await new Promise<void>((resolve) => (onFrame = resolve));
    await outgoing.thaw();
    await failed;
    expect(resumed).toBe(1);
    resolve();
    await converged();
    expect(marks()).toEqual(["again"]);
    await outgoing.freeze();
    await outgoing.cancel();
    await reading;
    expect(data().subarray(-STREAM.length).equals(STREAM)).toBe(true);
  });

  it("xl's memory stream has no end if the migration is cancelled before the freeze, and xl ends", async () => {
    await converged();
    await outgoing.cancel();
    await reading;
    expect(xl.running()).toEqual([]);
    expect(marks()).toEqual([]);
    await expect(outgoing.ended()).rejects.toMatchObject({ code: "HYPERVISOR_PROCESS_FAILED" });
  });
});
