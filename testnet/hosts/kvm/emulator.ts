/**
 * Builds the QEMU that emulates the nested hosts. Debian's own aborts ("assertion failed: (bql_locked())") if a guest of
 * the emulated SVM writes CR8 while an interrupt waits, and UEFI firmware writes CR8 after each timer tick. This build
 * takes the missing lock. The QEMU inside the hosts, with which Sojourn works, is Debian's.
 */

import { existsSync } from "node:fs";
import { join } from "node:path";
import { RELEASES } from "../libvirt/host-root.ts";
import { buildFromSource } from "../source-package.ts";

const BACKPORTS = `${RELEASES["12"]}-backports`;
const BUILD_TOOLS = [`meson/${BACKPORTS}`, "ninja-build", "python3-venv", "diffutils", "findutils"];
const FIRMWARE = ["seabios", "qemu-system-data"];

/** Builds the emulator, unless `folder` has it. */
export async function buildEmulator(folder: string, say: (what: string) => void): Promise<void> {
  if (existsSync(folder)) return;
  say("building the hosts' emulator");
  await buildFromSource(folder, {
    source: `qemu/${BACKPORTS}`,
    tools: [...BUILD_TOOLS, ...FIRMWARE],
    script: join(import.meta.dirname, "build-emulator.sh"),
  });
}

/** Returns the command that starts the emulator with its firmware. */
export function emulatorIn(folder: string): string[] {
  return [join(folder, "qemu-system-x86_64"), "-L", folder];
}
