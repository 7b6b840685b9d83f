/** Builds the disk from which both hosts boot, and keeps it in the cache folder. Sojourn is not on it. */

import { execFile } from "node:child_process";
import { createHash } from "node:crypto";
import { globSync, readFileSync } from "node:fs";
import { mkdir, readFile, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { buildModularDaemons, MODULAR_DAEMONS, MODULAR_FILES } from "../libvirt/modular-daemons.ts";
import { compile } from "../qemu/guest-image.ts";

export const CODE_NAMES = { "12": "bookworm", "13": "trixie" } as const;
export type Release = keyof typeof CODE_NAMES;

export type HostImage = { disk: string; kernel: string; initrd: string; key: string };

const HERE = import.meta.dirname;
const WORKLOAD_SOURCE = join(HERE, "..", "qemu", "guest", "workload.c");
const run = promisify(execFile);

/** Returns the image's files. First builds the layers whose sources have changed. */
export async function hostImage(
  folder: string,
  { release, hasSelinux, say }: { release: Release; hasSelinux: boolean; say: (what: string) => void },
): Promise<HostImage> {
  await mkdir(folder, { recursive: true });
  const root = join(folder, "root");
  const install = join(HERE, "install-debian.sh");
  await layer(join(folder, "root.sources"), [install], async () => {
    say(`installing Debian ${release}`);
    await rm(root, { recursive: true, force: true });
    await runLogged(join(folder, "install.log"), [install, CODE_NAMES[release], root]);
  });
  const make = join(HERE, "make-host-disk.sh");
  const sources = [install, make, WORKLOAD_SOURCE, ...globSync(join(HERE, "guest", "*")).toSorted()];
  await layer(join(folder, "host.sources"), sources, async () => {
    say("making the hosts' disk");
    await compile(WORKLOAD_SOURCE, join(folder, "workload"));
    await runLogged(join(folder, "disk.log"), [make, folder]);
  });
  const image = imageIn(folder);
  if (!hasSelinux) return image;
  const add = join(HERE, "add-selinux.sh");
  const disk = join(folder, "selinux.raw");
  await layer(join(folder, "selinux.sources"), [...sources, add], async () => {
    say("adding SELinux, firewalld and libvirt's modular daemons");
    await buildModularDaemons();
    await runLogged(join(folder, "selinux.log"), [add, image.disk, disk, MODULAR_FILES, ...MODULAR_DAEMONS]);
  });
  return { ...image, disk };
}

/** Makes `copy`, a disk like the image's on which the package is installed. */
export async function withPackage({ disk }: HostImage, packageFile: string, copy: string): Promise<void> {
  await runLogged(`${copy}.log`, [join(HERE, "install-package.sh"), disk, packageFile, copy]);
}

export function imageIn(folder: string): HostImage {
  return {
    disk: join(folder, "host.raw"),
    kernel: join(folder, "vmlinuz"),
    initrd: join(folder, "initrd"),
    key: join(folder, "key"),
  };
}

/** Calls `build` unless the file `stamp` has the checksum of these sources. */
async function layer(stamp: string, sources: readonly string[], build: () => Promise<void>): Promise<void> {
  const hash = createHash("sha256");
  for (const source of sources) hash.update(readFileSync(source));
  const checksum = hash.digest("hex");
  if ((await readFile(stamp, "utf8").catch(() => "")) === checksum) return;
  await rm(stamp, { force: true });
  await build();
  await writeFile(stamp, checksum);
}

async function runLogged(log: string, command: readonly string[]): Promise<void> {
  try {
    await run("sh", ["-c", 'exec "$@" >"$0" 2>&1', log, ...command]);
  } catch (cause) {
    throw new Error(`${command[0]} failed; ${log} says why`, { cause });
  }
}
