/** Starts daemons on hosts that can run the guest: with its QEMU, its kernel and its initramfs. */

import { mkdir, symlink } from "node:fs/promises";
import { join } from "node:path";
import { Cluster, type Place } from "../../harness/cluster.ts";
import { type GuestImage, guestImage } from "./guest-image.ts";
import { type QemuPackages, qemuPackages } from "./packages.ts";

const CACHE = join(import.meta.dirname, "..", "..", "..", ".cache", "qemu");

export type GuestParts = { packages: QemuPackages; image: GuestImage };

/**
 * Returns QEMU, the kernel and the guest's initramfs. Downloads and builds them at the first call. `say` is called
 * before slow steps.
 */
export async function guestParts(say: (what: string) => void): Promise<GuestParts> {
  const packages = await qemuPackages(CACHE, say);
  say("making the guest's initramfs");
  return { packages, image: await guestImage(packages, CACHE) };
}

export async function startQemuCluster(
  names: readonly string[],
  { packages, image }: GuestParts,
  {
    acceleration,
    extraArguments = false,
    place,
  }: { acceleration: "tcg" | "kvm"; extraArguments?: boolean; place?: ((name: string) => Place) | undefined },
): Promise<Cluster> {
  const cluster = await Cluster.start({
    names,
    ...(place && { place }),
    config: {
      qemu: { executable: packages.executable, acceleration, extraArguments },
      // Allow sockets as networks, because the guest's beats are sent through one.
      migration: { networksAllowed: ["stream:*"] },
    },
    env: { SOJOURN_LOG: process.env.SOJOURN_LOG ?? "info" },
  });
  for (const { dataDir } of cluster.hosts) await linkKernel(join(dataDir, "kernels"), image);
  return cluster;
}

/** Creates links to the kernel and the initramfs in a folder, which the setting `qemu.kernelFolder` can then name. */
export async function linkKernel(folder: string, image: GuestImage): Promise<void> {
  await mkdir(folder, { recursive: true });
  await symlink(image.kernel, join(folder, "vmlinuz"));
  await symlink(image.initrd, join(folder, "initrd.img"));
}
