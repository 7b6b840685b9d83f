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

/** `file` is a path, or a name in QEMU's firmware folders. `isPadded`: QEMU rounds its size up to a power of two. */
export const BootRoms = z
  .array(z.object({ file: z.string().max(4096), sizeBytes: z.int(), isPadded: z.boolean() }))
  .max(256);
export type BootRoms = z.infer<typeof BootRoms>;

/** The `romsize` of a card whose ROM is not in its own memory. */
const NO_SIZE = 2 ** 32 - 1;
/** A line of `info roms`. The BIOS ends at 4 GiB. */
const ROM = /^addr=([0-9a-f]+) size=0x([0-9a-f]+) mem=rom name="(.*)"\r?$/gm;
const BIOS_END = 2 ** 32;

/** Reads the ROMs that the running guest has. The host's own files may have been updated since it started. */
export async function bootRomsOf(client: QmpClient): Promise<BootRoms> {
  const listed = await client.execute("human-monitor-command", { "command-line": "info roms" });
  const bios = [...listed.matchAll(ROM)].flatMap(([, address = "", size = "", file = ""]) => {
    const sizeBytes = Number.parseInt(size, 16);
    return Number.parseInt(address, 16) + sizeBytes === BIOS_END
      ? [{ file, sizeBytes, isPadded: false }]
      : [];
  });
  const cards = allDevices(await readDevices(client)).flatMap(({ properties }) => {
    const [, file] = /^"(.+)"$/.exec(properties.get("romfile") ?? "") ?? [];
    const sizeBytes = Number.parseInt(properties.get("romsize") ?? "", 10);
    return file !== undefined && sizeBytes < NO_SIZE ? [{ file, sizeBytes, isPadded: true }] : [];
  });
  return [...new Map([...bios, ...cards].map((rom) => [`${rom.file} ${rom.sizeBytes}`, rom])).values()];
}

/** Returns the ROMs for which this host's QEMU has no file of the right size. */
export async function romDifferences(roms: BootRoms, executable: string): Promise<HostDifference[]> {
  if (roms.length === 0 || executable === "") return [];
  // Ignore the error: `tryOut` reports a QEMU that does not work.
  const listed = await runProgram(executable, ["-L", "help"], { cwd: "/", timeoutMs: QUICK_MS }).catch(
    () => "",
  );
  const folders = listed.split("\n").filter(isAbsolute);
  if (folders.length === 0) return [];
  return roms.flatMap((rom) => {
    const lack = lackOf(rom, folders);
    const remedy = "install the source's version of that file there, or migrate the VM while it is off";
    return lack === undefined ? [] : [{ text: `${lack}; ${remedy}`, isFatal: true }];
  });
}

function lackOf(
  { file, sizeBytes, isPadded }: BootRoms[number],
  folders: readonly string[],
): string | undefined {
  for (const path of isAbsolute(file) ? [file] : folders.map((folder) => join(folder, file))) {
    const size = statSync(path, { throwIfNoEntry: false })?.size;
    if (size === undefined) continue;
    const hereBytes = isPadded ? 2 ** Math.ceil(Math.log2(size)) : size;
    if (hereBytes === sizeBytes) return undefined;
    return `its boot ROM ${path} takes ${hereBytes} bytes of memory, and the guest's takes ${sizeBytes}`;
  }
  return `it lacks the boot ROM ${file}`;
}
