/**
 * Starts a VM's QEMU. If this host allows it, QEMU runs under a user id of its own and in a sandbox (`sandboxed` in the
 * code), and inherits the descriptors of all that it needs. Otherwise it runs as the daemon's user and opens its files
 * itself.
 */

import type { DomainFolder } from "../domain-folder.ts";
import type { DomainSpec, VbdAttachment } from "../hypervisor.ts";
import { guestSocketPath } from "../qmp/guest-sockets.ts";
import type { QmpConnections, QmpLease } from "../qmp/qmp-connections.ts";
import { type LaunchMode, layerSet, qemuArguments } from "./command-line.ts";
import type { QemuConfig, QemuHostOptions } from "./config.ts";
import { kvmAccess } from "./kvm-access.ts";
import { limitQemu } from "./limits.ts";
import { openParts } from "./opened-parts.ts";
import { launchQemu, type QemuExit } from "./qemu-process.ts";
import { needForRoot, type Sandbox, sandboxingOf } from "./sandbox.ts";

export type LaunchDeps = {
  spec: DomainSpec;
  config: QemuConfig;
  mode: LaunchMode;
  /** The arguments for a QEMU that opens its files and sockets itself. */
  args: readonly string[];
  host: QemuHostOptions;
  qmp: QmpConnections;
  /** The folder with the sockets to which sandboxed QEMUs may connect. If undefined, QEMU runs as the daemon's user. */
  guestSockets: string | undefined;
  log: { warn(message: string, fields?: Record<string, unknown>): void } | undefined;
  /** Ends QEMU after this time. */
  secondsMax?: number;
  onExit(exit: QemuExit): void;
};

/** Starts the VM's QEMU. `uid`: the user id under which it runs; undefined if that is the daemon's. */
export async function launchDomain(
  folder: DomainFolder,
  deps: LaunchDeps,
): Promise<{ pid: number; lease: QmpLease; uid?: number }> {
  const { spec, config, mode, args, host, guestSockets } = deps;
  const { qmp, secondsMax, onExit } = deps;
  const { executable } = host;
  const sandbox = guestSockets === undefined ? undefined : await sandboxFor(deps);
  if (guestSockets === undefined || sandbox === undefined)
    return launchQemu(folder, { executable, args, qmp, onExit, secondsMax });
  const kvm = await kvmAccess(host);
  const options = { config, vbds: spec.vbds, host, guestSockets, passesKvm: kvm.isPassed };
  const opened = await openParts(folder, options).catch(async (error: unknown) => {
    // Remove the folder: a VM without a folder counts as off, and not as crashed.
    await folder.remove();
    throw error;
  });
  try {
    const { uid, gid } = sandbox.idsOf(spec.id);
    const ids = { uid, gid: kvm.gid ?? gid };
    const sandboxedArgs = [
      ...(sandbox.seccomp === undefined ? [] : ["-sandbox", sandbox.seccomp]),
      ...qemuArguments({ ...spec, vbds: asGuestsSee(spec.vbds) }, config, {
        folder,
        host,
        mode,
        opened: opened.names,
      }),
    ];
    const launched = await launchQemu(folder, {
      executable,
      args: sandboxedArgs,
      qmp,
      onExit,
      secondsMax,
      sandboxed: { ids, opened },
    });
    await limitQemu(launched.pid, spec);
    return { ...launched, uid };
  } finally {
    opened.close();
  }
}

/** Returns the disks with the paths by which a sandboxed QEMU reaches their socket and their layers. */
export function asGuestsSee(vbds: readonly VbdAttachment[]): VbdAttachment[] {
  return vbds.map((vbd, disk) => {
    const layers = vbd.layers?.map(({ format }, depth) => ({
      format,
      path: `/dev/fdset/${layerSet(disk, depth)}`,
    }));
    return { ...vbd, socketPath: guestSocketPath(vbd.socketPath), ...(layers && { layers }) };
  });
}

async function sandboxFor({ spec, config, host, log }: LaunchDeps): Promise<Sandbox | undefined> {
  const { sandbox } = await sandboxingOf(host);
  // If the administrator has named a user (`qemu.user`), every VM's QEMU runs as that user, even if the VM would need
  // root.
  const reason = host.user === undefined ? needForRoot(config, host) : undefined;
  if (sandbox === undefined || reason === undefined) return sandbox;
  log?.warn("QEMU runs as root, without a sandbox", { domain: spec.id, reason });
  return undefined;
}
