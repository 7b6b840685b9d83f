/**
 * Builds libvirt's modular daemons (`virtqemud` and its siblings) for Debian 12, in the project's cache folder. RHEL and
 * Fedora run them in place of `libvirtd`. No Debian package has them, but Debian's source package does. Needs root.
 */

import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import { copyFile, rename, rm } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { Apt } from "../qemu/packages.ts";
import { RELEASES, rootOf, unpackRoot } from "./host-root.ts";

export const MODULAR_DAEMONS = [
  ...["virtqemud", "virtnetworkd", "virtstoraged", "virtsecretd"],
  ...["virtnodedevd", "virtnwfilterd", "virtinterfaced"],
];

/** Has `usr` and `etc`, with the daemons, their systemd units and their settings. Lay it over a Debian 12 with libvirt. */
export const MODULAR_FILES = `${rootOf("12")}-modular`;

const BUILD_TOOLS = [
  ...["base-files", "bash", "coreutils", "dash", "grep", "sed", "tar", "xz-utils", "patch", "make", "mawk"],
  ...["gcc", "meson", "perl", "pkgconf", "libxml2-utils", "xsltproc", "python3-docutils", "libvirt0"],
  ...["libc6-dev", "libglib2.0-dev", "libgnutls28-dev", "libtirpc-dev", "libxml2-dev", "libyajl-dev"],
  ...["libnl-3-dev", "libnl-route-3-dev", "libpciaccess-dev", "libudev-dev"],
];

/** Builds the daemons, unless the cache has them. Takes about three minutes. */
export async function buildModularDaemons(): Promise<void> {
  if (existsSync(MODULAR_FILES)) return;
  const work = `${MODULAR_FILES}.partial`;
  const root = join(work, "root");
  const apt = await Apt.open(work, RELEASES["12"]);
  await apt.addSourcePackages();
  await apt.update();
  await apt.downloadForNewMachine(BUILD_TOOLS);
  await unpackRoot(await apt.packages(), root);
  await apt.downloadSource(`libvirt/${RELEASES["12"]}`, join(root, "source"));
  await copyFile(join(import.meta.dirname, "build-daemons.sh"), join(root, "build-daemons.sh"));
  const env = { PATH: "/usr/sbin:/usr/bin" };
  await promisify(execFile)("chroot", [root, "/build-daemons.sh", ...MODULAR_DAEMONS], { env });
  await rename(join(root, "built"), MODULAR_FILES);
  await rm(work, { recursive: true, force: true });
}
