/**
 * Builds a libvirt host's root file system from Debian's packages, in the project's cache folder. The packages are unpacked,
 * not installed: host.sh makes the few files that their install scripts would make.
 */

import { existsSync, readFileSync } from "node:fs";
import { mkdir, rename, rm, symlink, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { z } from "zod";
import { Apt, UNSTABLE } from "../qemu/packages.ts";
import { MERGED, unpack } from "../xen/packages.ts";

export const RELEASES = { "12": "bookworm", "13": "trixie", sid: UNSTABLE } as const;
export type Release = keyof typeof RELEASES;

/** The releases of a group of hosts. With `mixed`, they have Debian 12 and 13 in turn: libvirt 9.0 and 11.3. */
export const RELEASE_CHOICES = ["12", "13", "sid", "mixed"] as const;
export type Releases = (typeof RELEASE_CHOICES)[number];

/** `DEBIAN=sid` in the environment lets the tests use another release's libvirt and QEMU. */
export const USUAL_RELEASES: Releases = z.enum(RELEASE_CHOICES).default("12").parse(process.env.DEBIAN);

export function eachOf(releases: Releases): Release[] {
  return releases === "mixed" ? ["12", "13"] : [releases];
}

const CACHE = join(import.meta.dirname, "..", "..", "..", ".cache", "libvirt");
const TOOLS = [
  ...["base-files", "base-passwd", "bash", "coreutils", "dash", "findutils", "grep", "iproute2", "libc-bin"],
  ...["libstdc++6", "mawk", "mount", "procps", "sed", "util-linux"],
  ...["libvirt-clients", "libvirt-daemon-driver-qemu", "libvirt-daemon-system", "virtinst"],
  ...["ovmf", "swtpm", "swtpm-tools"],
  // These make a disk from which UEFI boots the guest.
  ...["dosfstools", "mtools", "systemd-boot-efi"],
];
const QEMU = [
  ...["qemu-system-x86", "qemu-system-common", "qemu-system-data", "qemu-utils", "seabios"],
  ...["qemu-system-modules-opengl", "qemu-system-modules-spice"],
];

/** The root folder of the release's hosts, which they never write to. */
export function rootOf(release: Release): string {
  return join(CACHE, `debian-${release}`);
}

/** True if the cache has the release's packages, and those that are wanted today. */
export function isUnpacked(release: Release): boolean {
  const path = join(rootOf(release), "complete");
  return existsSync(path) && readFileSync(path, "utf8") === packagesOf(release).join("\n");
}

/** Downloads and unpacks the packages, unless the cache has them. Takes about a minute for each release. */
export async function unpackLibvirt(releases: Releases): Promise<void> {
  for (const release of eachOf(releases)) if (!isUnpacked(release)) await unpackRelease(release);
}

async function unpackRelease(release: Release): Promise<void> {
  const root = rootOf(release);
  const partial = `${root}.partial`;
  const apt = await Apt.open(`${root}.apt`, RELEASES[release]);
  await apt.update();
  await apt.downloadForNewMachine(packagesOf(release));
  await unpackRoot(await apt.packages(), partial);
  await writeFile(join(partial, "complete"), packagesOf(release).join("\n"));
  await rm(root, { recursive: true, force: true });
  await rename(partial, root);
  await rm(`${root}.apt`, { recursive: true, force: true });
}

/** Replaces the folder `root` by a root file system with the files of these packages. */
export async function unpackRoot(packages: readonly string[], root: string): Promise<void> {
  await rm(root, { recursive: true, force: true });
  for (const name of MERGED) {
    await mkdir(join(root, "usr", name), { recursive: true });
    await symlink(`usr/${name}`, join(root, name));
  }
  for (const file of packages) await unpack(file, root);
}

function packagesOf(release: Release): string[] {
  // Debian 12's own QEMU corrupts the memory of an emulated guest that migrates.
  if (release === "12") return [...TOOLS, ...QEMU.map((name) => `${name}/bookworm-backports`)];
  // This libvirt does not start without a program for firewalls, and has virtlockd in packages of its own.
  return [...TOOLS, ...QEMU, "nftables", "libvirt-daemon-lock", "libvirt-daemon-plugin-lockd"];
}
