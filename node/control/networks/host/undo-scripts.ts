/**
 * Before Sojourn changes this host's network, it writes a shell script that undoes the change. The daemon runs the
 * script when the change is no longer wanted, also after its own crash. The Debian package runs all scripts when it is
 * purged, at which time Sojourn's program is gone. A script does nothing after a reboot, which has undone the change.
 */

import { existsSync, readdirSync, readFileSync } from "node:fs";
import { mkdir, rm } from "node:fs/promises";
import { join } from "node:path";
import { commandLine } from "../../../../protocol/command-text.ts";
import { replaceFile } from "../../../system/replace-file.ts";
import { runTool } from "./programs.ts";

const BOOT_ID = "/proc/sys/kernel/random/boot_id";

/** The scripts must run in this order, which is that of their names. */
const KINDS = [
  "0-switch",
  "1-gateway",
  "2-forwarding",
  "3-spanning-tree",
  "3-tie",
  "4-libvirt",
  "5-bridge",
  "6-libvirt-start",
] as const;
type Kind = (typeof KINDS)[number];

/** Returns the name of the script for one kind of change. `subject`: a network's id, or an interface's name. */
export function scriptName(kind: Kind, subject: string): string {
  return `${kind}.${subject}.sh`;
}

/** Returns the id of the network whose change the script undoes; undefined if it serves all networks. */
export function networkOfScript(name: string): string | undefined {
  return /\.([0-9a-f]{32})\.sh$/.exec(name)?.[1];
}

export class UndoScripts {
  readonly #folder: string;

  constructor(folder: string) {
    this.#folder = folder;
  }

  names(): string[] {
    const all = existsSync(this.#folder) ? readdirSync(this.#folder) : [];
    return all.filter((name) => name.endsWith(".sh")).sort();
  }

  /** Whether the script was written since the host booted. */
  has(name: string): boolean {
    return this.text(name)?.startsWith(head()) ?? false;
  }

  /** Returns the script's text, also if it was written before the host booted; undefined if there is none. */
  text(name: string): string | undefined {
    const path = join(this.#folder, name);
    return existsSync(path) ? readFileSync(path, "utf8") : undefined;
  }

  /** Writes an undo script. `lines` must be safe to run even if the change was made only partly, or not at all. */
  async write(name: string, lines: readonly string[]): Promise<void> {
    await mkdir(this.#folder, { recursive: true, mode: 0o700 });
    await replaceFile(join(this.#folder, name), textOf(lines));
  }

  /** Like `write`, unless the script has these lines already. This renews a script of an earlier version. */
  async keep(name: string, lines: readonly string[]): Promise<void> {
    if (this.text(name) !== textOf(lines)) await this.write(name, lines);
  }

  /** Deletes the script of a change that has been undone in another way. */
  async forget(name: string): Promise<void> {
    const path = join(this.#folder, name);
    // Each pass comes here, and a failed `rm` costs far more than this check.
    if (existsSync(path)) await rm(path, { force: true });
  }

  /** Runs the script and deletes it. Throws Hindered, and keeps the script then. */
  async undo(name: string): Promise<void> {
    if (this.has(name)) await runTool("sh", ["-e", join(this.#folder, name)]);
    await this.forget(name);
  }
}

/** Returns lines of shell that end the process in `pidFile`, if its command line still has the word `mark`. */
export function endProcess(pidFile: string, mark: string): string[] {
  return [
    commandLine`pid=$(cat ${pidFile} 2>/dev/null || true)`,
    commandLine`if grep -qsF ${mark} "/proc/\${pid:-0}/cmdline"; then kill "$pid"; fi`,
  ];
}

let knownBootId: string | undefined;

export function bootId(): string {
  knownBootId ??= readFileSync(BOOT_ID, "utf8").trim();
  return knownBootId;
}

function textOf(lines: readonly string[]): string {
  return `${head()}${lines.join("\n")}\n`;
}

function head(): string {
  return `${commandLine`grep -qx ${bootId()} ${BOOT_ID}`} || exit 0\n`;
}

/** Returns a shell condition: the interface exists, and has this alias. */
export function hasAlias(name: string, alias: string): string {
  return commandLine`grep -qsx ${alias} /sys/class/net/${name}/ifalias`;
}
