/**
 * Builds the guest's initramfs from busybox, the kernel's virtio modules and a workload that checks itself. The
 * format of an initramfs (`newc`) is a sequence of headers, names and contents.
 */

import { execFile } from "node:child_process";
import { mkdir, readdir, readFile, rename, stat, writeFile } from "node:fs/promises";
import { basename, join } from "node:path";
import { promisify } from "node:util";
import { gzipSync } from "node:zlib";
import type { QemuPackages } from "./packages.ts";

export type GuestImage = { kernel: string; initrd: string };

export type ArchiveEntry = {
  path: string;
  mode: number;
  data: Buffer;
  device?: { major: number; minor: number };
};

const MODULES = ["virtio_pci", "virtio_blk", "virtio_net"];
const SOURCES = join(import.meta.dirname, "guest");
const FOLDERS = ["bin", "data", "dev", "modules", "proc", "sys"];
export const MODE = {
  folder: 0o040755,
  executable: 0o100755,
  file: 0o100644,
  characterDevice: 0o020600,
} as const;
const run = promisify(execFile);

/** Returns the initramfs from the cache folder. Builds it again if the source of the workload has changed. */
export async function guestImage(packages: QemuPackages, cacheDir: string): Promise<GuestImage> {
  const initrd = join(cacheDir, "initrd.img");
  const workload = join(cacheDir, "workload");
  await mkdir(cacheDir, { recursive: true });
  const madeAtMs = (await stat(initrd).catch(() => undefined))?.mtimeMs ?? 0;
  const sources = ["workload.c", "init"].map((name) => join(SOURCES, name));
  const times = await Promise.all([...sources, packages.kernel].map((path) => stat(path)));
  if (times.every(({ mtimeMs, ctimeMs }) => Math.max(mtimeMs, ctimeMs) < madeAtMs)) {
    return { kernel: packages.kernel, initrd };
  }
  await compile(join(SOURCES, "workload.c"), workload);
  const modules = await modulesInOrder(packages.modules, MODULES);
  const entries: ArchiveEntry[] = [
    ...FOLDERS.map((path) => ({ path, mode: MODE.folder, data: Buffer.alloc(0) })),
    // The console device. The kernel opens it for the first process, before `/dev` is mounted.
    {
      path: "dev/console",
      mode: MODE.characterDevice,
      data: Buffer.alloc(0),
      device: { major: 5, minor: 1 },
    },
    { path: "bin/busybox", mode: MODE.executable, data: await readFile(packages.busybox) },
    { path: "init", mode: MODE.executable, data: await readFile(join(SOURCES, "init")) },
    { path: "workload", mode: MODE.executable, data: await readFile(workload) },
    ...modules.map(({ name, data }) => ({ path: `modules/${name}`, mode: MODE.file, data })),
    {
      path: "modules/order",
      mode: MODE.file,
      data: Buffer.from(modules.map(({ name }) => `${name}\n`).join("")),
    },
  ];
  await writeFile(`${initrd}.new`, gzipSync(newcArchive(entries)));
  await rename(`${initrd}.new`, initrd);
  return { kernel: packages.kernel, initrd };
}

export async function compile(source: string, target: string): Promise<void> {
  try {
    await run("gcc", ["-O2", "-static", "-pthread", "-o", target, source]);
  } catch (cause) {
    const { code, stderr } = cause as { code?: unknown; stderr?: string };
    const remedy = code === "ENOENT" ? "apt-get install gcc libc6-dev" : (stderr ?? "");
    throw new Error(`the guest's workload cannot be compiled: ${remedy}`, { cause });
  }
}

const MODULE = /\.ko(?:\.xz)?$/;
/** Only older kernels have and need these modules. */
const FORMER_MODULES = ["crc32c_generic"];
const MODULE_BYTES_MAX = 64 << 20;

export type Module = { name: string; data: Buffer };

/**
 * Puts each module after those that it needs. A package's modules have no index, but each names its own dependencies.
 * Leaves out modules that are part of the kernel.
 */
export async function modulesInOrder(folder: string, names: readonly string[]): Promise<Module[]> {
  const paths = await readdir(join(folder, "kernel"), { recursive: true });
  const byName = new Map(paths.filter((path) => MODULE.test(path)).map((path) => [moduleNameOf(path), path]));
  const builtIn = (await readFile(join(folder, "modules.builtin"), "utf8")).split("\n").map(moduleNameOf);
  const ordered: Module[] = [];
  const add = async (name: string): Promise<void> => {
    const path = byName.get(name);
    if (path === undefined && (builtIn.includes(name) || FORMER_MODULES.includes(name))) return;
    if (path === undefined) throw new Error(`the kernel's package has no module ${name}`);
    const file = basename(path, ".xz");
    if (ordered.some((module) => module.name === file)) return;
    const data = await readModule(join(folder, "kernel", path));
    for (const needed of needsOf(data)) await add(needed);
    ordered.push({ name: file, data });
  };
  for (const name of names) await add(name);
  return ordered;
}

function moduleNameOf(path: string): string {
  return basename(path).replace(MODULE, "").replaceAll("-", "_");
}

/** Reads a module. Debian compresses modules since its release 13. */
async function readModule(path: string): Promise<Buffer> {
  if (!path.endsWith(".xz")) return readFile(path);
  return (await run("xz", ["-dc", path], { encoding: "buffer", maxBuffer: MODULE_BYTES_MAX })).stdout;
}

/** Returns the modules that this one needs. They are in the module's own description, as the text `depends=a,b`. */
function needsOf(module: Buffer): string[] {
  const mark = Buffer.from("\0depends=");
  const at = module.indexOf(mark);
  if (at < 0) return [];
  const text = module.toString("latin1", at + mark.length, module.indexOf(0, at + mark.length));
  return text.split(",").flatMap((name) => (name === "" ? [] : [name.replaceAll("-", "_")]));
}

export function newcArchive(entries: readonly ArchiveEntry[]): Buffer {
  const parts: Buffer[] = [];
  const end: ArchiveEntry = { path: "TRAILER!!!", mode: 0, data: Buffer.alloc(0) };
  for (const [index, { path, mode, data, device = { major: 0, minor: 0 } }] of [...entries, end].entries()) {
    const name = Buffer.from(`${path}\0`);
    const links = 1;
    const fields = [
      ...[index + 1, mode, 0, 0, links, 0, data.length, 0, 0, device.major, device.minor],
      ...[name.length, 0],
    ];
    const head = Buffer.from(`070701${fields.map((field) => field.toString(16).padStart(8, "0")).join("")}`);
    parts.push(padded(Buffer.concat([head, name])), padded(data));
  }
  return Buffer.concat(parts);
}

/** Pads a part to a multiple of four bytes. */
function padded(data: Buffer): Buffer {
  return Buffer.concat([data, Buffer.alloc((4 - (data.length % 4)) % 4)]);
}
