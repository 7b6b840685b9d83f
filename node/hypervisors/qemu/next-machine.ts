/**
 * Builds the machine that the next host's QEMU would have for a VM, so that it can be compared with the running one.
 * For this, a second QEMU on this host gets the same arguments, but never runs a guest. Interfaces, sockets and files
 * of this host that the arguments name are replaced by stand-ins, because the running guest uses the real ones.
 */

import { randomBytes } from "node:crypto";
import { DomainFolder } from "../domain-folder.ts";
import type { DomainSpec } from "../hypervisor.ts";
import type { QmpConnections } from "../qmp/qmp-connections.ts";
import { qemuArguments } from "./command-line.ts";
import type { QemuConfig, QemuHostOptions } from "./config.ts";
import { type Machine, readMachine } from "./machine.ts";
import { launchQemu } from "./qemu-process.ts";
import { hubPort, standIns } from "./stand-ins.ts";

/**
 * The QEMU that builds the machine is needed for about a second. After this time it is killed, in case this process
 * has died meanwhile.
 */
const LIFE_SECONDS = 60;

/**
 * Builds the machine in a QEMU on this host, and returns what it consists of. Undefined if the settings contain
 * arguments that have no stand-in. Throws HYPERVISOR_BAD_SPEC, and HYPERVISOR_PROCESS_FAILED with QEMU's error text
 * if QEMU cannot build the machine.
 */
export async function nextMachine(
  spec: DomainSpec,
  config: QemuConfig,
  { runDir, host, qmp }: { runDir: string; host: QemuHostOptions; qmp: QmpConnections },
): Promise<Machine | undefined> {
  const further = standIns(config.arguments);
  if (further === undefined) return undefined;
  const folder = new DomainFolder({ runDir, id: `machine-${randomBytes(4).toString("hex")}` });
  // Leave out the kernel: it is not part of the machine, and this host may not have the file.
  const { kernel: _kernel, initrd: _initrd, ...machine } = config;
  const args = qemuArguments(
    spec,
    { ...machine, arguments: further },
    { folder, host: { ...host, extraArguments: true }, mode: "incoming" },
  ).map((value, index, all) => (all[index - 1] === "-netdev" ? hubPort(value) : value));
  await folder.create(spec.id, { mode: "incoming", spec });
  try {
    const { lease } = await launchQemu(folder, {
      executable: host.executable,
      args,
      qmp,
      secondsMax: LIFE_SECONDS,
      onExit: () => undefined,
    });
    try {
      return await readMachine(lease.client);
    } finally {
      await lease.client.execute("quit").catch(() => undefined);
      lease.release();
    }
  } finally {
    await folder.remove();
  }
}
