import { describe, expect, test, vi } from "vitest";
import { formatProgress, formatShare, progressPrinter } from "../../../node/cli/progress.ts";
import { progress } from "../api/samples.ts";

describe("while a migration runs", () => {
  test("the progress line has the phase, the share, the bytes, the rates and the time left", () => {
    expect(formatProgress({ ...progress, iteration: 2, memoryBytes: 1 << 20 })).toMatchInlineSnapshot(
      `"pre-copy #2 25%, disk 25MiB of 100MiB, memory 1MiB, 50MiB/s, dirty 1MiB/s, ETA 1.5 s"`,
    );
  });

  test("the progress line says that the link is down, and then leaves out the rates", () => {
    const line = formatProgress({ ...progress, connected: false });
    expect(line).toContain("link down");
    expect(line).not.toContain("/s");
  });

  test("the progress line says what the hosts do before there is anything to count", () => {
    const begun = { ...progress, sentBytes: 3000, totalBytes: 3000, connected: false };
    expect(formatProgress({ ...begun, phase: "negotiating" })).toBe("connecting to the peer");
    expect(formatProgress({ ...begun, phase: "reconciling", connected: true })).toBe(
      "finding out what to send",
    );
  });

  test("the progress line has no share if the total is unknown, and never more than the whole", () => {
    expect(formatShare({ sentBytes: 5 })).toBe("");
    expect(formatShare({ sentBytes: 5, totalBytes: 0 })).toBe("");
    expect(formatShare({ sentBytes: 9, totalBytes: 8 })).toBe(" 100%");
  });

  test("without a terminal there is a line for each phase, and at least one every 30 seconds", () => {
    let nowMs = 0;
    const clock = vi.spyOn(performance, "now").mockImplementation(() => nowMs);
    const written: string[] = [];
    const printer = progressPrinter({ write: (text: string) => written.push(text) > 0 }, "web to beta");
    for (let second = 0; second <= 65; second++) {
      nowMs = second * 1000;
      printer.update({ ...progress, phase: second < 5 ? "pre-copy" : "memory-copy" });
    }
    clock.mockRestore();
    expect(written.map((line) => /: ([\w-]+)/.exec(line)?.[1])).toEqual([
      ...["pre-copy", "memory-copy", "memory-copy", "memory-copy"],
    ]);
  });

  test("a serial console, which reports no width, counts as 80 columns", () => {
    const written: string[] = [];
    const terminal = { isTTY: true, columns: 0, write: (text: string) => written.push(text) > 0 };
    progressPrinter(terminal, "x".repeat(100)).update(progress);
    expect(written).toEqual([`\r\x1b[K${"x".repeat(79)}`]);
  });

  test("the progress line is rewritten in place on a terminal, never wrapped, and removed at the end", () => {
    const written: string[] = [];
    const terminal = { isTTY: true, columns: 20, write: (text: string) => written.push(text) > 0 };
    const printer = progressPrinter(terminal, "web to beta");
    printer.update(progress);
    printer.update({ ...progress, phase: "post-copy" });
    printer.end();
    printer.end();
    expect(written).toEqual(["\r\x1b[Kweb to beta: pre-co", "\r\x1b[Kweb to beta: post-c", "\r\x1b[K"]);
  });
});
