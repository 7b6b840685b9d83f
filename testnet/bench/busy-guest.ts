/** Builds the guest of busy-guest.S, which rewrites its memory at a given rate, and reads what it prints. */

import { execFileSync } from "node:child_process";
import { readFile, truncate } from "node:fs/promises";
import { dirname, join } from "node:path";
import { connectUnix } from "../../node/system/connect-unix.ts";
import { until } from "../harness/waiting.ts";

/** `bytesPerSecond` counts whole pages, even if only 8 bytes of each change. With 0, the guest waits for `makeRound`. */
export type BusyWork = { hotBytes: number; bytesPerSecond: number; changes: "page" | "8 bytes" };

const SOURCE = join(import.meta.dirname, "busy-guest.S");
const PAGE_BYTES = 4096;
const TICKS_PER_SECOND = 100;
const DISK_BYTES = 1 << 20;
const MEASURE_MS = 1_000;

/** Returns the path of a disk image in `folder`, and the memory that its guest needs. */
export async function busyImage(
  folder: string,
  work: BusyWork,
): Promise<{ image: string; memoryBytes: number }> {
  const [pages, isStill] = [Math.ceil(work.hotBytes / PAGE_BYTES), work.bytesPerSecond === 0];
  const values = {
    PAGES: pages,
    PER_TICK: isStill ? pages : Math.max(1, Math.round(work.bytesPerSecond / PAGE_BYTES / TICKS_PER_SECOND)),
    STILL: Number(isStill),
    WORDS: work.changes === "page" ? PAGE_BYTES / 4 : 2,
  };
  const image = join(folder, `busy-${Object.values(values).join("-")}.raw`);
  const symbols = Object.entries(values).flatMap(([name, value]) => ["--defsym", `${name}=${value}`]);
  execFileSync("as", ["--32", ...symbols, "-o", `${image}.o`, SOURCE]);
  const link = ["-m", "elf_i386", "-Ttext", "0x7c00", "--oformat", "binary", "-o", image, `${image}.o`];
  execFileSync("ld", link, { stdio: "ignore" });
  await truncate(image, DISK_BYTES);
  return { image, memoryBytes: (Math.ceil(work.hotBytes / 2 ** 20) + 16) * 2 ** 20 };
}

export async function saidByBusy(
  consolePath: string,
): Promise<{ boots: number; rounds: number; errors: number }> {
  const text = await readFile(consolePath, "latin1").catch(() => "");
  const count = (sign: string): number => text.split(sign).length - 1;
  return { boots: count("B"), rounds: count("."), errors: count("E") };
}

/** Waits until the guest has filled its memory. */
export async function untilBooted(consolePath: string): Promise<void> {
  await until("the guest boots", async () => ((await saidByBusy(consolePath)).boots > 0 ? true : undefined));
}

/** Measures how often in a second the guest rewrites its memory. An emulated guest may not reach the rate that it was given. */
export async function roundsPerSecondOf(consolePath: string): Promise<number> {
  const nextRound = async (): Promise<{ rounds: number; atMs: number }> => {
    const { rounds: before } = await saidByBusy(consolePath);
    return until("the guest rewrites its memory", async () => {
      const { rounds } = await saidByBusy(consolePath);
      return rounds > before ? { rounds, atMs: performance.now() } : undefined;
    });
  };
  const first = await nextRound();
  let last = first;
  while (last.atMs - first.atMs < MEASURE_MS) last = await nextRound();
  return (1000 * (last.rounds - first.rounds)) / (last.atMs - first.atMs);
}

/** Waits until the guest has checked every page once more. Throws if it finds an error. */
export async function untilChecked(consolePath: string): Promise<void> {
  const { rounds: before } = await saidByBusy(consolePath);
  const { errors } = await until("the guest checks its memory", async () => {
    const said = await saidByBusy(consolePath);
    return said.rounds >= before + 2 ? said : undefined;
  });
  if (errors > 0) throw new Error(`the guest found ${errors} wrong words in its memory`);
}

/** Lets a still guest check all of its memory, and change 41 % of it. Throws if it finds an error. */
export async function makeRound(consolePath: string): Promise<void> {
  const { rounds: before } = await saidByBusy(consolePath);
  const serial = await connectUnix(join(dirname(consolePath), "serial"));
  serial.resume().write("r");
  const { errors } = await until("the guest checks its memory", async () => {
    const said = await saidByBusy(consolePath);
    return said.rounds > before ? said : undefined;
  }).finally(() => serial.destroy());
  if (errors > 0) throw new Error(`the guest found ${errors} wrong words in its memory`);
}
