/**
 * A guest's BIOS and the boot ROMs of its cards are memory that migrates. The next host's QEMU sizes that memory by its
 * own files, and refuses the stream if a size differs. The files come from packages such as seabios and ipxe-qemu.
 */

import { statSync } from "node:fs";
import { isAbsolute, join } from "node:path";
import { z } from "zod";
import type { HostDifference } from "../../ipc/data-side.ts";
import { QUICK_MS, runProgram } from "../../system/run.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";
import { allDevices, readDevices } from "./machine.ts";

const BootRom = z.object({
  /** A path, or a name in QEMU's firmware folders. */
  file: z.string().max(4096),
  sizeBytes: z.int(),
  /** True for a card's ROM, whose size QEMU rounds up to a power of two. */
  isPadded: z.boolean(),
  /** The file on the guest's own host is smaller. So the machine type may fix the size, which allows smaller files. */
  mayBeFixed: z.boolean().optional(),
});
type BootRom = z.infer<typeof BootRom>;
export const BootRoms = z.array(BootRom).max(256);
export type BootRoms = z.infer<typeof BootRoms>;

/** The `romsize` of a card whose ROM is not in its own memory. */
const NO_SIZE = 2 ** 32 - 1;
/** A line of `x-query-roms`. The BIOS ends at 4 GiB. */
const ROM = /^addr=([0-9a-f]+) size=0x([0-9a-f]+) mem=rom name="(.*)"\r?$/gm;
const BIOS_END = 2 ** 32;

/** Reads the ROMs that the running guest has. The host's own files may have been updated since it started. */
export async function bootRomsOf(client: QmpClient): Promise<BootRoms> {
  const { "human-readable-text": listed } = await client.execute("x-query-roms");
  const bios = [...listed.matchAll(ROM)].flatMap(([, address = "", size = "", file = ""]) => {
    const sizeBytes = Number.parseInt(size, 16);
    return Number.parseInt(address, 16) + sizeBytes === BIOS_END
      ? [{ file, sizeBytes, isPadded: false }]
      : [];
  });
  const cards = allDevices((await readDevices(client)) ?? []).flatMap(({ properties }) => {
    const [, file] = /^"(.+)"$/.exec(properties.get("romfile") ?? "") ?? [];
    const sizeBytes = Number.parseInt(properties.get("romsize") ?? "", 10);
    return file !== undefined && sizeBytes < NO_SIZE ? [{ file, sizeBytes, isPadded: true }] : [];
  });
  return [...new Map([...bios, ...cards].map((rom) => [`${rom.file} ${rom.sizeBytes}`, rom])).values()];
}

/** Adds what the files of the guest's own host say about its ROMs. */
export async function withFixedSizes(roms: BootRoms, executable: string): Promise<BootRoms> {
  const folders = roms.some(({ isPadded }) => isPadded) ? await firmwareFolders(executable) : [];
  return roms.map((rom) => {
    const isSmaller = rom.isPadded && (fileOf(rom, folders)?.sizeBytes ?? Infinity) < rom.sizeBytes;
    return isSmaller ? { ...rom, mayBeFixed: true } : rom;
  });
}

/** Returns the ROMs for which this host's QEMU has no file of the right size. */
export async function romDifferences(roms: BootRoms, executable: string): Promise<HostDifference[]> {
  const folders = roms.length === 0 ? [] : await firmwareFolders(executable);
  if (folders.length === 0) return [];
  const remedy = "install the version with which the guest was started, or migrate the VM while it is off";
  return roms.flatMap((rom) => {
    const here = fileOf(rom, folders);
    if (here === undefined) return [{ text: `it lacks the boot ROM ${rom.file}; ${remedy}`, isFatal: true }];
    if (here.sizeBytes === rom.sizeBytes) return [];
    const text = `its boot ROM ${here.path} takes ${here.sizeBytes} bytes of memory, and the guest's takes ${rom.sizeBytes}; ${remedy}`;
    return [{ text, isFatal: here.sizeBytes > rom.sizeBytes || rom.mayBeFixed !== true }];
  });
}

/** Returns the folders in the order in which QEMU searches them; none if it does not work, which `tryOut` reports. */
async function firmwareFolders(executable: string): Promise<string[]> {
  if (executable === "") return [];
  const listed = await runProgram(executable, ["-L", "help"], { cwd: "/", timeoutMs: QUICK_MS }).catch(
    () => "",
  );
  return listed.split("\n").filter(isAbsolute);
}

/** Returns the ROM's file on this host, and the memory that QEMU would give it. */
function fileOf(
  { file, isPadded }: BootRom,
  folders: readonly string[],
): { path: string; sizeBytes: number } | undefined {
  for (const path of isAbsolute(file) ? [file] : folders.map((folder) => join(folder, file))) {
    const size = statSync(path, { throwIfNoEntry: false })?.size;
    if (size !== undefined) return { path, sizeBytes: isPadded ? 2 ** Math.ceil(Math.log2(size)) : size };
  }
  return undefined;
}
