/** Tests the count of a relay's bytes in a month. */

import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, expect, it } from "vitest";
import { RelayUsage } from "../../../../node/control/reach/relay-usage.ts";
import { createLog } from "../../../../node/system/log.ts";

const folder = mkdtempSync(join(tmpdir(), "sojourn-relayed-"));
afterAll(() => rmSync(folder, { recursive: true }));

async function loaded(name: string, at: string, lines: string[] = []): Promise<RelayUsage> {
  const log = createLog({ level: "warn", sink: (line) => lines.push(line) });
  const usage = new RelayUsage({ file: join(folder, name), log, wallMs: () => Date.parse(at) }, 1000);
  await usage.load();
  return usage;
}

it("the month's count outlasts a restart and a wrong clock, and the next month begins at 0", async () => {
  const first = await loaded("kept", "2031-01-01T00:00Z");
  first.add("data", 600);
  first.add("control", 100);
  await first.save();
  const wrongClock = await loaded("kept", "1970-01-01T00:01Z");
  wrongClock.add("control", 5);
  await wrongClock.save();
  expect(await loaded("kept", "2031-01-31T23:59Z")).toMatchObject({ monthBytes: 700, leftBytes: 300 });
  expect(await loaded("kept", "2031-02-01T00:00Z")).toMatchObject({ monthBytes: 0, leftBytes: 1000 });
});

it("the log says once that the month's bytes are used up", async () => {
  const lines: string[] = [];
  const usage = await loaded("full", "2031-01-01T00:00Z", lines);
  for (const bytes of [999, 2, 50]) usage.add("data", bytes);
  await usage.save();
  expect(usage.leftBytes).toBe(0);
  expect(lines).toEqual([expect.stringContaining("only control messages for the rest of the month")]);
});

it("a damaged file does not keep the daemon from starting, and the log names it", async () => {
  const lines: string[] = [];
  writeFileSync(join(folder, "damaged"), '{"bytesByMonth":');
  expect((await loaded("damaged", "2031-01-01T00:00Z", lines)).monthBytes).toBe(0);
  expect(lines).toEqual([expect.stringContaining(join(folder, "damaged"))]);
});
