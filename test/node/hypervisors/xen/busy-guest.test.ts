import { Readable } from "node:stream";
import { setImmediate } from "node:timers/promises";
import { expect, it, onTestFinished } from "vitest";
import type { MemoryPass } from "../../../../node/hypervisors/memory-passes.ts";
import { FrameReader } from "../../../../node/hypervisors/stream-frames.ts";
import { XenOutgoingMemory } from "../../../../node/hypervisors/xen/outgoing-memory.ts";
import { XlMigrate } from "../../../../node/hypervisors/xen/xl-migrate.ts";
import { StandInXl } from "./stand-in-xl.ts";
import { xlStream } from "./xl-streams.ts";

const PAGE_BYTES = 4096;
const NO_LIMIT = { isUrgent: () => false, unaskedMsMax: 0, stopped: () => {}, resumed: () => {} };

/** A stream whose passes have so many pages. The last one is that of the suspended guest. */
function streamOf(...counts: number[]): Buffer {
  const passes = counts.map((length) => [Array.from({ length }, (_, page) => page)]);
  return xlStream({ passes, typeOf: () => 0 });
}

const BUSY = streamOf(400, 200, 200, 200, 200, 200);
const SLOWED = streamOf(400, 200, 100, 50, 25, 12);

async function freeze(streams: readonly Buffer[], restPagesMax: (passes: readonly MemoryPass[]) => number) {
  const xls = streams.map((stream) => new StandInXl(stream));
  const unused = [...xls];
  const outgoing: XenOutgoingMemory = await XenOutgoingMemory.begin({
    memoryBytes: 400 * PAGE_BYTES,
    begin: async () => {
      const { command, logPath } = unused.shift()!;
      const migrate = await XlMigrate.begin({ xl: command, domid: 1, logPath });
      await migrate.begun();
      return migrate;
    },
    // As if xl had suspended the guest just before it was ended.
    resume: async (): Promise<void> => outgoing.suspended(performance.now()),
    settled: async () => undefined,
    whole: () => {},
    lastWords: async () => "",
  });
  onTestFinished(() => {
    for (const xl of xls) xl.remove();
  });
  const passes: MemoryPass[] = [];
  const held = Promise.withResolvers<void>();
  const restBytesMax = (): number => restPagesMax(passes) * PAGE_BYTES;
  const told: string[] = [];
  outgoing.keepTo({
    ...NO_LIMIT,
    restBytesMax,
    stopped: () => told.push("stopped"),
    resumed: () => told.push("resumed"),
  });
  outgoing.onPass((pass) => (pass.isHeld ? held.resolve() : passes.push(pass)));
  const marks: string[] = [];
  const reading = (async () => {
    const frames = new FrameReader();
    for await (const bytes of outgoing.stream)
      marks.push(...[...frames.push(bytes)].flatMap(({ type }) => (type === "data" ? [] : type)));
  })();
  await held.promise;
  await outgoing.freeze();
  await outgoing.cancel();
  await reading;
  return { marks, passes, told };
}

it("xl is not disturbed if its passes shrink enough", async () => {
  const { marks, passes } = await freeze([SLOWED], () => 20);
  expect(marks).toEqual(["whole"]);
  expect(passes.map(({ remainingBytes, converged }) => [remainingBytes / PAGE_BYTES, converged])).toEqual([
    [100, false],
    [50, false],
    [25, false],
    [0, true],
  ]);
});

it("xl's stream begins again if its fifth pass shows that the guest would stand still for too long", async () => {
  const { marks, passes, told } = await freeze([BUSY, SLOWED], () => 20);
  // The pause counts from Xen's suspend, and not on while the guest runs again.
  expect(told).toEqual(["stopped", "resumed"]);
  expect(marks).toEqual(["again", "whole"]);
  expect(passes[3]).toEqual({ number: 5, remainingBytes: 200 * PAGE_BYTES, converged: true, isLast: true });
});

it("xl goes on if a longer pause is accepted at its last pass", async () => {
  const { marks } = await freeze([BUSY], (passes) => (passes.some(({ isLast }) => isLast) ? 300 : 20));
  expect(marks).toEqual(["whole"]);
});

it.each(["thaw", "cancel"] as const)("a %s waits for an xl that is just beginning again", async (method) => {
  const xl = new StandInXl(BUSY);
  onTestFinished(() => xl.remove());
  const [asked, allowed, held] = [1, 2, 3].map(() => Promise.withResolvers<void>());
  const begun: XlMigrate[] = [];
  let begins = 0;
  const outgoing = await XenOutgoingMemory.begin({
    memoryBytes: 400 * PAGE_BYTES,
    begin: async () => {
      if (++begins === 2) {
        asked!.resolve();
        await allowed!.promise;
      }
      begun.push(await XlMigrate.begin({ xl: xl.command, domid: 1, logPath: xl.logPath }));
      return begun.at(-1)!;
    },
    resume: async () => {},
    settled: async () => undefined,
    whole: () => {},
    lastWords: async () => "",
  });
  outgoing.keepTo({ ...NO_LIMIT, restBytesMax: () => 0 });
  outgoing.onPass(() => held!.resolve());
  const reading = Readable.from(outgoing.stream).toArray();
  await held!.promise;
  const frozen = outgoing.freeze().catch(() => "given up");
  await asked!.promise;
  let hasEnded = false;
  const ending = outgoing[method]().then(() => {
    hasEnded = true;
  });
  await setImmediate();
  expect({ begins, hasEnded }).toEqual({ begins: 2, hasEnded: false });
  allowed!.resolve();
  await ending;
  expect(begun[1]!.stream.destroyed).toBe(true);
  expect(begins).toBe(method === "thaw" ? 3 : 2);
  expect(await frozen).toBe("given up");
  await outgoing.cancel();
  await reading;
});
