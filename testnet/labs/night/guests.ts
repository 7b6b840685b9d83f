/** The VMs of a night: test guests, and libvirt VMs with the guest of `ring-guest.S`. Both kinds write and check all the time. */

import { randomBytes } from "node:crypto";
import { writeFileSync } from "node:fs";
import { commandLine } from "../../harness/executable.ts";
import { guestFigures, guestIsFilled } from "../../harness/guest.ts";
import { until } from "../../harness/waiting.ts";
import { IMAGES } from "../../hosts/libvirt/install.ts";
import { errorsAfterRound, ringDisk } from "../../hosts/libvirt/ring-guest.ts";
import type { Lab } from "./lab.ts";
import type { Machine } from "./machine.ts";

export type Vm = {
  name: string;
  home: Machine;
  /** Throws if the guest has restarted, or has found an error. `on`: where it runs now. */
  verify(on: Machine): Promise<void>;
};

export const DISK_BYTES = 16 << 20;
const TEST_GUEST = {
  fillBytes: DISK_BYTES,
  touchedMemoryBytes: 1 << 20,
  opsPerSecond: 10,
  memoryPagesPerSecond: 20,
};

export async function startTestGuest(name: string, home: Machine): Promise<Vm> {
  // Different seeds keep a destination from finding one VM's blocks on the disk of another.
  const config = JSON.stringify({ ...TEST_GUEST, seed: 1 + randomBytes(2).readUInt16LE() });
  const vbds = [{ name: "root", sizeBytes: DISK_BYTES }];
  await home.host.call("create", { name, hypervisor: "wasm", memoryBytes: 8 << 20, vbds, config });
  await guestIsFilled(home.host, { domain: name, onFigures: () => undefined });
  let seenAtMs: number | undefined;
  const verify = async ({ host }: Machine): Promise<void> => {
    const sinceMs = performance.now() - (seenAtMs ?? Number.POSITIVE_INFINITY);
    const { ok } = await host.call("verify", { domain: name });
    const { uptimeMs, errors, firstErrors } = await guestFigures(host, name);
    if (!ok || errors > 0) throw new Error(`${name} has found errors: ${firstErrors.join("; ")}`);
    if (uptimeMs < sinceMs) throw new Error(`${name} has restarted ${uptimeMs} ms ago`);
    seenAtMs = performance.now();
  };
  return { name, home, verify };
}

export async function startLibvirtGuest(
  name: string,
  home: Machine,
  bridge: string | undefined,
): Promise<Vm> {
  const libvirt = home.libvirt!;
  const path = `${IMAGES}/${name}.img`;
  writeFileSync(libvirt.path(home.name, path), await ringDisk(DISK_BYTES));
  writeFileSync(libvirt.path(home.name, `/var/tmp/${name}.xml`), definitionOf(name, path, bridge));
  await libvirt.virsh(home.name, `define /var/tmp/${name}.xml; start ${name}`);
  await libvirt.run(
    home.name,
    ...commandLine(["create", "--from-libvirt", name, "--address", home.host.socketPath]),
  );
  const verify = async (on: Machine): Promise<void> => {
    const { vbdFiles = [] } = await on.host.call("show", { domain: name });
    const errors = await errorsAfterRound(libvirt.path(on.name, vbdFiles[0]!.path));
    if (errors > 0) throw new Error(`${name} has found errors, or has restarted`);
  };
  return { name, home, verify };
}

function definitionOf(name: string, path: string, bridge: string | undefined): string {
  const card = `<interface type='bridge'><source bridge='${bridge}'/><model type='virtio'/><rom enabled='no'/></interface>`;
  return `<domain type='qemu'>
  <name>${name}</name>
  <memory unit='MiB'>16</memory>
  <os><type arch='x86_64' machine='pc'>hvm</type></os>
  <features><acpi/></features>
  <devices>
    <disk type='file' device='disk'>
      <driver name='qemu' type='raw'/>
      <source file='${path}'/>
      <target dev='vda' bus='virtio'/>
    </disk>
    ${bridge === undefined ? "" : card}
    <controller type='usb' model='none'/>
    <memballoon model='none'/>
  </devices>
</domain>`;
}

/** Throws unless each VM runs exactly once, and is sound. With `where: "home"`, no host may be in maintenance. */
export async function verifyAll(lab: Lab, vms: readonly Vm[], where: "home" | "anywhere"): Promise<void> {
  lab.check();
  const places = new Map<string, Machine>();
  for (const machine of lab.machines.filter(({ host }) => host.isUp)) {
    const { host } = machine;
    for (const row of await host.call("list", {}))
      if (row.host === host.hostId && row.state === "running") places.set(row.name, machine);
    const own = (await host.call("members", {})).find(({ self }) => self);
    if (where === "home" && own?.maintenance !== undefined)
      throw new Error(`${host.name} is still in maintenance`);
  }
  await Promise.all(
    vms.map(async ({ name, home, verify }) => {
      const place = places.get(name);
      if (place === undefined || (where === "home" && place !== home))
        throw new Error(`${name} of ${home.name} runs on ${place?.name ?? "no host"}`);
      await verify(place);
    }),
  );
  const count = (): number => lab.machines.reduce((sum, machine) => sum + machine.guestCount(), 0);
  await until("one guest for each VM", () => count() === vms.length || undefined);
}
