import { afterEach, beforeEach, describe, expect, it, vi } from "vitest";
import { Standstill } from "../../../../../../node/data/migration/source/memory/standstill.ts";

describe("if a frozen guest stands still for too long", () => {
  let said: string[];
  let standstill: Standstill;

  beforeEach(() => {
    vi.useFakeTimers();
    said = [];
    standstill = new Standstill(10_000, {
      tryAgain: ({ message }) => said.push(`again: ${message}`),
      inVain: (reason) => said.push(`in vain: ${reason}`),
    });
  });
  afterEach(() => {
    vi.useRealTimers();
  });

  it("a guest that was frozen for too long is not frozen again if the link is too slow for its memory", () => {
    const relay = { takenBytes: 5 << 20, leftBytes: 3 << 20 };
    standstill.begin(relay);
    for (let second = 1; second <= 8; second++) {
      vi.advanceTimersByTime(1_000);
      relay.takenBytes += 128 << 10;
    }
    vi.advanceTimersByTime(2_000);
    expect(said).toEqual([expect.stringMatching(/in vain: .* only 1MiB .* the link is too slow/)]);
  });

  it("a guest that was frozen for too long is frozen again if the link took a part of its memory and stopped", () => {
    const relay = { takenBytes: 5 << 20, leftBytes: 3 << 20 };
    standstill.begin(relay);
    vi.advanceTimersByTime(10);
    relay.takenBytes += 1 << 20;
    vi.advanceTimersByTime(9_990);
    expect(said).toEqual([expect.stringContaining("again:")]);
  });

  it("a guest that was frozen for too long is frozen again if nothing moved, but not for ever", () => {
    for (let attempt = 0; attempt < 3; attempt++) {
      standstill.begin({ takenBytes: 5 << 20, leftBytes: attempt });
      vi.advanceTimersByTime(10_000);
    }
    expect(said).toEqual([
      expect.stringContaining("again:"),
      expect.stringContaining("again:"),
      expect.stringContaining("in vain:"),
    ]);
  });

  it("the time counts from the guest's stop, however late and however often that is reported", () => {
    const relay = { takenBytes: 0, leftBytes: 0 };
    standstill.begin(relay, 6_000);
    vi.advanceTimersByTime(3_000);
    standstill.begin(relay, 0);
    vi.advanceTimersByTime(999);
    expect(said).toEqual([]);
    vi.advanceTimersByTime(1);
    expect(said).toEqual([expect.stringContaining("again:")]);
  });

  it("a frozen guest that runs on in time is left alone", () => {
    standstill.begin({ takenBytes: 0, leftBytes: 0 });
    standstill.end();
    vi.advanceTimersByTime(60_000);
    expect(said).toEqual([]);
  });
});
