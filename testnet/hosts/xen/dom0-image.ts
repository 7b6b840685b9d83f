/**
 * Builds the images that a nested Xen host boots: the hypervisor, the kernel and the initramfs of dom0 (Xen's control
 * system), a read-only root that all hosts share, and a second read-only disk with Sojourn's built package. They are
 * made from files, so neither mounts nor root's rights are needed. They are kept in the cache folder, and built again
 * if one of their sources is newer.
 */

import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import {
  copyFile,
  lstat,
  mkdir,
  readdir,
  readFile,
  rename,
  rm,
  stat,
  symlink,
  writeFile,
} from "node:fs/promises";
import { basename, dirname, join } from "node:path";
import { promisify } from "node:util";
import { gunzipSync, gzipSync } from "node:zlib";
import { stepsToSetUp, takeSteps } from "../../../node/cli/setup/host-entries.ts";
import { xenEntries } from "../../../node/cli/setup/xen.ts";
import { program } from "../../../rolldown.config.ts";
import { type ArchiveEntry, compile, MODE, modulesInOrder, newcArchive } from "../qemu/guest-image.ts";
import { completeDebian } from "./debian-root.ts";
import { librariesOf, type XenPackages } from "./packages.ts";

/**
 * The system of the hosts. `debian` is what Debian's installer gives; in `minimal`, a shell script takes the place of
 * systemd and its units.
 */
export type Dom0 = "debian" | "minimal";

export type XenImages = {
  dom0: Dom0;
  hypervisor: string;
  kernel: string;
  initrd: string;
  /** Images with an ext4 file system. `root`: dom0's root. `product`: the built package. */
  root: string;
  product: string;
  /** A library for the hosts' QEMU; see interrupt-lock.c. */
  preload: string;
};

const ROOT = join(import.meta.dirname, "..", "..", "..");
const SOURCES = import.meta.dirname;
const PRELOAD_SOURCE = join(SOURCES, "interrupt-lock.c");
const INITRAMFS_MODULES = ["virtio_pci", "virtio_blk", "crc32c_generic", "ext4", "overlay"];
const DOM0_MODULES = [
  ...["virtio_net", "loop", "nbd", "xenfs", "xen_privcmd", "xen_evtchn", "xen_gntdev", "xen_gntalloc"],
  ...["xen_blkback", "xen_netback", "bridge", "dm_mod", "dm_multipath", "dm_round_robin", "dm_snapshot"],
  "dm_thin_pool",
  // For the cluster's networks.
  ...["tun", "veth"],
  // For pygrub: dom0 gets the guest's disk for a moment, as a guest would.
  "xen_blkfront",
];
const GUEST_MODULES = ["crc32c_generic", "ext4"];
const PV_DRIVERS = ["xen_blkfront", "xen_netfront"];
const EMULATED_DRIVERS = ["ahci", "sd_mod", "8139cp"];
/** The programs that a guest needs to keep its file system on a logical volume. */
const VOLUME_PROGRAMS = ["usr/sbin/lvm", "usr/sbin/mke2fs"];
/** The files and folders that dom0's root is made from, besides the packages. */
export const ROOT_SOURCES: readonly string[] = [
  ...["testnet/hosts/xen/dom0", "testnet/hosts/xen/guest", "testnet/hosts/qemu/guest", "node/cli/setup"],
  ...["node/system/marked-file.ts", "node/hypervisors/xen/block-script.ts"],
  ...["testnet/hosts/xen/debian", "testnet/hosts/xen/debian-root.ts", "testnet/hosts/xen/dom0-image.ts"],
].map((path) => join(ROOT, path));
export const PRODUCT_SOURCES: readonly string[] = [
  ...["protocol", "storage", "node"],
  ...["package-lock.json", "rolldown.config.ts"],
].map((path) => join(ROOT, path));
/** Where the built program is. dom0/init uses the same path. */
const PROGRAM = "dist/node/bin.js";
/** The native modules that the program needs. The build does not bundle them into the program. */
const NATIVE_MODULES = (program as { external: string[] }).external;
const FOLDERS = [
  ...["dev", "proc", "sys", "run", "tmp", "root", "modules", "lab", "opt/sojourn", "usr/local/bin"],
  ...["var/log/xen/console", "var/lib/sojourn", "etc/xen/auto"],
];
const NETWORKS = "127.0.0.1 localhost\n";
const run = promisify(execFile);

/** Returns the images, after building those that are missing or outdated. `say` is called before slow steps. */
export async function xenImages(
  packages: XenPackages,
  { cacheDir, say, dom0 = "minimal" }: { cacheDir: string; say: (what: string) => void; dom0?: Dom0 },
): Promise<XenImages> {
  const at = (name: string): string => join(cacheDir, name);
  const images = {
    dom0,
    hypervisor: at("xen"),
    kernel: at("vmlinuz"),
    initrd: at("dom0-initrd.gz"),
    root: at(`${dom0}.ext4`),
    product: at(dom0 === "debian" ? "package.ext4" : "product.ext4"),
    preload: at("interrupt-lock.so"),
  };
  if (!(await isNewer(images.preload, [PRELOAD_SOURCE])))
    await run("gcc", ["-O2", "-shared", "-fPIC", "-o", images.preload, PRELOAD_SOURCE]);
  if (!(await isNewer(images.root, [...ROOT_SOURCES, packages.complete]))) {
    say("making dom0's image");
    await writeFile(images.hypervisor, gunzipSync(await readFile(packages.hypervisor)));
    await copyFile(packages.kernel, images.kernel);
    await writeFile(images.initrd, await dom0Initrd(packages));
    await makeRoot(packages, { cacheDir, image: images.root, dom0 });
  }
  if (!(await isNewer(images.product, PRODUCT_SOURCES))) {
    say("making the product's image");
    if (dom0 === "debian") await makePackage({ cacheDir, image: images.product });
    else await makeProduct({ cacheDir, image: images.product });
  }
  return images;
}

async function dom0Initrd({ modules, busybox }: XenPackages): Promise<Buffer> {
  return initramfs({
    folders: ["bin", "dev", "modules", "new", "proc", "ro", "rw", "sys"],
    busybox,
    init: join(SOURCES, "dom0", "initramfs-init"),
    modules: await modulesInOrder(modules, INITRAMFS_MODULES),
    shell: true,
  });
}

/** `programs` has the paths of the packages' programs that the guest needs, besides its workload. */
type GuestParts = { cacheDir: string; drivers?: readonly string[]; programs?: readonly string[] };

async function guestInitrd(
  packages: XenPackages,
  { cacheDir, drivers = PV_DRIVERS, programs = [] }: GuestParts,
): Promise<Buffer> {
  const { modules, busybox } = packages;
  const workload = join(cacheDir, "workload");
  await compile(join(SOURCES, "..", "qemu", "guest", "workload.c"), workload);
  const libraries = await Promise.all(programs.map((path) => librariesOf(packages, path)));
  const files = [...new Set([...programs, ...libraries.flat()])];
  const folders = ["usr", "usr/sbin", "usr/lib", dirname(libraries[0]?.[0] ?? "usr/lib/none")];
  return initramfs({
    folders: ["bin", "data", "dev", "modules", "proc", "run", "sys", ...(files.length > 0 ? folders : [])],
    busybox,
    init: join(SOURCES, "guest", "init"),
    modules: await modulesInOrder(modules, [
      ...drivers,
      ...GUEST_MODULES,
      ...(files.length > 0 ? ["dm_mod"] : []),
    ]),
    more: await Promise.all([
      { path: "workload", mode: MODE.executable, data: await readFile(workload) },
      ...files.map(async (path) => {
        return { path, mode: MODE.executable, data: await readFile(join(packages.root, path)) };
      }),
    ]),
  });
}

type Initramfs = {
  folders: readonly string[];
  busybox: string;
  init: string;
  modules: readonly { name: string; data: Buffer }[];
  more?: readonly ArchiveEntry[];
  /** Adds `/bin/sh`. Needed if the init script starts before busybox has made its links. */
  shell?: boolean;
};

async function initramfs({ folders, busybox, init, modules, more = [], shell }: Initramfs): Promise<Buffer> {
  const console = { major: 5, minor: 1 };
  const entries: ArchiveEntry[] = [
    ...folders.map((path) => ({ path, mode: MODE.folder, data: Buffer.alloc(0) })),
    { path: "dev/console", mode: MODE.characterDevice, data: Buffer.alloc(0), device: console },
    { path: "bin/busybox", mode: MODE.executable, data: await readFile(busybox) },
    ...(shell ? [{ path: "bin/sh", mode: MODE.executable, data: await readFile(busybox) }] : []),
    { path: "init", mode: MODE.executable, data: await readFile(init) },
    ...modules.map(({ name, data }) => ({ path: `modules/${name}`, mode: MODE.file, data })),
    { path: "modules/order", mode: MODE.file, data: orderOf(modules) },
    ...more,
  ];
  return gzipSync(newcArchive(entries), { level: 1 });
}

function orderOf(modules: readonly { name: string }[]): Buffer {
  return Buffer.from(modules.map(({ name }) => `${name}\n`).join(""));
}

/**
 * Makes the image of dom0's root: the files from the packages, and those that the packages' install scripts would
 * make.
 */
async function makeRoot(
  packages: XenPackages,
  { cacheDir, image, dom0 }: { cacheDir: string; image: string; dom0: Dom0 },
): Promise<void> {
  const folder = join(cacheDir, "dom0-root");
  await rm(folder, { recursive: true, force: true });
  // Hard links are enough, because no file is changed in place.
  await run("cp", ["-al", packages.root, folder]);
  for (const useless of ["doc", "man", "locale", "perl"])
    await rm(join(folder, "usr/share", useless), { recursive: true, force: true });
  for (const path of FOLDERS) await mkdir(join(folder, path), { recursive: true });
  const texts = {
    "etc/passwd": "root:x:0:0:root:/root:/bin/bash\n",
    "etc/group": "root:x:0:\n",
    "etc/hosts": NETWORKS,
  };
  for (const [path, text] of Object.entries(texts)) await replace(join(folder, path), text);
  await link(folder, "var/run", "/run");
  await link(folder, "var/lock", "/run/lock");
  await link(folder, "usr/bin/awk", "gawk");
  for (const name of ["control", "init", "network"])
    await copyFile(join(SOURCES, "dom0", name), join(folder, "lab", name));
  await writeFile(join(folder, "lab", "guest-initrd.gz"), await guestInitrd(packages, { cacheDir }));
  const emulated = await guestInitrd(packages, { cacheDir, drivers: EMULATED_DRIVERS });
  await writeFile(join(folder, "lab", "emulated-initrd.gz"), emulated);
  await copyFile(packages.kernel, join(folder, "lab", "vmlinuz"));
  if (dom0 === "minimal") await completeMinimal(folder, packages);
  else {
    const initrd = await guestInitrd(packages, { cacheDir, programs: VOLUME_PROGRAMS });
    await writeFile(join(folder, "lab", "volume-initrd.gz"), initrd);
    await completeDebian(folder, { packages, modules: DOM0_MODULES });
  }
  await makeExt4(image, folder);
  await rm(folder, { recursive: true, force: true });
}

async function completeMinimal(folder: string, packages: XenPackages): Promise<void> {
  await link(folder, "usr/local/bin/node", "/opt/sojourn/bin/node");
  await copyFile(join(SOURCES, "dom0", "sojourn"), join(folder, "usr/local/bin/sojourn"));
  await rm(join(folder, "usr/lib/udev"), { recursive: true, force: true });
  const before = new Set((await modulesInOrder(packages.modules, INITRAMFS_MODULES)).map(({ name }) => name));
  const modules = (await modulesInOrder(packages.modules, DOM0_MODULES)).filter(
    ({ name }) => !before.has(name),
  );
  for (const { name, data } of modules) await writeFile(join(folder, "modules", name), data);
  await writeFile(join(folder, "modules", "order"), orderOf(modules));
  const entries = xenEntries({ program: ["/usr/local/bin/sojourn"], dataDir: "/var/lib/sojourn" });
  takeSteps(stepsToSetUp(entries, folder), folder);
}

/**
 * Makes the image with our Debian package. Its files are not compressed there, because an emulated processor takes long
 * to unpack them.
 */
async function makePackage({ cacheDir, image }: { cacheDir: string; image: string }): Promise<void> {
  const folder = join(cacheDir, "package");
  const unpacked = join(cacheDir, "package-files");
  for (const each of [folder, unpacked]) await rm(each, { recursive: true, force: true });
  await run("npm", ["run", "--silent", "package:deb", "--", "--output", folder], { cwd: ROOT });
  const [made = ""] = await readdir(folder);
  await run("dpkg-deb", ["--raw-extract", join(folder, made), unpacked]);
  await rm(join(folder, made));
  await run("dpkg-deb", ["--root-owner-group", "-Znone", "--build", unpacked, join(folder, "sojourn.deb")]);
  await makeExt4(image, folder);
  for (const each of [folder, unpacked]) await rm(each, { recursive: true, force: true });
}

/** Makes the image with what a user's host gets: the built package, its native modules, and its Node. */
async function makeProduct({ cacheDir, image }: { cacheDir: string; image: string }): Promise<void> {
  const folder = join(cacheDir, "product");
  await rm(folder, { recursive: true, force: true });
  await mkdir(join(folder, "bin"), { recursive: true });
  const bin = join(ROOT, "node_modules", ".bin");
  await run(join(bin, "rolldown"), ["-c", "--dir", join(folder, "dist")], {
    cwd: ROOT,
    env: { ...process.env, PATH: `${bin}:${process.env.PATH ?? ""}` },
  });
  if (!existsSync(join(folder, PROGRAM))) throw new Error(`the build has made no ${PROGRAM}`);
  await copyFile(join(ROOT, "package.json"), join(folder, "package.json"));
  for (const name of await withDependencies(NATIVE_MODULES)) {
    const path = join(folder, "node_modules", name);
    await mkdir(dirname(path), { recursive: true });
    await run("cp", ["-rL", join(ROOT, "node_modules", name), path]);
  }
  await copyFile(join(ROOT, "node_modules", "node", "bin", "node"), join(folder, "bin", "node"));
  await makeExt4(image, folder);
  await rm(folder, { recursive: true, force: true });
}

/**
 * Returns the packages and all that they depend on. Packages for other kinds of machines are left out, because they
 * are not installed here.
 */
async function withDependencies(names: readonly string[]): Promise<Set<string>> {
  const found = new Set<string>();
  const look = async (name: string): Promise<void> => {
    const file = join(ROOT, "node_modules", name, "package.json");
    if (found.has(name) || !existsSync(file)) return;
    found.add(name);
    const needs = JSON.parse(await readFile(file, "utf8")) as Record<string, Record<string, string>>;
    for (const other of Object.keys({ ...needs.dependencies, ...needs.optionalDependencies }))
      await look(other);
  };
  for (const name of names) await look(name);
  return found;
}

async function makeExt4(image: string, folder: string): Promise<void> {
  const { stdout } = await run("du", ["-sm", folder]);
  const sizeMib = Math.ceil(Number.parseInt(stdout, 10) * 1.15) + 48;
  await rm(`${image}.new`, { force: true });
  const features = "^has_journal,^metadata_csum,^resize_inode";
  await ext4(["-q", "-t", "ext4", "-O", features, "-m", "0", "-d", folder, `${image}.new`, `${sizeMib}M`]);
  await rename(`${image}.new`, image);
}

/** Runs `mke2fs`. It is in a folder that only root's PATH has. */
export async function ext4(args: readonly string[]): Promise<void> {
  await run("mke2fs", [...args], {
    env: { ...process.env, PATH: `${process.env.PATH ?? ""}:/usr/sbin:/sbin` },
  });
}

/** Replaces a file. If it is a hard link to the file in the package, that file does not change. */
async function replace(path: string, data: string | Buffer, mode = 0o644): Promise<void> {
  await rm(path, { force: true });
  await writeFile(path, data, { mode });
}

async function link(folder: string, path: string, target: string): Promise<void> {
  await rm(join(folder, path), { recursive: true, force: true });
  await symlink(target, join(folder, path));
}

async function isNewer(path: string, sources: readonly string[]): Promise<boolean> {
  const madeAtMs = (await stat(path).catch(() => undefined))?.mtimeMs ?? 0;
  for (const source of sources) if ((await newestIn(source)) > madeAtMs) return false;
  return true;
}

async function newestIn(path: string): Promise<number> {
  const { mtimeMs } = await lstat(path);
  const folder = (await stat(path)).isDirectory();
  if (!folder) return mtimeMs;
  const names = await readdir(path, { recursive: true });
  const times = await Promise.all(
    names
      .filter((name) => !basename(name).startsWith("."))
      .map(async (name) => (await lstat(join(path, name))).mtimeMs),
  );
  return Math.max(mtimeMs, ...times);
}
