/** Makes and checks qcow2 images for tests. Their guest takes one more cluster in each round (boot-sector.S). */

import { execFile } from "node:child_process";
import { open, rm, writeFile } from "node:fs/promises";
import { promisify } from "node:util";
import { expect } from "vitest";
import { bootSector } from "../node/hypervisors/qemu/sector-guest.ts";

/** The guest's writes reach as far as this. */
export const DISK_BYTES = 2 ** 30 + (1 << 20);
const CLUSTER_BYTES = 64 << 10;

export async function qemuImg(...words: string[]): Promise<string> {
  return (await promisify(execFile)("qemu-img", words)).stdout;
}

/** Makes an image with the guest. Like the images of virt-manager, it has lazy refcounts. */
export async function makeImage(path: string): Promise<void> {
  await writeFile(`${path}.sector`, await bootSector({ grows: true }));
  await qemuImg("convert", "-f", "raw", "-O", "qcow2", "-o", "lazy_refcounts=on", `${path}.sector`, path);
  await qemuImg("resize", path, String(DISK_BYTES));
  await rm(`${path}.sector`);
}

/** Checks an image that no QEMU writes to: it has neither errors nor leaks. Returns where its last cluster ends. */
export async function expectClean(path: string): Promise<number> {
  const found = JSON.parse(await qemuImg("check", "-U", "--output=json", path));
  expect(found).toMatchObject({ "check-errors": 0 });
  expect(found.corruptions ?? found.leaks).toBeUndefined();
  return found["image-end-offset"];
}

/** Returns how many rounds have left their number in a cluster of their own, without a gap. Fails if there is a gap. */
export async function roundsIn(path: string): Promise<number> {
  const raw = `${path}.flat`;
  await qemuImg("convert", "-U", "-O", "raw", path, raw);
  const file = await open(raw);
  try {
    const numbers: number[] = [];
    for (let offset = CLUSTER_BYTES; offset < DISK_BYTES; offset += CLUSTER_BYTES)
      numbers.push((await file.read(Buffer.alloc(4), 0, 4, offset)).buffer.readUInt32LE());
    const rounds = numbers.findLastIndex((number) => number !== 0) + 1;
    expect(numbers.slice(0, rounds).findIndex((number, index) => (number - 1) % 2 ** 14 !== index)).toBe(-1);
    return rounds;
  } finally {
    await file.close();
    await rm(raw);
  }
}
