/**
 * A second QMP monitor in an arriving QEMU. libvirt passes no command on until the guest is loaded, and by then the guest
 * is frozen.
 *
 * The monitor is a pseudo-terminal, like a serial console. AppArmor and SELinux let every guest's QEMU make one, and its
 * arguments name no path. That matters, because libvirt cannot remove them from a running machine: `virsh managedsave`
 * and `virsh migrate` start the next QEMU with them. The client of libvirt removes them from all XML that it returns.
 */

import { closeSync, constants, fchmodSync, fchownSync, openSync } from "node:fs";
import { readdir, readFile } from "node:fs/promises";
import { ReadStream } from "node:tty";
import { QmpClient } from "../qmp/qmp-client.ts";
import { parseXml, treeOf, writeXml } from "./xml.ts";

const NAMESPACE = "http://libvirt.org/schemas/domain/qemu/1.0";
const ARGUMENTS = ["-chardev", "pty,id=sojourn-monitor", "-qmp", "chardev:sojourn-monitor"];
/** The arguments as libvirt prints them. */
const PRINTED = new RegExp(ARGUMENTS.map((value) => ` *<qemu:arg value='${value}'/>\n`).join(""), "g");
const EMPTY_COMMAND_LINE = / *<qemu:commandline>\s*<\/qemu:commandline>\n/g;
/** QEMU looks once a second whether the terminal has been opened. */
const GREETING_MS = 10_000;

export function withSecondMonitor(xml: string): string {
  const { name, attributes, children } = parseXml(xml);
  const values = ARGUMENTS.map((value) => treeOf("qemu:arg", { value }));
  const commandLine = treeOf("qemu:commandline", {}, values);
  return writeXml(treeOf(name, { ...attributes, "xmlns:qemu": NAMESPACE }, [...children, commandLine]));
}

/** Returns the XML of a VM or of a snapshot as libvirt would print it without the monitor. Other arguments stay. */
export function withoutSecondMonitor(xml: string): string {
  const without = xml.replace(PRINTED, "");
  if (without === xml) return xml;
  const rest = without.replace(EMPTY_COMMAND_LINE, "");
  return rest.includes("<qemu:") ? rest : rest.replaceAll(` xmlns:qemu='${NAMESPACE}'`, "");
}

/** Connects to the monitor of the QEMU with this process id. `xml`: its running machine. */
export async function connectSecondMonitor(pid: number, xml: string): Promise<QmpClient> {
  // libvirt lists the terminals of the machine's own devices.
  const unlisted = (await terminalsOf(pid)).filter((path) => !xml.includes(`'${path}'`));
  if (unlisted.length !== 1)
    throw new Error(`QEMU has ${unlisted.length} terminals that libvirt does not list`);
  return QmpClient.connect(`/proc/${pid}/root${unlisted[0]}`, {
    open: takeTerminal,
    greetingTimeoutMs: GREETING_MS,
  });
}

/** Returns the paths of the pseudo-terminals that the process has made. */
async function terminalsOf(pid: number): Promise<string[]> {
  const folder = `/proc/${pid}/fdinfo`;
  // Ignore the error: the process has closed that file meanwhile.
  const read = (fd: string): Promise<string> => readFile(`${folder}/${fd}`, "latin1").catch(() => "");
  const facts = (await Promise.all((await readdir(folder)).map(read))).join("");
  return [...facts.matchAll(/^tty-index:\s*(\d+)$/gm)].map(([, index]) => `/dev/pts/${index}`);
}

/** Opens the terminal, and makes it root's alone: the QEMUs of all guests have the same user. */
function takeTerminal(path: string): ReadStream {
  const fd = openSync(path, constants.O_RDWR | constants.O_NOCTTY);
  let terminal: ReadStream | undefined;
  try {
    fchownSync(fd, 0, 0);
    fchmodSync(fd, 0o600);
    terminal = new ReadStream(fd);
    return terminal;
  } finally {
    // Node opens a terminal again if it finds its name, and then does not close this descriptor. `_handle` is not public.
    if ((terminal as { _handle?: { fd: number } } | undefined)?._handle?.fd !== fd) closeSync(fd);
  }
}
