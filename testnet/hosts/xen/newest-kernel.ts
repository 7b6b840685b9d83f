/** Provides the kernel of Debian's unstable release, for a host that otherwise has the usual packages. */

import { mkdir, readdir, readFile, rm, symlink, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { Apt, UNSTABLE } from "../qemu/packages.ts";
import { unpack, XEN_CACHE, type XenPackages } from "./packages.ts";

/** Where this kernel, and the images with it, are kept. */
export const NEWEST_CACHE: string = `${XEN_CACHE}-newest-kernel`;

/** Returns `packages` with today's kernel. Downloads that unless it is in the cache folder already. */
export async function withNewestKernel(
  packages: XenPackages,
  say: (what: string) => void,
): Promise<XenPackages> {
  const [folder, complete] = [join(NEWEST_CACHE, "kernel"), join(NEWEST_CACHE, "complete")];
  const apt = await Apt.open(join(NEWEST_CACHE, "apt"), UNSTABLE);
  await apt.update();
  const image = (await apt.dependenciesOf("linux-image-amd64")).find((name) => /^linux-image-\d/.test(name));
  if (image === undefined) throw new Error("Debian's unstable release has no kernel");
  // The images are built again when `complete` is newer, so it names the other packages, too.
  const contents = `${image}\n${await readFile(packages.complete, "utf8")}`;
  if ((await readFile(complete, "utf8").catch(() => "")) !== contents) {
    say(`fetching ${image}`);
    // Newer releases have the kernel and its modules in packages of their own.
    const parts = (await apt.dependenciesOf(image)).filter((name) => /^linux-[a-z]+-\d/.test(name));
    await apt.download([image, ...parts].map((name) => `${name}/${UNSTABLE}`));
    for (const path of [complete, folder]) await rm(path, { recursive: true, force: true });
    await mkdir(join(folder, "usr", "lib"), { recursive: true });
    await symlink("usr/lib", join(folder, "lib"));
    for (const file of await apt.packages()) await unpack(file, folder);
    await writeFile(complete, contents);
  }
  const [release = ""] = await readdir(join(folder, "lib", "modules"));
  const modules = join(folder, "lib", "modules", release);
  return { ...packages, complete, kernel: join(modules, "vmlinuz"), modules };
}
