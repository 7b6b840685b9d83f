import {
  closeSync,
  mkdirSync,
  mkdtempSync,
  openSync,
  readFileSync,
  rmSync,
  statSync,
  writeSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { cutLogs } from "../../../node/hypervisors/bounded-logs.ts";

const BYTES_MAX = 64 << 10;
const LINE_BYTES = 1 << 10;

let runDir: string;
let log: string;

beforeEach(() => {
  runDir = mkdtempSync(join(tmpdir(), "sojourn-logs-"));
  mkdirSync(join(runDir, "guest"));
  log = join(runDir, "guest", "console.log");
});
afterEach(() => rmSync(runDir, { recursive: true }));

function line(number: number): string {
  return `line ${number}`.padEnd(LINE_BYTES - 1, ".").concat("\n");
}

/** Writes numbered lines as a guest does, while the log is shortened from time to time. */
async function write(flags: string, lines: number): Promise<void> {
  const fd = openSync(log, flags);
  for (let number = 1; number <= lines; number++) {
    writeSync(fd, line(number));
    if (number % 40 === 0) await cutLogs(runDir, BYTES_MAX);
  }
  closeSync(fd);
}

test("a console's log stays small however much the guest writes, and keeps the last lines", async () => {
  await write("a", 1000);
  const sizes = [log, `${log}.1`].map((path) => statSync(path).size);
  expect(sizes[0]).toBeLessThanOrEqual(BYTES_MAX + 40 * LINE_BYTES);
  expect(sizes[1]).toBe(BYTES_MAX);
  const text = readFileSync(`${log}.1`, "utf8") + readFileSync(log, "utf8");
  const first = 1001 - text.length / LINE_BYTES;
  expect(text).toBe(Array.from({ length: 1001 - first }, (_, index) => line(first + index)).join(""));
});

test("a console's log that is short is not cut", async () => {
  await write("a", 40);
  expect(statSync(log).size).toBe(40 * LINE_BYTES);
});
