import { execFile } from "node:child_process";
import { mkdir, mkdtemp, rm } from "node:fs/promises";
import { join } from "node:path";
import { pathToFileURL } from "node:url";
import { promisify } from "node:util";
import { rolldown } from "rolldown";
import { describe, expect, it, onTestFinished } from "vitest";
import { program } from "../../../rolldown.config.ts";
import { linuxCalls } from "../../../storage/files/linux.ts";

const ROOT = join(import.meta.dirname, "..", "..", "..");
const SOURCE = join(ROOT, "node", "system", "memory-return.ts");
const MODULE = pathToFileURL(SOURCE).href;

/**
 * A program that gives memory back to the system. It measures how many KiB of its executable are in memory, before
 * and after that. Then it does some work, to show that it still runs correctly.
 */
const PROGRAM = `
  import { readFileSync, readlinkSync } from "node:fs";
  import { returnMemory } from ${JSON.stringify(MODULE)};
  const path = readlinkSync("/proc/self/exe");
  const mapped = () => {
    let size = 0;
    let ours = false;
    for (const line of readFileSync("/proc/self/smaps", "latin1").split("\\n")) {
      if (/^[0-9a-f]+-/.test(line)) ours = line.endsWith(" " + path);
      else if (ours && line.startsWith("Rss:")) size += Number.parseInt(line.slice(4));
    }
    return size;
  };
  mapped();
  const before = mapped();
  returnMemory();
  const after = mapped();
  const { createHash } = await import("node:crypto");
  const digest = createHash("sha256").update("sojourn").digest("hex");
  console.log(JSON.stringify({ before, after, digest }));
`;

/** A program that fills 15 buffers of 1 MiB and frees them, again and again. It counts the page faults. */
const buffersProgram = (module: string): string => `
  import { keepFreedBuffers, returnMemory } from ${JSON.stringify(module)};
  const use = () => {
    const buffers = Array.from({ length: 15 }, () => Buffer.allocUnsafeSlow(1 << 20).fill(1));
    // This frees a buffer at once.
    for (const { buffer } of buffers) buffer.transfer(0);
  };
  const faults = (rounds) => {
    const before = process.resourceUsage().minorPageFault;
    for (let round = 0; round < rounds; round++) use();
    return process.resourceUsage().minorPageFault - before;
  };
  keepFreedBuffers();
  use();
  const kept = faults(10);
  returnMemory();
  console.log(JSON.stringify({ kept, returned: faults(1) }));
`;

/**
 * Builds the module as users get it. malloc behaves differently there, because Node has not needed large buffers to
 * strip the types from the source.
 */
async function builtModule(): Promise<string> {
  // The module looks for its packages in the folders above it.
  const cache = join(ROOT, ".cache");
  await mkdir(cache, { recursive: true });
  const dir = await mkdtemp(join(cache, "memory-return-"));
  onTestFinished(() => rm(dir, { recursive: true }));
  const build = await rolldown({ ...program, input: SOURCE });
  const { output } = await build.write({ ...program.output, dir });
  await build.close();
  return pathToFileURL(join(dir, output[0].fileName)).href;
}

// Skip these tests on machines on which the C library cannot be called. There, no memory is given back.
describe.skipIf(linuxCalls() === undefined)("returnMemory", () => {
  it("returnMemory frees more than half of the executable's memory, and the process still works", async () => {
    const { stdout } = await promisify(execFile)(process.execPath, ["--input-type=module", "-e", PROGRAM]);
    const { before, after, digest } = JSON.parse(stdout);
    expect(after).toBeLessThan(before / 2);
    expect(digest).toBe("cb4032a0d576f861a251323a1ae3d6fe626a684cb2aec0d667ddc711d8818ce4");
  });

  it.each([
    { form: "the source", module: async () => MODULE },
    { form: "the built program", module: builtModule },
  ])("in $form, new buffers use the memory of old ones until returnMemory frees it", async ({ module }) => {
    const text = buffersProgram(await module());
    const { stdout } = await promisify(execFile)(process.execPath, ["--input-type=module", "-e", text]);
    const { kept, returned } = JSON.parse(stdout);
    // 15 MiB are 3840 pages.
    expect(kept).toBeLessThan(1000);
    expect(returned).toBeGreaterThan(3000);
  });
});
