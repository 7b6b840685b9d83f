/**
 * Builds a Xen host's root file system from Debian's packages: they are unpacked, not installed. No install script
 * runs, so neither debootstrap nor a chroot is needed; dom0-image.ts makes the few files that those scripts would make.
 * The packages come from this machine's apt sources.
 */

import { execFile } from "node:child_process";
import { mkdir, readdir, readFile, rename, rm, symlink, writeFile } from "node:fs/promises";
import { join, relative } from "node:path";
import { promisify } from "node:util";
import { messageOf } from "../../../protocol/errors.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import { Apt } from "../qemu/packages.ts";

/** Where the packages and the hosts' images are kept. */
export const XEN_CACHE: string = join(import.meta.dirname, "..", "..", "..", ".cache", "xen");

export type XenPackages = {
  /** Exists when the cache is complete. It lists the packages, and its time tells how old they are. */
  complete: string;
  /** The unpacked root folder of dom0, without the kernel and the hypervisor. */
  root: string;
  /** The hypervisor, compressed with gzip, as in its package. */
  hypervisor: string;
  xenVersion: string;
  kernel: string;
  /** The folder `lib/modules/<version>` that belongs to dom0's kernel. */
  modules: string;
  /** A statically linked busybox. */
  busybox: string;
};

/** The packages that the hosts' root is made from. */
const TOOLS = [
  // This package is needed only for `npm run bench -- xen-tracker`.
  "bpftool",
  ...[
    "base-files",
    "bash",
    "bsdutils",
    "busybox-static",
    "coreutils",
    "dash",
    "dmsetup",
    "e2fsprogs",
    "findutils",
  ],
  ...["gawk", "grep", "gzip", "hostname", "iproute2", "kmod", "libc-bin", "libstdc++6", "mawk", "mount"],
  ...["procps", "sed", "socat", "tar", "util-linux", "xen-utils-common", "xenstore-utils"],
  // These packages are needed only for hosts with Debian's system.
  ...[
    "base-passwd",
    "dpkg",
    "init-system-helpers",
    "lvm2",
    "ncurses-base",
    "perl-base",
    // pygrub is a program in Python.
    "python3",
    "systemd-sysv",
    "sysvinit-utils",
    "thin-provisioning-tools",
    "udev",
  ],
  // These packages have the device model of HVM domains (a QEMU that emulates their hardware), and the tools to make
  // a disk that a BIOS can boot.
  ...["qemu-system-xen", "syslinux", "mtools", "dosfstools", "ipxe-qemu"],
];
/** The UEFI firmware of later releases is built without Xen's support. */
const FIRMWARE = { name: "ovmf", release: "bullseye", file: "usr/share/ovmf/OVMF.fd" };
/** The list of packages that is stored in the cache. If it differs from this one, everything is downloaded again. */
const CONTENTS = `${[...TOOLS, FIRMWARE.name].join("\n")}\n`;
const LIBRARIES = "usr/lib/x86_64-linux-gnu";
const LOADER = "ld-linux-x86-64.so.2";
export const MERGED = ["bin", "lib", "lib32", "lib64", "libx32", "sbin"];
const run = promisify(execFile);

/**
 * Returns the packages' paths. Downloads the packages unless they are in the cache folder already. `say` is called
 * before slow steps. `release` is the code name of a Debian release, if it is not this machine's.
 */
export async function xenPackages(
  cacheDir: string,
  say: (what: string) => void,
  release?: string,
): Promise<XenPackages> {
  const folder = join(cacheDir, "packages");
  const complete = join(folder, "complete");
  const held = await readFile(complete, "utf8").catch(() => "nothing");
  if (held !== CONTENTS) await fetchPackages({ cacheDir, folder, release, say });
  const boot = await readdir(join(folder, "xen", "boot"));
  const hypervisor = boot.find((name) => /^xen-[\d.]+-amd64\.gz$/.test(name));
  const kernel = (await readdir(join(folder, "kernel", "lib", "modules")))[0];
  if (hypervisor === undefined || kernel === undefined) {
    throw new Error(`${folder} holds no Xen and no kernel; remove it and try again`);
  }
  return {
    complete,
    root: join(folder, "root"),
    hypervisor: join(folder, "xen", "boot", hypervisor),
    xenVersion: /^xen-([\d.]+)-/.exec(hypervisor)![1]!,
    kernel: join(folder, "kernel", "boot", `vmlinuz-${kernel}`),
    modules: join(folder, "kernel", "lib", "modules", kernel),
    busybox: join(folder, "root", "bin", "busybox"),
  };
}

type Fetching = {
  cacheDir: string;
  folder: string;
  release: string | undefined;
  say: (what: string) => void;
};

async function fetchPackages({ cacheDir, folder, release, say }: Fetching): Promise<void> {
  const apt = await Apt.open(join(cacheDir, "apt"), release);
  const partial = `${folder}.partial`;
  await rm(partial, { recursive: true, force: true });
  await mkdir(join(partial, "xen"), { recursive: true });
  say("reading the lists of Debian's packages");
  await apt.update();
  const xen = (await apt.dependenciesOf("xen-system-amd64")).filter((name) =>
    /^xen-(?:hypervisor-[\d.]+-amd64|utils-[\d.]+)$/.test(name),
  );
  const [kernel] = (await apt.dependenciesOf("linux-image-amd64")).filter((name) =>
    /^linux-image-\d/.test(name),
  );
  if (xen.length !== 2 || kernel === undefined) throw new Error("apt knows no Xen and no kernel for it");
  say("fetching Xen, a kernel and a small Debian");
  await apt.downloadForNewMachine([...TOOLS, ...xen, kernel]);
  say("unpacking");
  for (const part of ["root", "kernel"]) {
    for (const name of MERGED) {
      await mkdir(join(partial, part, "usr", name), { recursive: true });
      await symlink(`usr/${name}`, join(partial, part, name));
    }
  }
  for (const file of await apt.packages()) {
    const part = /\/linux-image-\d/.test(file) ? "kernel" : /\/xen-hypervisor-\d/.test(file) ? "xen" : "root";
    await unpack(file, join(partial, part));
  }
  // An old release leaves the mirrors one day, and only one guest needs it.
  await addFirmware(cacheDir, join(partial, "root")).catch((error: unknown) =>
    say(`the UEFI firmware was not fetched; a run that needs it tries again: ${messageOf(error)}`),
  );
  await writeFile(join(partial, "complete"), CONTENTS);
  await rm(folder, { recursive: true, force: true });
  await rename(partial, folder);
  await rm(join(cacheDir, "apt", "archives"), { recursive: true, force: true });
}

/** Fetches the UEFI firmware if the packages lack it. Throws if it cannot, because a guest without it would only hang. */
export async function ensureFirmware(cacheDir: string, { root, complete }: XenPackages): Promise<void> {
  if (isPresent(join(root, FIRMWARE.file))) return;
  // dom0's image is built again when this file is newer.
  await writeFile(complete, CONTENTS);
  await addFirmware(cacheDir, root).catch((cause: unknown) => {
    throw new Error(`a guest with UEFI needs the OVMF of Debian ${FIRMWARE.release}: ${messageOf(cause)}`, {
      cause,
    });
  });
}

async function addFirmware(cacheDir: string, root: string): Promise<void> {
  const apt = await Apt.open(join(cacheDir, "firmware-apt"), FIRMWARE.release);
  await apt.update();
  await apt.download([FIRMWARE.name]);
  for (const file of await apt.packages()) await unpack(file, root);
}

/** Unpacks a package into a folder. Some folders there, such as `/bin` and `/lib`, are links, which must stay. */
export async function unpack(file: string, folder: string): Promise<void> {
  await run("sh", [
    "-c",
    'dpkg-deb --fsys-tarfile "$1" | tar -x -C "$2" --keep-directory-symlink',
    "sh",
    file,
    folder,
  ]);
}

/** Runs a program of the packages with the packages' own libraries. Returns its output. */
export async function runUnpacked(
  { root }: Pick<XenPackages, "root">,
  path: string,
  args: readonly string[],
  { name = path }: { name?: string } = {},
): Promise<string> {
  const libraries = join(root, LIBRARIES);
  const loaded = ["--library-path", libraries, "--argv0", name, join(root, path), ...args];
  return (await run(join(libraries, LOADER), loaded)).stdout;
}

/** Returns the libraries that a program of the packages needs, as paths below the packages' root. */
export async function librariesOf({ root }: Pick<XenPackages, "root">, path: string): Promise<string[]> {
  const folder = join(root, LIBRARIES);
  const { stdout } = await run(join(folder, LOADER), ["--library-path", folder, "--list", join(root, path)]);
  const found = [...stdout.matchAll(/=> (\/\S+) \(0x/g)].map(([, library]) => library!);
  return [join(LIBRARIES, LOADER), ...found.map((library) => relative(root, library))];
}
