import { expect, test } from "vitest";
import { GuestEvents } from "../../../../node/hypervisors/qemu/guest-events.ts";
import { createLog } from "../../../../node/system/log.ts";

test("a guest that resets endlessly gets only a few lines in the log, and one with the number of the others", async () => {
  const lines: Record<string, unknown>[] = [];
  const counted = Promise.withResolvers<void>();
  const sink = (line: string): void => {
    lines.push(JSON.parse(line));
    if ("leftOut" in lines.at(-1)!) counted.resolve();
  };
  const events = new GuestEvents(createLog({ level: "info", sink }), { periodMs: 50 });
  const reset = { event: "RESET", data: { guest: true }, timestampMs: 1 };
  for (let count = 0; count < 1000; count++) events.note("loud", reset);
  events.note("quiet", reset);
  for (let count = 0; count < 30; count++) events.note("loud", { ...reset, event: "MIGRATION" });
  // Keep this process alive until the events are counted: the timers that count them do not.
  const alive = setInterval(() => undefined, 10);
  await counted.promise;
  clearInterval(alive);
  const ofLoud = lines.filter(({ domain, event }) => domain === "loud" && event === "RESET");
  expect(ofLoud).toHaveLength(11);
  expect(ofLoud.at(-1)).toMatchObject({ level: "warn", leftOut: 990 });
  expect(lines.filter(({ domain }) => domain === "quiet")).toHaveLength(1);
  expect(lines.filter(({ event }) => event === "MIGRATION")).toHaveLength(30);
});
