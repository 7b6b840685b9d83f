/** A small guest that fits into a boot sector (boot-sector.S), and functions for tests of the `qemu` hypervisor. */

import { spawnSync } from "node:child_process";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { connect } from "node:net";
import { join } from "node:path";
import { isInstalled } from "../../../../testnet/harness/is-installed.ts";
import { assembleSector } from "../../../../testnet/hosts/qemu/boot-sector.ts";

const SOURCE = join(import.meta.dirname, "boot-sector.S");
/** The path at which `npm run testnet -- qemu` has unpacked QEMU, if someone has run it. */
const UNPACKED = join(import.meta.dirname, "../../../..", ".cache", "qemu", "qemu-system-x86_64");
const MAJOR_MIN = 9;
/** The memory of the guest. SeaBIOS and the guest's own 256 KiB are in use; the rest is zero. */
export const SECTOR_GUEST_MEMORY_BYTES = 32 << 20;

/**
 * The path of a QEMU that is new enough. Undefined if there is none; the tests that need it are then skipped. `QEMU` in the
 * environment names another one, of any version.
 */
export const QEMU_EXECUTABLE =
  process.env.QEMU ??
  [UNPACKED, "qemu-system-x86_64"].find((executable) => {
    const version = spawnSync(executable, ["--version"], { encoding: "utf8" }).stdout ?? "";
    return Number(/version (\d+)/.exec(version)?.[1] ?? 0) >= MAJOR_MIN;
  });

export const HAS_ASSEMBLER = ["as", "ld"].every((tool) => isInstalled(tool));

/**
 * Builds the boot sector with the guest, which has 512 bytes. `grows`: each round also writes to a new part of the disk.
 * `isBusy`: the guest never rests, and takes a whole core.
 */
export function bootSector({ grows = false, isBusy = false } = {}): Promise<Buffer> {
  const symbols = [...(grows ? ["GROWS"] : []), ...(isBusy ? ["BUSY"] : [])];
  return assembleSector(
    SOURCE,
    symbols.flatMap((symbol) => ["--defsym", `${symbol}=1`]),
  );
}

/**
 * Reads what the guest has printed so far. It prints B for each boot, a dot for each round of checks, E for each error,
 * and U when it has let go of its network card.
 */
export async function saidBy(
  consolePath: string,
): Promise<{ boots: number; rounds: number; faults: number; unplugged: number }> {
  const text = await readFile(consolePath, "latin1").catch((error: NodeJS.ErrnoException) => {
    // The file does not exist yet. Either the guest is new, or it was discarded and is about to be received again.
    if (error.code === "ENOENT") return "";
    throw error;
  });
  const count = (sign: string): number => text.split(sign).length - 1;
  return { boots: count("B"), rounds: count("."), faults: count("E"), unplugged: count("U") };
}

/** Tells the guest to reset its machine. */
export function tellToReset(serialPath: string): Promise<void> {
  return tell(serialPath, "R");
}

/** Tells the guest to power off by itself. */
export function tellToPowerOff(serialPath: string): Promise<void> {
  return tell(serialPath, "O");
}

/** Tells the guest to report a panic of its kernel. */
export function tellToPanic(serialPath: string): Promise<void> {
  return tell(serialPath, "P");
}

/** Tells the guest to let go of its network card. */
export function tellToUnplug(serialPath: string): Promise<void> {
  return tell(serialPath, "U");
}

async function tell(serialPath: string, letter: string): Promise<void> {
  const socket = connect(serialPath);
  await once(socket, "connect");
  // Read the guest's output and ignore it. Otherwise the socket would never close.
  socket.resume().end(letter);
  await once(socket, "close");
}
