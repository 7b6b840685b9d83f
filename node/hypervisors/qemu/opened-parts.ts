/**
 * Opens what a QEMU in a sandbox needs at its start and cannot open itself: its sockets, its console's log, KVM, the
 * kernel and the host's side of its network cards. QEMU inherits the descriptors, and its arguments name them by
 * number.
 */

import { closeSync, constants, fchmodSync, openSync, statSync, unlinkSync } from "node:fs";
import { copyFile } from "node:fs/promises";
import { join } from "node:path";
import { descriptorCalls } from "../../system/descriptors.ts";
import type { DomainFolder } from "../domain-folder.ts";
import type { VbdAttachment } from "../hypervisor.ts";
import { GUEST_SOCKETS_FD } from "../qmp/guest-sockets.ts";
import { kernelFile } from "../settings.ts";
import { agentSocketOf } from "./agent-channel.ts";
import type { OpenedNames } from "./command-line.ts";
import type { QemuConfig, QemuHostOptions } from "./config.ts";
import { KVM } from "./kvm-access.ts";
import { openNetdev } from "./netdevs.ts";
import type { Inherited } from "./qemu-process.ts";

/** Linux's open flag for a descriptor that only serves to reach the files in a folder. */
const O_PATH = 0o10_000_000;
const READ_BY_ALL = 0o444;

/**
 * Opens all these files and sockets, or throws and closes them. `guestSockets`: the folder with the sockets that
 * guests' QEMUs may connect to.
 */
export async function openParts(
  folder: DomainFolder,
  {
    config,
    vbds = [],
    host,
    guestSockets,
    passesKvm,
  }: {
    config: QemuConfig;
    vbds?: readonly VbdAttachment[];
    host: QemuHostOptions;
    guestSockets: string;
    passesKvm: boolean;
  },
): Promise<Inherited & { names: OpenedNames }> {
  const fds: number[] = [];
  const close = (): void => {
    for (const fd of fds.splice(0)) closeSync(fd);
  };
  /** Adds a descriptor to those that QEMU inherits, and returns the number that it will have there. */
  const add = (fd: number): number => GUEST_SOCKETS_FD + fds.push(fd) - 1;
  const addKernel = async (name: string): Promise<string> => {
    const fd = await openReadable(kernelFile(name, host), join(folder.path, "kernel"));
    return `/proc/self/fd/${add(fd)}`;
  };
  try {
    // Add this folder before anything else, so that it has the number `GUEST_SOCKETS_FD` in QEMU.
    add(openSync(guestSockets, O_PATH | constants.O_DIRECTORY));
    const { listenAt } = descriptorCalls()!;
    const names: OpenedNames = {
      control: add(listenAt(folder.controlPath)),
      serial: add(listenAt(folder.serialPath)),
      console: add(openSync(folder.consoleLogPath, "a", 0o600)),
      ...(config.agent === true && { agent: add(listenAt(agentSocketOf(folder))) }),
      ...(passesKvm && { kvm: add(openSync(KVM, "r+")) }),
      ...(config.kernel !== undefined && { kernel: await addKernel(config.kernel) }),
      ...(config.initrd !== undefined && { initrd: await addKernel(config.initrd) }),
      layers: vbds.map(({ layers = [] }) => layers.map(({ path }) => add(openSync(path, "r")))),
      netdevs: [],
    };
    const netdevs: string[] = [];
    for (const nic of config.nics) netdevs.push(await openNetdev(nic, { executable: host.executable, add }));
    return { fds, close, names: { ...names, netdevs } };
  } catch (error) {
    close();
    throw error;
  }
}

/**
 * Opens a file for a QEMU that runs as another user. That QEMU opens the file once more through the descriptor that
 * it inherits. For this, its user needs permission to read the file, but no access to the folders above. So if the
 * file is not readable for all users, a readable copy is opened instead. The copy exists only as long as the
 * descriptor is open.
 */
async function openReadable(path: string, copy: string): Promise<number> {
  if ((statSync(path).mode & READ_BY_ALL) === READ_BY_ALL) return openSync(path, "r");
  await copyFile(path, copy);
  try {
    const fd = openSync(copy, "r");
    fchmodSync(fd, READ_BY_ALL);
    return fd;
  } finally {
    unlinkSync(copy);
  }
}
