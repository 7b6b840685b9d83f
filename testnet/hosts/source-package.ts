/** Builds programs from a source package of Debian 12, in a root of their own. Nothing is installed. Needs root. */

import { execFile } from "node:child_process";
import { copyFile, rename, rm } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { RELEASES, unpackRoot } from "./libvirt/host-root.ts";
import { Apt } from "./qemu/packages.ts";

type SourceBuild = {
  /** The source package, as `NAME/SUITE`. Its files are put into `/source`. */
  source: string;
  /** The packages that the build needs besides a shell, a C compiler and GLib. */
  tools: readonly string[];
  /** Runs in the root, and fills `/built`. */
  script: string;
  args?: readonly string[];
};

const BASIC_TOOLS = [
  ...["base-files", "bash", "coreutils", "dash", "grep", "sed", "tar", "xz-utils", "patch", "make", "mawk"],
  ...["gcc", "perl", "pkgconf", "libc6-dev", "libglib2.0-dev"],
];

/** `folder` appears only when the build is complete. */
export async function buildFromSource(
  folder: string,
  { source, tools, script, args = [] }: SourceBuild,
): Promise<void> {
  const work = `${folder}.partial`;
  const root = join(work, "root");
  const apt = await Apt.open(work, RELEASES["12"]);
  await apt.addSourcePackages();
  await apt.update();
  await apt.downloadForNewMachine([...BASIC_TOOLS, ...tools]);
  await unpackRoot(await apt.packages(), root);
  await apt.downloadSource(source, join(root, "source"));
  await copyFile(script, join(root, "build.sh"));
  const env = { PATH: "/usr/sbin:/usr/bin" };
  await promisify(execFile)("chroot", [root, "/build.sh", ...args], { env });
  await rename(join(root, "built"), folder);
  await rm(work, { recursive: true, force: true });
}
