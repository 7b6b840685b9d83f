/** Plays migrations in simulated time: a guest, a link, and a hypervisor that makes pass after pass. */

import { describe, expect, it } from "vitest";
import { FreezeJudge } from "../../../../../../node/data/migration/source/memory/freeze-judge.ts";
import { MemoryGauge } from "../../../../../../node/data/migration/source/memory/memory-gauge.ts";
import { Slowdown } from "../../../../../../node/data/migration/source/memory/slowdown.ts";
import type { CpuCap } from "../../../../../../node/hypervisors/hypervisor.ts";
import { NO_LOG } from "../../../../../../node/system/log.ts";
import { type PauseSettings, pauseRulesOf } from "../../../../../../protocol/pause-policy.ts";

const MIB = 1 << 20;
const STEP_MS = 10;
const FRAME_BYTES = 64 << 10;
const USED_CORES = 0.5;

/** Rates are in MiB per second. `laterWireShare`: the bytes on the wire for each byte after the first pass. */
type Scene = {
  link: number;
  writes: number;
  hotMib?: number;
  usedMib?: number;
  laterWireShare?: number;
  coresMin?: number;
  cannotCap?: string;
  settings?: Partial<PauseSettings>;
  /** The link carries nothing in this time, and is lost if `isLost`. */
  silence?: { fromMs: number; toMs: number; isLost?: boolean };
};

type End = { pauseMs?: number; gaveUpWithMs?: number; caps: (number | undefined)[]; atMs: number };

async function play(scene: Scene): Promise<End> {
  const { link, writes, hotMib = 32, usedMib = 64, laterWireShare = 1, coresMin = 0.002, silence } = scene;
  const end: End = { caps: [], atMs: 0 };
  const nowMs = (): number => end.atMs;
  const cap: CpuCap = {
    usedCores: async () => USED_CORES,
    set: async (_, { cores }) => {
      if (scene.cannotCap !== undefined) throw new Error(scene.cannotCap);
      end.caps.push(Math.max(coresMin, cores));
      return end.caps.at(-1)!;
    },
    lift: async () => void end.caps.push(undefined),
  };
  const offsets = { producedBytes: 0, sentBytes: 0, takenBytes: 0 };
  const gauge = new MemoryGauge(offsets, { nowMs, bytesPerSecondMax: () => Number.POSITIVE_INFINITY });
  let isReady = false;
  const judge = new FreezeJudge({
    rules: pauseRulesOf({ freezeTimeoutMs: 10_000, ...scene.settings }),
    slowdown: new Slowdown({ domain: "vm", cap, gapMsMax: 500, log: NO_LOG, nowMs }),
    offsets,
    gauge,
    switchMs: 50,
    log: NO_LOG,
    nowMs,
    tell: (ready) => (isReady = ready),
    giveUp: (pauseMs) => (end.gaveUpWithMs = pauseMs),
  });
  const frames: { end: number; wireBytes: number }[] = [];
  let [pass, passBytes, toSendBytes, dirtyBytes, creditBytes] = [1, usedMib * MIB, usedMib * MIB, 0, 0];
  const linkBytesPerMs = (link * MIB) / 1000;
  for (; !isReady && end.gaveUpWithMs === undefined && end.atMs < 1_000_000; end.atMs += STEP_MS) {
    const share = Math.min(1, (end.caps.at(-1) ?? USED_CORES) / USED_CORES);
    dirtyBytes = Math.min(hotMib * MIB, dirtyBytes + (writes * MIB * share * STEP_MS) / 1000);
    if (silence?.isLost && end.atMs === silence.fromMs) await judge.rest();
    if (silence?.isLost && end.atMs === silence.toMs) {
      gauge.interrupted();
      judge.goOn();
    }
    if (silence !== undefined && end.atMs >= silence.fromMs && end.atMs < silence.toMs) continue;
    creditBytes = frames.length === 0 ? 0 : creditBytes + linkBytesPerMs * STEP_MS;
    while (frames.length > 0 && frames[0]!.wireBytes <= creditBytes) {
      creditBytes -= frames[0]!.wireBytes;
      offsets.takenBytes = frames.shift()!.end;
      judge.taken();
    }
    while (toSendBytes > 0 && !judge.isWindowFull && offsets.producedBytes - offsets.takenBytes < 16 * MIB) {
      const bytes = Math.min(FRAME_BYTES, toSendBytes);
      toSendBytes -= bytes;
      offsets.sentBytes = offsets.producedBytes += bytes;
      frames.push({ end: offsets.sentBytes, wireBytes: bytes * (pass > 1 ? laterWireShare : 1) });
      gauge.sent(frames.at(-1)!.wireBytes);
    }
    if (toSendBytes > 0 || isReady) continue;
    const converged = dirtyBytes <= MIB || (pass > 2 && dirtyBytes > 0.9 * passBytes) || pass >= 30;
    [passBytes, toSendBytes, dirtyBytes] = [dirtyBytes, dirtyBytes, 0];
    judge.passed({ number: pass++, remainingBytes: passBytes, converged });
    await new Promise(setImmediate);
  }
  const wireBytes = frames.reduce(
    (sum, frame) => sum + frame.wireBytes,
    (toSendBytes + dirtyBytes) * laterWireShare,
  );
  return isReady ? { ...end, pauseMs: wireBytes / linkBytesPerMs } : end;
}

describe("by default", () => {
  it.each([2.5, 119].flatMap((link) => [0.5, 2, 10].map((times) => ({ link, times }))))(
    "a guest that writes $times times as fast as a link of $link MiB/s stands still for less than a second",
    async ({ link, times }) => {
      const { pauseMs, caps } = await play({
        link,
        writes: times * link,
        hotMib: 4 * link,
        usedMib: 5 * link,
      });
      expect(pauseMs).toBeLessThan(950);
      expect(caps.length > 0).toBe(times > 1);
    },
  );

  it("an idle guest whose memory would fit into the relay's buffer is frozen only when it has been sent", async () => {
    const { pauseMs, caps, atMs } = await play({ link: 1, writes: 0.08, usedMib: 16 });
    expect(atMs).toBeGreaterThan(15_000);
    expect(pauseMs).toBeLessThan(950);
    expect(caps).toEqual([]);
  });

  it("a guest whose passes do not shrink is not slowed if its rest fits", async () => {
    const { pauseMs, caps } = await play({ link: 100, writes: 1000, hotMib: 40 });
    expect(pauseMs).toBeLessThan(950);
    expect(caps).toEqual([]);
  });

  it("a guest is not slowed if its pages take little of the link when they are sent again", async () => {
    const { pauseMs, caps } = await play({
      link: 2.5,
      writes: 2000,
      hotMib: 96,
      usedMib: 100,
      laterWireShare: 0.002,
    });
    expect(pauseMs).toBeLessThan(950);
    expect(caps).toEqual([]);
  });

  it("a link that stalls for a while does not get a calm guest slowed", async () => {
    const { pauseMs, caps } = await play({ link: 10, writes: 2, silence: { fromMs: 6_600, toMs: 11_000 } });
    expect(pauseMs).toBeLessThan(950);
    expect(caps).toEqual([]);
  });

  it("the cap is lifted while the link is down, and set again afterwards", async () => {
    const silence = { fromMs: 10_000, toMs: 30_000, isLost: true };
    const { pauseMs, caps } = await play({ link: 2, writes: 40, hotMib: 6, usedMib: 6, silence });
    expect(caps.slice(0, 3)).toEqual([USED_CORES / 4, undefined, USED_CORES / 4]);
    expect(pauseMs).toBeLessThan(950);
  });

  it("a guest that outruns the lowest cap is frozen if its pause is within freezeTimeoutMs, and else stays", async () => {
    const scene = { link: 2.5, writes: 100, coresMin: 0.1 };
    expect((await play({ ...scene, hotMib: 8 })).pauseMs).toBeCloseTo(3_400, -3);
    const { gaveUpWithMs, caps } = await play({ ...scene, hotMib: 32 });
    expect(gaveUpWithMs).toBeCloseTo(13_000, -3);
    expect(caps).toEqual([USED_CORES / 4, 0.1]);
  });

  it("a guest that cannot be slowed is treated like one that must not be", async () => {
    const scene = { link: 2.5, writes: 20, hotMib: 8 };
    expect((await play({ ...scene, cannotCap: "no cgroups" })).pauseMs).toBeCloseTo(3_400, -3);
    expect(await play({ ...scene, settings: { ifBusy: ["stay"] } })).toMatchObject({
      caps: [],
      pauseMs: expect.closeTo(3_400, -3),
    });
  });
});

describe("over a link with a round trip of 40 ms", () => {
  function stage() {
    const offsets = { producedBytes: 0, sentBytes: 0, takenBytes: 0 };
    const state = { atMs: 0, isReady: false };
    const nowMs = (): number => state.atMs;
    const gauge = new MemoryGauge(offsets, { nowMs, bytesPerSecondMax: () => Number.POSITIVE_INFINITY });
    const judge = new FreezeJudge({
      rules: pauseRulesOf({ freezeTimeoutMs: 10_000 }),
      slowdown: new Slowdown({ domain: "vm", cap: undefined, gapMsMax: 500, log: NO_LOG, nowMs }),
      offsets,
      gauge,
      switchMs: 50,
      log: NO_LOG,
      nowMs,
      tell: (isReady) => (state.isReady = isReady),
      giveUp: () => {},
    });
    const carry = (bytes: number): void => {
      offsets.sentBytes = offsets.producedBytes += bytes;
      gauge.sent(bytes);
      state.atMs += 40;
      offsets.takenBytes = offsets.sentBytes;
      judge.taken();
    };
    return { offsets, state, judge, carry };
  }

  it("an idle guest's small passes do not narrow the window for its last memory", () => {
    const { offsets, judge, carry } = stage();
    for (let pass = 0; pass < 100; pass++) carry(8 << 10);
    offsets.producedBytes += MIB / 2;
    expect(judge.isWindowFull).toBe(false);
  });

  it.each([
    { comparedPerSecond: 1000 * MIB, fits: true },
    { comparedPerSecond: 100 * MIB, fits: false },
    { comparedPerSecond: undefined, fits: false },
  ])(
    "200 MiB of small changes fit into the pause if the hypervisor compares $comparedPerSecond bytes a second: $fits",
    ({ comparedPerSecond, fits }) => {
      const { state, judge, carry } = stage();
      const rest = { remainingBytes: 200 * MIB, converged: true, bufferedBytes: 0 };
      for (let frame = 0; frame < 100; frame++) carry(MIB / 8);
      judge.passed({ ...rest, number: 2 });
      for (let frame = 0; frame < 8; frame++) carry(MIB / 8);
      judge.passed({ ...rest, number: 3, ...(comparedPerSecond && { comparedPerSecond }) });
      expect([state.isReady, judge.restBytesMax >= rest.remainingBytes]).toEqual([fits, fits]);
    },
  );

  it("a guest that makes no further pass is reported as ready again after a lost link, unless it was thawed", async () => {
    const { state, judge, carry } = stage();
    carry(8 << 10);
    judge.passed({ number: 1, remainingBytes: 0, converged: true, bufferedBytes: 0 });
    const isToldAfterLoss = async (): Promise<boolean> => {
      state.isReady = false;
      await judge.rest();
      judge.goOn();
      return state.isReady;
    };
    expect(await isToldAfterLoss()).toBe(true);
    judge.thawed();
    expect(await isToldAfterLoss()).toBe(false);
  });

  it("a guest does not wait for bytes that its hypervisor had buffered, and has dropped", () => {
    const { state, judge, carry } = stage();
    carry(8 << 10);
    judge.passed({ number: 1, remainingBytes: 0, converged: true, bufferedBytes: MIB });
    expect(state.isReady).toBe(false);
    judge.passed({ number: 1, remainingBytes: 0, converged: true, bufferedBytes: 0 });
    expect(state.isReady).toBe(true);
  });
});

describe("with a chosen limit", () => {
  it("a guest is slowed until its pause fits", async () => {
    const { pauseMs } = await play({ link: 100, writes: 1000, hotMib: 40, settings: { downtimeMaxMs: 200 } });
    expect(pauseMs).toBeLessThan(150);
  });

  it("a guest rather stays than stands still for longer", async () => {
    const end = await play({
      link: 2.5,
      writes: 20,
      hotMib: 8,
      settings: { downtimeMaxMs: 2_000, ifBusy: ["stay"] },
    });
    expect(end.pauseMs).toBeUndefined();
    expect(end.gaveUpWithMs).toBeGreaterThan(3_000);
  });

  it("a guest is not slowed for a pause that the operator accepts", async () => {
    const { pauseMs, caps } = await play({ link: 2.5, writes: 20, settings: { downtimeMaxMs: 20_000 } });
    expect(pauseMs).toBeCloseTo(13_000, -3);
    expect(caps).toEqual([]);
  });
});
