/**
 * Runs fio in the guest: packs this machine's fio and its libraries as an addition to the guest's initramfs, and reads
 * the results.
 */

import { readFile, rename, writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { gzipSync } from "node:zlib";
import { z } from "zod";
import type { GuestConsole } from "./guest-console.ts";
import { type GuestImage, newcArchive } from "./guest-image.ts";
import { programEntries, programPath } from "./guest-programs.ts";

/**
 * The results of fio, for reads and writes together. A latency is the time from a request's submission to its
 * completion, by the guest's clock.
 */
export type FioFigures = { iops: number; bytesPerSecond: number; p50Us: number; p99Us: number };

/** The memory of a guest that runs fio. It unpacks 80 MB of libraries into its memory. */
export const FIO_MEMORY_BYTES = 384 << 20;

/** Adds fio to the guest's initramfs. It is packed again each time, because this machine's fio may have changed. */
export async function withFio(image: GuestImage): Promise<GuestImage> {
  const initrd = join(dirname(image.initrd), "initrd-fio.img");
  await writeFile(`${initrd}.new`, Buffer.concat([await readFile(image.initrd), await fioArchive()]));
  await rename(`${initrd}.new`, initrd);
  return { ...image, initrd };
}

/** Runs a job of fio in the guest. Throws if fio reports an error. */
export async function runFio(console: GuestConsole, job: readonly string[]): Promise<FioFigures> {
  const answer = console.next(({ type }) => type === "fio");
  console.say(fioCommand(job));
  return figuresOf(await answer);
}

/**
 * Returns the command that makes the guest's program run this job of fio. The program reads the command from its
 * console. With `--direct=1`, fio bypasses the guest's page cache.
 */
export function fioCommand(job: readonly string[]): `fio ${string}` {
  const args = ["--name=job", "--direct=1", "--ioengine=libaio", "--thread", "--unified_rw_reporting=1"];
  return `fio ${[...args, ...job].join(" ")}`;
}

/** Reads the workload's answer. Throws if fio reports an error. */
export function figuresOf(answer: unknown): FioFigures {
  const { status, result } = FioLine.parse(answer);
  const [done] = result?.jobs ?? [];
  if (status !== 0 || done === undefined || done.error !== 0) {
    throw new Error(
      `fio in the guest ended with ${status}, its job with ${done?.error}: see the guest's console`,
    );
  }
  const { iops, bw_bytes: bytesPerSecond, clat_ns: latency } = done.mixed;
  const micros = (percentile: string): number => (latency.percentile?.[percentile] ?? Number.NaN) / 1000;
  return { iops, bytesPerSecond, p50Us: micros("50.000000"), p99Us: micros("99.000000") };
}

const FioJob = z.object({
  error: z.number(),
  mixed: z.object({
    iops: z.number(),
    bw_bytes: z.number(),
    clat_ns: z.object({ percentile: z.record(z.string(), z.number()).optional() }),
  }),
});
const FioLine = z.object({
  status: z.number(),
  result: z.object({ jobs: z.array(FioJob) }).optional(),
});

/** Makes an archive with fio to append to a guest's initramfs: the kernel unpacks one archive after the other. */
export async function fioArchive(): Promise<Buffer> {
  return gzipSync(newcArchive(await programEntries([await programPath("fio")])), { level: 1 });
}
