/** Runs our save helper between stand-ins for xl and libxc. Every migration of `npm run testnet -- xen` runs it on Xen. */

import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from "vitest";
import type { MemoryPass } from "../../../../node/hypervisors/memory-passes.ts";
import { FrameReader } from "../../../../node/hypervisors/stream-frames.ts";
import { XenOutgoingMemory } from "../../../../node/hypervisors/xen/outgoing-memory.ts";
import { saveHelperEnv } from "../../../../node/hypervisors/xen/own-programs.ts";
import { SteeredPasses } from "../../../../node/hypervisors/xen/steered-passes.ts";
import { XlMigrate } from "../../../../node/hypervisors/xen/xl-migrate.ts";
import { isInstalled } from "../../../../testnet/harness/is-installed.ts";
import { xlStream } from "./xl-streams.ts";

const PAGE_BYTES = 4096;
const LIMIT = {
  restBytesMax: () => 1000 * PAGE_BYTES,
  isUrgent: () => false,
  unaskedMsMax: 0,
  stopped: () => {},
  resumed: () => {},
};
const folder = mkdtempSync(join(tmpdir(), "sojourn-save-"));
const at = (name: string): string => join(folder, name);
const calls = (): string[] => readFileSync(at("calls"), "utf8").trim().split("\n");
const streamOf = (length: number): Buffer => xlStream({ passes: Array.from({ length }, () => [[0, 1]]) });

afterAll(() => rmSync(folder, { recursive: true }));

/** Begins to send a guest with too many dirty pages. From pass `calmAt` on, they fit into the pause. */
async function send({ env = {}, dirty = "5000", calmAt = 0 } = {}) {
  writeFileSync(at("dirty"), dirty);
  writeFileSync(at("calls"), "");
  const seen = { xls: [] as XlMigrate[], failures: [] as string[], marks: [] as string[] };
  const outgoing = await XenOutgoingMemory.begin({
    memoryBytes: 1 << 30,
    begin: async (maySteer) => {
      const helperEnv = maySteer
        ? { ...saveHelperEnv(folder, "4.17"), LD_LIBRARY_PATH: folder, ...env }
        : undefined;
      seen.xls.push(await XlMigrate.begin({ xl: at("xl"), domid: 7, logPath: at("log"), helperEnv }));
      return seen.xls.at(-1)!;
    },
    helperFailed: (words) => seen.failures.push(words),
    resume: async () => {},
    settled: async () => undefined,
    whole: () => {},
    lastWords: async (from) => readFileSync(at("log"), "utf8").slice(from),
  });
  onTestFinished(() => outgoing.cancel());
  outgoing.keepTo(LIMIT);
  outgoing.onPass(({ number }) => number === calmAt - 1 && writeFileSync(at("dirty"), "900"));
  const pass = (wanted: number): Promise<MemoryPass> =>
    new Promise((resolve) => outgoing.onPass((each) => each.number >= wanted && resolve(each)));
  const read = async (): Promise<Buffer> => {
    const frames = new FrameReader();
    const data: Uint8Array[] = [];
    for await (const bytes of outgoing.stream) {
      for (const part of frames.push(bytes)) {
        if (part.type === "data") data.push(part.data);
        else seen.marks.push(part.type);
      }
    }
    return Buffer.concat(data);
  };
  return { ...seen, outgoing, pass, sent: read() };
}

describe.skipIf(!isInstalled("cc"))("xl with our save helper", () => {
  beforeAll(() => {
    const source = join(import.meta.dirname, "stand-in-save.c");
    execFileSync("cc", ["-o", at("xl"), source]);
    execFileSync("cc", ["-shared", "-fPIC", "-o", at("libxentoollog.so.1"), source]);
    for (const name of ["ctrl", "guest"]) symlinkSync("libxentoollog.so.1", at(`libxen${name}.so.4.17`));
    const [none, one] = [streamOf(0), streamOf(1)];
    const from = one.findIndex((byte, index) => byte !== none[index]);
    writeFileSync(at("head"), none.subarray(0, from));
    writeFileSync(at("pass"), one.subarray(from, from + one.length - none.length));
    writeFileSync(at("tail"), none.subarray(from));
  });

  it("makes as many passes as a busy guest needs, in one stream that has only xl's records", async () => {
    const { outgoing, pass, marks, sent } = await send({ calmAt: 12 });
    expect(await pass(1)).toEqual({ number: 1, remainingBytes: 5000 * PAGE_BYTES, converged: false });
    await outgoing.freeze();
    await outgoing.cancel();
    expect((await sent).equals(streamOf(13))).toBe(true);
    expect(marks).toEqual(["whole"]);
    expect(calls()).toEqual(["logdirty 1", "suspend 1", "logdirty 0"]);
  });

  it("keeps its passes if a freeze is called off before the guest has stopped", async () => {
    const { outgoing, pass, marks } = await send({ calmAt: 6 });
    await pass(1);
    await Promise.all([expect(outgoing.freeze()).rejects.toThrow("was resumed"), outgoing.thaw()]);
    await pass(7);
    expect(calls()).toEqual(["logdirty 1"]);
    await outgoing.freeze();
    await outgoing.thaw();
    await pass(1);
    expect(marks).toEqual(["whole", "again"]);
  });

  it("never suspends an idle guest unasked, and turns the dirty page log off after a cancel", async () => {
    const { outgoing, pass } = await send({ dirty: "0" });
    await pass(2);
    await outgoing.cancel();
    expect(calls()).toEqual(["logdirty 1", "logdirty 0"]);
  });

  it.each(["xl", "the helper"])("fails, and turns the dirty page log off, if %s is killed", async (whom) => {
    const { pass, xls, sent } = await send();
    await pass(1);
    if (whom === "xl") process.kill(xls[0]!.pid, "SIGKILL");
    else process.kill(Number(readFileSync(at("helper"), "utf8")), "SIGTERM");
    await expect(sent).rejects.toThrow("`xl migrate` ended");
    expect(calls()).toEqual(["logdirty 1", "log off 7"]);
  });

  it.each([
    ["libxl expects other messages", { env: { CALLBACKS: "264" } }, "unknown arguments"],
    ["a library is missing", { env: { SOJOURN_XEN: "0.1" } }, "shared library"],
    ["the script cannot be run", { env: { LIBXL_SAVE_HELPER: folder } }, ""],
    ["Xen does not count dirty pages", { dirty: "" }, "does not count"],
  ])("is replaced by a plain xl if %s", async (_cause, options, words) => {
    const { outgoing, marks, failures, sent } = await send(options);
    await outgoing.freeze();
    await outgoing.cancel();
    await sent;
    expect(marks).toEqual(["again", "whole"]);
    expect(failures).toEqual([expect.stringContaining(words)]);
  });
});

it("leaves xl its own helper on an unknown Xen, and if the script cannot be written", () => {
  for (const xen of [undefined, "4.16", "4.23", "5.0"]) expect(saveHelperEnv(folder, xen)).toBeUndefined();
  expect(saveHelperEnv(at("missing"), "4.20")).toBeUndefined();
});

it.each([
  ["few pages are left", [800, 49], false],
  ["a pass gains nothing", [800, 400, 390], false],
  ["xl would", [1000, 800, 600, 400, 200], false],
  ["the rest of a slowed guest fits", [4000, 1001, 500], true],
])("suspends a guest as soon as %s", async (_when, counts, isUrgent) => {
  const limit = () => ({ ...LIMIT, isUrgent: () => isUrgent });
  const steering = new SteeredPasses({ limit, isFreezing: () => true, report: () => {} });
  const orders = [await steering.orderAfter(0)];
  // The first count after a pass is outdated.
  for (const count of counts) orders.push(await steering.orderAfter(0), await steering.orderAfter(count));
  expect(orders).toEqual([...counts.flatMap(() => ["pass", "count"]), "suspend"]);
});
