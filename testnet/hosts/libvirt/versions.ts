/**
 * `npm run testnet -- mixed-libvirt`: a cluster halfway through its upgrade, with libvirt 9.0 on A and 11.3 on B. On each host,
 * `virt-install` makes a VM with BIOS and one with UEFI. Each moves both ways, and is adopted and restored on the other version.
 */

import { strictEqual } from "node:assert";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { Command, Option } from "commander";
import { formatDuration } from "../../../node/cli/format.ts";
import {
  changedAt,
  parseXml,
  treeOf,
  writeXml,
  type XmlTree,
} from "../../../node/hypervisors/libvirt/xml.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { complain } from "../../harness/complaints.ts";
import { guestParts } from "../qemu/qemu-cluster.ts";
import { unpackLibvirt } from "./host-root.ts";
import { IMAGES, install } from "./install.ts";
import { adoptOnOther, type Say } from "./journeys.ts";
import { RingGuest, ringDisk } from "./ring-guest.ts";
import { LibvirtStage } from "./stage.ts";

const VMS = ["bios-9", "bios-11", "uefi-9", "uefi-11"] as const;
type Vm = (typeof VMS)[number];

/** `verify` throws unless the guest works, and has run on since the last call unless `hasBooted`. */
type Guest = { verify(options?: { hasBooted: boolean }): Promise<void>; halt(): Promise<void> };

async function installWithBios({ libvirt, at, name }: LibvirtStage): Promise<void> {
  const path = `${IMAGES}/${name}.img`;
  await writeFile(libvirt.path(at.name, path), await ringDisk(1 << 20));
  const xml = await libvirt.run(
    at.name,
    ...["virt-install", "--connect", "qemu:///system", "--print-xml", "--import", "--name", name],
    ...["--osinfo", "debian11", "--virt-type", "qemu", "--memory", "64", "--vcpus", "1"],
    ...["--graphics", "vnc", "--disk", `${path},bus=virtio,format=raw`],
  );
  await writeFile(libvirt.path(at.name, "/var/tmp/domain.xml"), xml);
  await libvirt.virsh(at.name, "define /var/tmp/domain.xml");
}

/**
 * Returns the running VM's definition. Its file of UEFI variables gets a name of Sojourn's, and libvirt 9.0 gets the chosen
 * firmware in place of the wish to choose one. So the firmware that runs stands for both.
 */
async function definitionOf(stage: LibvirtStage): Promise<string> {
  const { loader } = (await stage.machine()).firmware;
  const domain = parseXml(await stage.virsh(stage.at, "dumpxml", "--inactive"));
  const withLoader = ({ children }: XmlTree): XmlTree =>
    treeOf(
      "os",
      { loader },
      children.filter(({ name }) => !["firmware", "loader", "nvram"].includes(name)),
    );
  return writeXml(changedAt(domain, ["os"], withLoader));
}

async function travel(stage: LibvirtStage, guest: Guest, say: Say): Promise<void> {
  const { name, at: home, other } = stage;
  const definition = (): Promise<string> => definitionOf(stage);
  const boot = async (): Promise<void> => {
    await stage.sojourn(stage.at, "start", name);
    await guest.verify({ hasBooted: true });
  };
  await stage.virsh(home, "start");
  await guest.verify({ hasBooted: true });
  await stage.sojourn(home, "create", "--from-libvirt", name);
  const before = await definition();

  for (const _ of [other, home]) {
    await stage.move();
    await guest.verify();
  }
  strictEqual(await definition(), before);
  say(`${name} has moved there and back while it ran`);

  for (const to of [other, home]) {
    await guest.halt();
    await stage.sojourn(stage.at, "migrate", name, to.name);
    strictEqual(await stage.settled(), "shut off");
    await boot();
  }
  strictEqual(await definition(), before);
  say(`${name} has moved there and back while it was off, and boots on both`);

  const backup = join(stage.cluster.folder, `${name}.backup`);
  await stage.sojourn(home, "backup", name, "--to", backup);
  await adoptOnOther(stage, () => guest.verify());
  await guest.verify({ hasBooted: true });
  await home.start();
  strictEqual(await stage.settled(), "running");
  say(`${other.name} has adopted ${name}, and it boots`);

  await stage.sojourn(other, "restore", name, "--from", backup, "--yes", "--force");
  await boot();
  say(`${other.name} has restored the backup that ${home.name} made, and ${name} boots`);

  // This frees the hosts' small folders for the next VM.
  await stage.virsh(other, "destroy");
  await stage.settled();
  await stage.sojourn(other, "destroy", name, "--purge", "--only-copy");
}

async function main(): Promise<void> {
  const { only } = new Command("mixed-libvirt")
    .description("moves, adopts and restores VMs between libvirt 9.0 and 11.3")
    .addOption(
      new Option("--only <vm...>", "by firmware and by the libvirt that makes it").choices(VMS).default(VMS),
    )
    .parse()
    .opts<{ only: readonly Vm[] }>();
  const startedAtMs = performance.now();
  const say: Say = (line) =>
    console.log(`${formatDuration(performance.now() - startedAtMs).padStart(9)}  ${line}`);
  const { image } = await guestParts(say);
  await unpackLibvirt("mixed");
  const what = { name: "none", image, format: "qcow2", hasIothread: false } as const;
  const hosts = await LibvirtStage.start("mixed", what, { startGuests: async () => undefined });
  try {
    await hosts.setUp();
    for (const name of only) {
      const stage = hosts.beside(name);
      stage.at = hosts.cluster.host(name.endsWith("-9") ? "A" : "B");
      const isUefi = name.startsWith("uefi");
      if (isUefi) await install(hosts.libvirt, stage.at.name, { ...what, name });
      else await installWithBios(stage);
      await travel(stage, isUefi ? stage : new RingGuest(stage), say);
    }
    say("All checks passed.");
  } catch (error) {
    await complain(hosts.cluster);
    throw error;
  } finally {
    await hosts.stop();
  }
}

try {
  await main();
} catch (error) {
  process.stderr.write(`mixed-libvirt: ${messageOf(error)}\n`);
  process.exit(1);
}
