/** Builds the command line with which QEMU runs a VM without Sojourn, on the same virtual hardware. */

import { statSync } from "node:fs";
import { commandLine } from "../../../protocol/command-text.ts";
import type { DomainSpec, Release } from "../hypervisor.ts";
import { AGENT_LINK } from "./agent-channel.ts";
import { qemuArguments } from "./command-line.ts";
import { parseQemuConfig, type QemuHostOptions } from "./config.ts";

/** The QEMU options for Sojourn's own sockets and logs. Each is removed together with the value that follows it. */
const OURS = new Set(["-pidfile", "-qmp", "-chardev", "-serial"]);
const NOWHERE = { pidPath: "", controlPath: "", serialPath: "", consoleLogPath: "" };

export function releaseToQemu(spec: DomainSpec, host: QemuHostOptions): Release {
  const config = parseQemuConfig(spec.config);
  const all = qemuArguments(spec, config, { folder: NOWHERE, host, mode: "boot" });
  // The VM's own arguments come last, and stay as they are.
  const args = all.slice(0, all.length - config.arguments.length);
  const kept = args.filter((arg, index) => !OURS.has(arg) && !OURS.has(args[index - 1] ?? ""));
  const paths = spec.vbds.map(({ path = "" }) => path);
  const own = kept
    .filter((arg) => arg !== "-no-shutdown")
    .map((arg) => (arg.endsWith(AGENT_LINK) ? arg.slice(0, -AGENT_LINK.length) : arg))
    .map((arg) => (arg.startsWith('{"driver":"nbd"') ? ownDisk(arg, paths.shift()!) : arg));
  const command = commandLine`${[host.executable, ...own, "-serial", "mon:stdio", ...config.arguments]}`;
  return { lines: [`this starts it: ${command}`] };
}

/**
 * Returns QEMU's options for the disk's own file or device. They take the place of the options for our export, and keep
 * the node's name.
 */
function ownDisk(exported: string, path: string): string {
  const { "node-name": name, discard, cache } = JSON.parse(exported) as Record<string, unknown>;
  const driver = statSync(path, { throwIfNoEntry: false })?.isBlockDevice() ? "host_device" : "file";
  return JSON.stringify({ driver, "node-name": name, filename: path, discard, cache });
}
