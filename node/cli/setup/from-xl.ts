/**
 * Prepares a VM that xl has managed so far for use with Sojourn: reads its configuration, finds out whether xl runs it
 * now, and checks that xl does not start it when the host boots.
 */

import { realpath } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { quietly } from "../../../protocol/errors.ts";
import { namesIn } from "../../../storage/files/missing.ts";
import { NodeError } from "../../errors/errors.ts";
import { parseRunningConfig } from "../../hypervisors/xen/running-config.ts";
import { runningXen } from "../../hypervisors/xen/xen-versions.ts";
import { Xl } from "../../hypervisors/xen/xl.ts";
import { parseXlDisk } from "../../hypervisors/xen/xl-disk.ts";
import {
  importXl,
  type PvWay,
  type XlImport,
  XlImportError,
  type XlImportOptions,
} from "../../hypervisors/xen/xl-import.ts";
import { afterShutdown, parseXlList, type XenDomain } from "../../hypervisors/xen/xl-list.ts";
import { parseXlSyntax } from "../../hypervisors/xen/xl-syntax.ts";
import type { XlDefaults } from "../../hypervisors/xen/xl-vif.ts";
import { readHandedText } from "../../system/handed-text.ts";
import { type ProgramFailed, runProgram, SLOW_MS } from "../../system/run.ts";

const CONFIGURATION_BYTES_MAX = 256 << 10;
const ENDING_TIMEOUT_MS = 60_000;
const POLL_MS = 250;

export type FromXlOptions = {
  /** The folder with the configurations of the VMs that `xendomains` starts when the host boots. */
  autoFolder?: string;
  /** The file with xl's general settings. It has the defaults for network interfaces. */
  xlConf?: string;
  xl?: string;
  /**
   * The kind of VM that a PV VM becomes. Debian's Xen cannot move a running PV VM to another host, but it can move
   * these kinds. If absent, the VM stays PV.
   */
  type?: PvWay;
  /** The VM's name in Sojourn. Overrides the name in the file. */
  name?: string | undefined;
};

/**
 * Reads the VM's xl configuration, and checks that xl does not boot the VM. `runningAs` is set if xl runs it now.
 * Throws USAGE, XL_CONFIG, XL_AUTOSTART, XL_RUNNING.
 */
export async function readXlDomain(
  file: string,
  { autoFolder = "/etc/xen/auto", xlConf = "/etc/xen/xl.conf", xl = "xl", type, name }: FromXlOptions = {},
): Promise<XlImport & { runningAs?: string }> {
  const defaults = await defaultsOf(xlConf);
  const options = { defaults, file, ...(type && { type }), ...(name && { name }) };
  const imported = await importFile(file, options);
  const link = await autostartOf(file, imported, autoFolder);
  if (link !== undefined) throw new NodeError("XL_AUTOSTART", { file, link });
  const guest = await guestOf(xl, imported.name);
  if (guest === undefined) return imported;
  const running = await new Xl(xl)
    .configOf(guest.domid)
    .then(parseRunningConfig)
    .catch((cause: unknown) => {
      throw new NodeError("XL_RUNNING", { name: guest.name }, { cause });
    });
  const macs = running.nics.map(({ mac }) => mac);
  return { ...(await importFile(file, { ...options, macs })), runningAs: guest.name };
}

/** Returns the VM's name in an xl configuration; undefined if the file cannot be read. */
export function nameInFile(file: string): string | undefined {
  const name = quietly(() => parseXlSyntax(readConfiguration(file)))?.findLast(
    ({ key }) => key === "name",
  )?.value;
  return typeof name === "string" ? name : undefined;
}

/** Returns the configuration of the guest with this name. Throws USAGE unless the folder has exactly one. */
export async function fileOfGuest(name: string, folder = "/etc/xen"): Promise<string> {
  const files = (await namesIn(folder))
    .filter((each) => /\.(?:cfg|conf)$/.test(each))
    .map((each) => join(folder, each))
    .filter((file) => nameInFile(file) === name);
  if (files.length === 1) return files[0]!;
  const found =
    files.length === 0 ? `no file in ${folder} configures` : `${files.sort().join(" and ")} configure`;
  throw new NodeError("USAGE", { reason: `${found} ${name}: name its file with --from-xl` });
}

/**
 * Reads xl's defaults. If the file cannot be read, returns none: that is a problem of xl, and the VM can be taken over
 * anyway.
 */
async function defaultsOf(file: string): Promise<XlDefaults> {
  try {
    const settings = parseXlSyntax(readConfiguration(file));
    // Some settings have a new and an old name. Pass the new one first: xl prefers it, whatever the order in the file.
    const textOf = (...keys: string[]): string | undefined => {
      const values = keys.map((name) => settings.find(({ key }) => key === name)?.value);
      return values.find((value) => typeof value === "string" && value !== "") as string | undefined;
    };
    const bridge = textOf("vif.default.bridge", "defaultbridge");
    const script = textOf("vif.default.script", "vifscript");
    const backend = textOf("vif.default.backend");
    return { ...(bridge && { bridge }), ...(script && { script }), ...(backend && { backend }) };
  } catch {
    return {};
  }
}

function readConfiguration(file: string): string {
  try {
    const text = readHandedText(file, CONFIGURATION_BYTES_MAX);
    if (text.includes("\0")) throw new Error("it is not text");
    return text;
  } catch (cause) {
    const { code = "", message } = cause as NodeJS.ErrnoException;
    const reasons: Record<string, string> = { ENOENT: "there is no such file", EISDIR: "it is a folder" };
    const why =
      reasons[code] ?? `${message}; --from-xl takes the VM's configuration, such as /etc/xen/web.cfg`;
    throw new NodeError("USAGE", { reason: `${file} cannot be read: ${why}` }, { cause });
  }
}

async function importFile(file: string, options: XlImportOptions): Promise<XlImport> {
  const text = readConfiguration(file);
  try {
    return importXl(text, { ...options, xen: runningXen() });
  } catch (cause) {
    if (!(cause instanceof XlImportError)) throw cause;
    const problems = cause.problems.map(({ line, reason, remedy }) => `line ${line}: ${reason} (${remedy})`);
    throw new NodeError("XL_CONFIG", { file, problems }, { cause });
  }
}

/** Returns the entry of the folder that boots the VM: a link to its file, or another configuration of it. */
async function autostartOf(file: string, vm: XlImport, folder: string): Promise<string | undefined> {
  const path = await realpath(file);
  const names = await namesIn(folder);
  for (const name of names) {
    const link = join(folder, name);
    // `xendomains` cannot start a VM from a link that leads nowhere either.
    if ((await realpath(link).catch(() => undefined)) === path) return link;
    if (await bootsSameVm(link, vm)) return link;
  }
  return undefined;
}

/** True if the configuration has the VM's name, or one of its disks. Two VMs may share a disk that both only read. */
async function bootsSameVm(file: string, { name, vbds, config }: XlImport): Promise<boolean> {
  // Ignore a file that cannot be read or parsed: xl boots nothing from it.
  const settings = quietly(() => parseXlSyntax(readConfiguration(file))) ?? [];
  const setting = (wanted: string) => settings.find(({ key }) => key === wanted)?.value;
  if (setting("name") === name) return true;
  // A disk's path may lead nowhere now, as that of an inactive volume does.
  const resolved = (path: string): Promise<string> => realpath(path).catch(() => path);
  for (const text of [setting("disk") ?? []].flat()) {
    const disk = quietly(() => parseXlDisk(String(text)));
    if (disk === undefined || disk.isCdrom) continue;
    for (const vbd of vbds) {
      if (disk.isReadOnly && config.readOnly?.includes(vbd.name)) continue;
      if ((await resolved(vbd.path)) === (await resolved(disk.path))) return true;
    }
  }
  return false;
}

/**
 * Finds the VM's guest in xl. If the VM has shut down, waits until Xen has cleared it away, because `xl shutdown -w`
 * returns before that. Returns undefined if this host has no Xen; the daemon reports that later.
 */
async function guestOf(xl: string, name: string): Promise<XenDomain | undefined> {
  const deadline = performance.now() + ENDING_TIMEOUT_MS;
  for (;;) {
    const list = await runProgram(xl, ["list", "-v"], { timeoutMs: SLOW_MS }).catch(
      (error: ProgramFailed) => {
        // Fail if xl hangs, because the VM may still be running.
        if (error.isLate) throw error;
        return "";
      },
    );
    const domain = parseXlList(list).find((each) => each.name === name);
    if (domain === undefined || !isEnding(domain) || performance.now() > deadline) return domain;
    await pause(POLL_MS);
  }
}

/** Whether the VM is ending for good. False for a reboot, after which xl creates the VM again. */
function isEnding({ isDying, isShutdown, reason }: XenDomain): boolean {
  const next = afterShutdown(reason);
  return (isDying && next !== "again") || (isShutdown && next === "gone");
}
