/** Tests how `npm run testnet -- week` judges a maintenance run, and what the hosts have read. */

import { execFile } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { promisify } from "node:util";
import { describe, expect, it, onTestFinished } from "vitest";
import { checkMorning, type Found } from "../../testnet/labs/week/morning.ts";
import { isWhole, type Read, ReadLog } from "../../testnet/labs/week/read-log.ts";
import { type Happenings, ReadReasons } from "../../testnet/labs/week/read-reasons.ts";
import { parseSteps } from "../../testnet/labs/week/steps.ts";

describe("the morning after a run", () => {
  const schedule = { everySeconds: 60, keep: 3 };
  const point = { name: "1.3", at: "3", ageSeconds: 0 };
  const keeping = (...times: string[]): Pick<Found, "kept"> => ({ kept: new Map([["beta", times]]) });
  const evening: Found = {
    hostName: "alpha",
    state: "suspended",
    protection: [{ ...schedule, point }],
    hasFailover: true,
    ...keeping("3", "2", "1"),
  };

  it("may have newer recovery points in place of older ones", () => {
    expect(() => checkMorning(evening, { ...evening, ...keeping("5", "4", "3") })).not.toThrow();
  });

  it.each<[string, Partial<Found>]>([
    ["is suspended on beta", { hostName: "beta" }],
    ["is running on alpha", { state: "running" }],
    ["[1 kept", { protection: [{ everySeconds: 60, point }] }],
    ["60 s] after the run", { hasFailover: false }],
    ["has no recovery point", { protection: [schedule] }],
    ["has lost its point of 2", keeping("4")],
  ])("fails with `%s`", (message, change) => {
    expect(() => checkMorning(evening, { ...evening, ...change })).toThrow(message);
  });
});

it("the log of reads tells a whole disk from a part, and from a check", async () => {
  // A week's disks are on a tmpfs, too.
  const folder = mkdtempSync("/dev/shm/sojourn-reads-");
  onTestFinished(() => rmSync(folder, { recursive: true }));
  for (const name of ["whole", "part", "checked"])
    writeFileSync(join(folder, `${name}.raw`), Buffer.alloc(1 << 20, 1));
  const storage = new URL("../../storage", import.meta.url);
  const script = `
    import { FileBlockStore } from "${storage}/blocks/file-block-store.ts";
    import { SumReader } from "${storage}/sums/sum-reader.ts";
    const reader = new SumReader("checked.raw", { sizeBytes: 1 << 20 });
    await Array.fromAsync(reader.read({ start: 0, count: 256 }));
    await reader.close();
    await FileBlockStore.open("whole.raw").read(0, Buffer.alloc(1 << 20), "bulk");
    await FileBlockStore.open("part.raw").read(0, Buffer.alloc(100 << 10), "bulk");`;
  const log = new ReadLog(join(folder, "log"));
  await promisify(execFile)(process.execPath, ["--input-type=module", "-e", script], {
    cwd: folder,
    env: log.env,
  });
  const reads = log.take();
  const of = (name: string): Read[] => reads.filter(({ path }) => path.endsWith(`/${name}.raw`));
  expect(["whole", "part", "checked"].map((name) => isWhole(of(name)))).toEqual([true, false, false]);
  expect(of("checked")).not.toEqual([]);
  expect(log.take()).toEqual([]);
});

describe("a reason to read the whole disk", () => {
  const BACKUP = "alpha: sojourn backup web --to usb";

  /** Returns a function that takes a step, and names the hosts with a reason. The VM is on alpha, and beta has a point. */
  function replicated(): (line: string, more?: Partial<Happenings>) => string {
    const reasons = new ReadReasons();
    let endMs = 1;
    const take = (line: string, more: Partial<Happenings> = {}): string => {
      const steps = parseSteps(line).map((step) => ({ ...step, hasFailed: false }));
      const usual = {
        owners: ["alpha"],
        replicas: ["beta"],
        troubles: new Map(),
        pointsAtMs: new Map([["beta", 1]]),
      };
      return [...reasons.after({ ...usual, steps, endMs: ++endMs, ...more }).keys()].sort().join();
    };
    expect(take("alpha: sojourn protect web --on beta")).toBe("alpha,beta");
    return take;
  }

  it("is no stop, reboot or move to a known copy, but a first visit", () => {
    const take = replicated();
    expect([take("alpha: sojourn stop web"), take("alpha: reboot")]).toEqual(["", ""]);
    const night = { owners: ["alpha", "gamma", "alpha"] };
    expect([1, 2].map(() => take("alpha: sojourn maintain alpha", night))).toEqual(["alpha,gamma", ""]);
  });

  it("lasts until the replica has a later point", () => {
    const take = replicated();
    take("alpha: sojourn resize web root 2MiB");
    expect(take("alpha: wait")).toBe("alpha,beta");
    expect(take("alpha: wait", { pointsAtMs: new Map([["beta", 4]]) })).toBe("alpha,beta");
    expect(take("alpha: wait")).toBe("");
  });

  it("is a folder's first backup, and the first after one from a replica", () => {
    const take = replicated();
    const lines = [BACKUP, BACKUP, BACKUP.replace("alpha", "beta"), BACKUP];
    expect(lines.map((line) => take(line))).toEqual(["alpha", "", "beta", "alpha"]);
  });
});
