/**
 * Collects the files of the .deb and the .rpm, for the processor of this machine. They include the program as npm
 * installs it, with its Node, so that the host needs neither npm nor a Node of its own.
 */

import { execFileSync } from "node:child_process";
import {
  chmodSync,
  cpSync,
  existsSync,
  globSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmdirSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join, resolve } from "node:path";
import { fileURLToPath } from "node:url";
import { gzipSync } from "node:zlib";
import { Command } from "commander";
import { FIREWALLD_SERVICE, FIREWALLD_TEXT, UFW_PROFILE, UFW_TEXT } from "../config/firewall-files.ts";
import { PACKAGED_PROGRAM, PROGRAM_FOLDER } from "../config/package-places.ts";
import { VERSION } from "../version.ts";
import { buildVersion } from "./build-version.ts";
import { hostFiles } from "./host-files.ts";

const ROOT = fileURLToPath(new URL("../..", import.meta.url));

export const SUMMARY = "live migration, replication and failover for VMs with local disks";
export const DESCRIPTION = `Sojourn migrates running QEMU, libvirt and Xen virtual machines with their
disks, without shared storage. Moving back sends only the changed blocks.
Every host answers for the whole cluster; there is no controller.`;
/** The oldest C library with which Node and LevelDB's binary load. */
export const GLIBC_MIN = "2.28";

/** `tree` has the files as the host gets them. `work` is a folder for temporary files. */
export type Build = { tree: string; work: string; output: string; version: string; architecture: string };

export type PackageFormat = {
  name: string;
  /** The format's names of processors, by Node's names. */
  architectures: Readonly<Record<string, string>>;
  zshFolder: string;
  licenseFile: string;
  /** Writes the package, and returns its path. */
  pack(build: Build): string;
};

type Manifest = { dependencies?: object; optionalDependencies?: object };
type Options = { output: string; packageVersion?: string[] };

/** Reads the command line, builds the packages, and prints their paths. */
export function makePackages(format: PackageFormat): void {
  const { output, packageVersion = [buildVersion(ROOT, VERSION)] } = new Command(`package:${format.name}`)
    .description(`makes a .${format.name} package of this checkout`)
    .option("--output <folder>", "where the package goes", ".")
    .option(
      "--package-version <version...>",
      "a package for each version (default: the release, and when its sources were changed last)",
    )
    .parse()
    .opts<Options>();
  const architecture = format.architectures[process.arch];
  if (architecture === undefined) throw new Error(`there is no Node for Linux on ${process.arch}`);
  // The files have the same modes on the host as here, where every user has to be able to read them.
  process.umask(0o022);
  const work = mkdtempSync(join(tmpdir(), "sojourn-package-"));
  try {
    const tree = join(work, "tree");
    installProgram(work, tree);
    writeTexts(tree, format);
    mkdirSync(output, { recursive: true });
    for (const version of packageVersion)
      process.stdout.write(
        `${format.pack({ tree, work, output: resolve(output), version, architecture })}\n`,
      );
  } finally {
    rmSync(work, { recursive: true, force: true });
  }
}

/**
 * The packages that the program's files import. All other packages are already bundled into these files. See
 * `external` in rolldown.config.ts.
 */
const IMPORTED = ["level", "koffi", "@node-rs/crc32"];

/** Installs the packed program with npm, as users do, and removes files that the program does not need. */
function installProgram(work: string, tree: string): void {
  const folder = join(tree, PROGRAM_FOLDER);
  mkdirSync(folder, { recursive: true });
  const npm = (args: readonly string[], cwd: string): string =>
    execFileSync("npm", args, { cwd, encoding: "utf8", stdio: ["ignore", "pipe", "inherit"] });
  const file = npm(["pack", "--silent", "--pack-destination", work], ROOT).trim().split("\n").at(-1)!;
  writeFileSync(join(folder, "package.json"), "{}");
  npm(
    ["install", "--no-audit", "--no-fund", "--no-package-lock", "--loglevel=error", join(work, file)],
    folder,
  );
  const modules = join(folder, "node_modules");
  const needed = new Set(["sojourn", "node", `node-linux-${process.arch}`]);
  for (const name of IMPORTED) addNeeded(modules, name, needed);
  for (const path of globSync(["*", ".*", "@*/*"], { cwd: modules }))
    if (!needed.has(path) && !/^@[^/]+$/.test(path)) rmSync(join(modules, path), { recursive: true });
  for (const scope of globSync("@*", { cwd: modules }))
    if (readdirSync(join(modules, scope)).length === 0) rmdirSync(join(modules, scope));
  rmSync(join(folder, "package.json"));
}

/** Adds the package `name` and all packages on which it depends to `needed`. */
function addNeeded(modules: string, name: string, needed: Set<string>): void {
  const file = join(modules, name, "package.json");
  // If the file is missing, this is an optional package for another processor.
  if (needed.has(name) || !existsSync(file)) return;
  needed.add(name);
  const { dependencies = {}, optionalDependencies = {} } = JSON.parse(readFileSync(file, "utf8")) as Manifest;
  for (const each of Object.keys({ ...dependencies, ...optionalDependencies }))
    addNeeded(modules, each, needed);
}

/**
 * Writes everything besides the program itself: the script that starts it, the files that a host needs, the manual
 * page, and the completion scripts of the shells.
 */
function writeTexts(tree: string, { zshFolder, licenseFile }: PackageFormat): void {
  const modules = `${PROGRAM_FOLDER}/node_modules`;
  const program = `${modules}/node/bin/node ${modules}/sojourn/dist/node/bin.js`;
  write(tree, PACKAGED_PROGRAM, `#!/bin/sh\nexec ${program} "$@"\n`, 0o755);
  const { files, folders } = hostFiles();
  for (const { path, mode } of folders) {
    mkdirSync(join(tree, path), { recursive: true });
    chmodSync(join(tree, path), mode);
  }
  // Skip the files in /etc: `sojourn setup` writes them when the package is configured.
  for (const { path, text, mode } of files) if (!path.startsWith("/etc/")) write(tree, path, text, mode);
  write(tree, FIREWALLD_SERVICE, FIREWALLD_TEXT, 0o644);
  write(tree, UFW_PROFILE, UFW_TEXT, 0o644);
  const manual = readFileSync(join(ROOT, "docs/reference/sojourn.1"));
  write(tree, "/usr/share/man/man1/sojourn.1.gz", gzipSync(manual, { level: 9 }), 0o644);
  const completions = {
    bash: "/usr/share/bash-completion/completions/sojourn",
    zsh: `${zshFolder}/_sojourn`,
    fish: "/usr/share/fish/vendor_completions.d/sojourn.fish",
  };
  const [node, executable] = program.split(" ").map((path) => join(tree, path)) as [string, string];
  for (const [shell, path] of Object.entries(completions))
    write(tree, path, execFileSync(node, [executable, "completion", shell]), 0o644);
  cpSync(join(ROOT, "LICENSE"), join(tree, licenseFile), { recursive: true });
}

export function write(tree: string, path: string, contents: string | Uint8Array, mode: number): void {
  const file = join(tree, path);
  mkdirSync(dirname(file), { recursive: true });
  writeFileSync(file, contents);
  chmodSync(file, mode);
}
