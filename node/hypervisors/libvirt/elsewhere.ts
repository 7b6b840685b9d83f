/**
 * Keeps a libvirt VM from running on two hosts. Each VM that has left this host has a file that forbids its start here.
 * libvirt's hook (a program that libvirt runs before it starts a VM) reads these files, also while no daemon runs. A
 * file is durable before its VM can be handed over.
 *
 *     <folder>/<the VM's UUID>
 *       away                     or: arriving <process id> <its start time>; or: lacking
 *       /srv/vm.img              its disks here, which are old copies now
 */

import { existsSync, readdirSync, readFileSync } from "node:fs";
import { open, rename, rm } from "node:fs/promises";
import { dirname, join } from "node:path";
import { quietly } from "../../../protocol/errors.ts";
import { startTimeOf } from "../../system/process-start.ts";
import { makeHookFolder } from "../hook-folder.ts";
import { guardedLines } from "../libvirt-starts.ts";
import { marksFolder } from "../marks.ts";
import { parseLibvirtConfig } from "./config.ts";
import { definedFolder, MIGRATED_LINES, MIGRATION_LINES } from "./defined-marks.ts";
import { HOLDING_LINES } from "./held-starts.ts";
import { NOTING_LINES } from "./start-notes.ts";

export const HOOK_PATH = "/etc/libvirt/hooks/qemu.d/sojourn";

export class Elsewhere {
  readonly dataDir: string;
  readonly #folder: string;
  /** The text that this process has last written and synced to each VM's file, by UUID. */
  readonly #durable = new Map<string, string>();

  constructor(dataDir: string) {
    this.dataDir = dataDir;
    this.#folder = elsewhereFolder(dataDir);
  }

  /** Makes libvirt refuse to start the VM on this host, and any other VM that uses its disks here. */
  leaves(uuid: string, disks: readonly string[]): Promise<void> {
    return this.#write(uuid, ["away", ...disks]);
  }

  /** Lets libvirt start the VM, as receiving it requires. The permission ends with this process. */
  arrives(uuid: string, disks: readonly string[]): Promise<void> {
    return this.#write(uuid, [`arriving ${process.pid} ${startTimeOf(process.pid)}`, ...disks]);
  }

  /** Makes libvirt refuse to start the VM, which this host owns, because some of its blocks have not arrived. */
  lacksBlocks(uuid: string, disks: readonly string[]): Promise<void> {
    return this.#write(uuid, ["lacking", ...disks]);
  }

  /** Lets libvirt start the VM here again. */
  async isHere(uuid: string): Promise<void> {
    this.#durable.delete(uuid);
    const path = join(this.#folder, uuid);
    if (!existsSync(path)) return;
    await rm(path, { force: true });
    // Sync the removal: otherwise a power loss could bring the file back, and the VM could not start.
    await this.#syncFolder();
  }

  /** True if another host may run the VM. */
  mayBeElsewhere(uuid: string): boolean {
    return ["away", "arriving"].includes(this.#stateOf(uuid));
  }

  /** The UUIDs of the VMs that another host may run. */
  all(): string[] {
    const names = existsSync(this.#folder) ? readdirSync(this.#folder) : [];
    return names.filter((name) => !name.endsWith(".new") && this.mayBeElsewhere(name));
  }

  isLacking(uuid: string): boolean {
    return this.#stateOf(uuid) === "lacking";
  }

  async hasLeft(uuid: string): Promise<boolean> {
    return this.#stateOf(uuid) === "away";
  }

  /** Returns this host's old copies of the VM's disks; undefined if the VM is here, or has never been here. */
  oldDisksOf(uuid: string): string[] | undefined {
    return this.mayBeElsewhere(uuid) ? this.#textOf(uuid).split("\n").slice(1, -1) : undefined;
  }

  /** Returns the first word of the VM's file, or "". */
  #stateOf(uuid: string): string {
    return /^\w*/.exec(this.#textOf(uuid))![0];
  }

  #textOf(uuid: string): string {
    return textOrNone(join(this.#folder, uuid));
  }

  async #write(uuid: string, lines: readonly string[]): Promise<void> {
    const text = `${lines.join("\n")}\n`;
    if (this.#durable.get(uuid) === text) return;
    const path = join(this.#folder, uuid);
    makeHookFolder(this.#folder);
    const file = await open(`${path}.new`, "w", 0o600);
    try {
      await file.writeFile(text);
      await file.sync();
    } finally {
      await file.close();
    }
    await rename(`${path}.new`, path);
    await this.#syncFolder();
    this.#durable.set(uuid, text);
  }

  async #syncFolder(): Promise<void> {
    const folder = await open(this.#folder, "r");
    await folder.sync().finally(() => folder.close());
  }
}

/** Keeps libvirt from starting the VM, if it is one of libvirt's. Call this only while no daemon runs. */
export async function forbidStart(
  dataDir: string,
  { hypervisor, config }: { hypervisor: string; config: string },
  disks: readonly string[],
): Promise<void> {
  if (hypervisor === "libvirt") await new Elsewhere(dataDir).leaves(parseLibvirtConfig(config).uuid, disks);
}

/** The folder with a file for each libvirt VM that has left this host. */
export function elsewhereFolder(dataDir: string): string {
  return join(dataDir, "libvirt", "elsewhere");
}

/** True if this host has libvirt with its driver for QEMU. */
export function hasLibvirt(root = "/"): boolean {
  return existsSync(join(root, "etc/libvirt/qemu.conf"));
}

/** True if libvirt's hook is installed on this host. */
export function hasHook(root = "/"): boolean {
  return existsSync(join(root, HOOK_PATH));
}

/** Returns the data folder and the mount that the installed hook names. Undefined if it names no folder. */
export function hookPlaces(root = "/"): { dataDir: string; mount: string | undefined } | undefined {
  const text = textOrNone(join(root, HOOK_PATH));
  const variable = (name: string): string | undefined =>
    new RegExp(`^${name}='(.*)'$`, "m").exec(text)?.[1]?.replaceAll("'\\''", "'");
  const folder = variable("folder");
  return folder === undefined ? undefined : { dataDir: dirname(dirname(folder)), mount: variable("mount") };
}

function textOrNone(path: string): string {
  return quietly(() => readFileSync(path, "utf8")) ?? "";
}

/** Returns the line of the hook that names its data folder. It is the same in every version of the hook. */
function folderLine(dataDir: string): string {
  return `folder=${shellQuoted(elsewhereFolder(dataDir))}`;
}

/**
 * Returns the shell lines that make the hook refuse all VMs while its files are unreadable: any VM might be listed
 * there. Missing files block no VM, unless their file system is not mounted.
 */
function readableLines(dataDir: string, mount: string | undefined): string {
  return `cannot_tell() {
  echo "Sojourn cannot tell whether $1 runs on another host, so it does not start here: $2. Mend that, or delete $0 if no domain of this host has ever been Sojourn's" >&2
  exit 1
}
why=$(LC_ALL=C grep -rc '' "$folder" ${shellQuoted(marksFolder(dataDir))} 2>&1 >/dev/null | grep -v -m 1 'No such file')
[ -z "$why" ] || cannot_tell "$1" "\${why#grep: }"
above=$folder
while [ -n "$above" ] && [ ! -e "$folder" ]; do
  [ -L "$above" ] && [ ! -e "$above" ] && cannot_tell "$1" "the link $above leads nowhere"
  if findmnt --fstab --mountpoint "$above" >/dev/null 2>&1 && ! mountpoint -q "$above"; then
    cannot_tell "$1" "$above is not mounted"
  fi
  above=\${above%/*}
done${mount === undefined ? "" : mountLines(mount)}`;
}

function mountLines(mount: string): string {
  return `
mount=${shellQuoted(mount)}
[ -e "$folder" ] || mountpoint -q "$mount" ||
  cannot_tell "$1" "$mount is not mounted (if Sojourn's data folder is on another file system now, type \\\`sojourn setup --libvirt\\\`)"`;
}

/**
 * A shell function that succeeds if the VM's XML uses the given disk. A volume has no path in the XML, so the function
 * looks up the disk's folder in libvirt's state files for active pools.
 */
const USES_DISK = `uses() {
  case $xml in *"'$1'"*) return 0 ;; *" volume='\${1##*/}'"*) ;; *) return 1 ;; esac
  for pool in /run/libvirt/storage/*.xml; do
    name=\${pool##*/}
    case $xml in *" pool='\${name%.xml}' volume='\${1##*/}'"*) grep -qsF "<path>\${1%/*}</path>" "$pool" && return 0 ;; esac
  done
  return 1
}`;

function shellQuoted(text: string): string {
  return `'${text.replaceAll("'", "'\\''")}'`;
}

/**
 * Returns the hook. It refuses only at "prepare", which comes before each start: if it refused at "restore", libvirt 11
 * would delete the VM's saved memory. It must not call libvirt, which waits for it. `mount`: see `dataMountOf`.
 */
export function hookText(dataDir: string, mark: string, mount?: string): string {
  return `#!/bin/sh
# ${mark}
# libvirt runs this before it starts a domain. No domain starts that is on another host now, and none on old copies of its
# disks. The files in this folder name them; Sojourn's daemon writes them, and need not run.
${folderLine(dataDir)}
defined=${shellQuoted(definedFolder(dataDir))}
case $2 in prepare | migrate | stopped) ;; *) exit 0 ;; esac
xml=$(cat)
uuid=\${xml#*<uuid>}
uuid=\${uuid%%</uuid>*}
${MIGRATION_LINES}
${NOTING_LINES}
${readableLines(dataDir, mount)}
${USES_DISK}
arrives=
for file in "$folder"/*-*; do
  case $file in *.new) continue ;; esac
  [ -e "$file" ] || continue
  read -r state pid start <"$file"
  case $xml in *"<uuid>\${file##*/}</uuid>"*)
    if [ "$state" = lacking ]; then
      echo "blocks of the disks of $1 have not arrived yet: \\\`sojourn start $1\\\` starts it all the same" >&2
      exit 1
    elif [ "$state" = arriving ]; then
      stat=$(cat "/proc/$pid/stat" 2>/dev/null)
      set -- "$1" \${stat##*) }
      [ "\${21}" = "$start" ] && arrives=yes && continue
    fi
    echo "$1 is on another host now, and would run twice: \\\`sojourn show $1\\\` says where, \\\`sojourn migrate $1 HOST\\\` there brings it back" >&2
    exit 1 ;;
  esac
  sed 1d "$file" | while read -r disk; do
    if uses "$disk"; then echo "$disk is an old copy of a disk whose domain is on another host now" >&2; exit 1; fi
  done || exit 1
done
${MIGRATED_LINES}
${guardedLines(dataDir)}${HOLDING_LINES}
`;
}
