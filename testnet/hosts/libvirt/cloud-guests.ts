/**
 * `npm run testnet -- libvirt --cloud`: three guests that `virt-install --cloud-init` has made on the same base images move there and
 * back while they work. The base images must travel once.
 *
 *     vda   NAME-root.qcow2 ─▶ box.qcow2 ─▶ cloud.qcow2 (compressed)     as Vagrant's boxes
 *     vdb   NAME-second.raw
 *     vdc   NAME-boot.qcow2 ─▶ boot.img (raw)
 *     CD    made by virt-install, which deletes it when the guest has started
 */

import { statSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import type { HopReport } from "../../../node/contract/api.ts";
import { formatSize } from "../../../node/system/sizes.ts";
import { makeFileSystem } from "../qemu/guest-disk.ts";
import { IMAGES, type Installation, makeBootDisk, UEFI } from "./install.ts";
import type { Say } from "./journeys.ts";
import type { LibvirtHosts } from "./libvirt-hosts.ts";
import type { LibvirtStage } from "./stage.ts";

const CLOUD_GUESTS = ["web", "shop", "mail"] as const;

/** The base images lie outside the pool and on another file system, as those of Nova and uvtool may. */
const [CLOUD, BOX, BOOT] = ["/var/tmp/cloud.qcow2", `${IMAGES}/box.qcow2`, `${IMAGES}/boot.img`];
const FILL_BYTES = 32 << 20;
/** A later guest may send this much more than its own disks and its memory. */
const OVERHEAD_MAX = 1.05;

/** Makes the base images, and starts the guests on them. */
export async function startCloudGuests(
  hosts: LibvirtHosts,
  host: string,
  { image }: Installation,
): Promise<void> {
  const qemuImg = (...words: string[]): Promise<string> => hosts.run(host, "qemu-img", ...words);
  const overlay = (path: string, lower: string, format: string): Promise<string> =>
    qemuImg("create", "-f", "qcow2", "-b", lower, "-F", format, path);
  await makeFileSystem(hosts.path(host, "/var/tmp/cloud.raw"), 96 << 20, { fillBytes: FILL_BYTES });
  await qemuImg("convert", "-c", "-O", "qcow2", "/var/tmp/cloud.raw", CLOUD);
  await overlay(BOX, CLOUD, "qcow2");
  await makeBootDisk(hosts, host, { path: BOOT, image });
  await writeFile(hosts.path(host, "/var/tmp/user-data"), "#cloud-config\npassword: secret\n");
  for (const name of CLOUD_GUESTS) {
    const [root, second, boot] = ["root.qcow2", "second.raw", "boot.qcow2"].map(
      (file) => `${IMAGES}/${name}-${file}`,
    );
    await overlay(root!, "box.qcow2", "qcow2");
    await overlay(boot!, BOOT, "raw");
    await qemuImg("create", "-f", "raw", second!, "8M");
    await writeFile(hosts.path(host, "/var/tmp/meta-data"), `local-hostname: ${name}\n`);
    await hosts.run(
      host,
      ...["virt-install", "--connect", "qemu:///system", "--import", "--noautoconsole", "--name", name],
      ...["--osinfo", "debian11", "--virt-type", "qemu", "--memory", "256", "--vcpus", "1"],
      ...["--boot", UEFI, "--tpm", "none", "--graphics", "none"],
      ...["--cloud-init", "user-data=/var/tmp/user-data,meta-data=/var/tmp/meta-data"],
      ...["--disk", `${root},bus=virtio,format=qcow2`, "--disk", `${second},bus=virtio,format=raw`],
      ...["--disk", `${boot},bus=virtio,format=qcow2,boot.order=1`],
    );
  }
}

/** `first`: the stage of the first guest. Throws if a check fails. */
export async function cloudThereAndBack(first: LibvirtStage, say: Say): Promise<void> {
  const stages = [first, ...CLOUD_GUESTS.slice(1).map((name) => first.beside(name))];
  const { libvirt, at: home, other: away } = first;
  const sums = (): Promise<string> => libvirt.run(home.name, "sha256sum", CLOUD, BOX, BOOT);
  const before = await sums();
  for (const stage of stages) await stage.verify();
  say("three guests work on the same base images");
  for (const stage of stages) await stage.takeOver();
  for (const stage of stages) {
    const ownBytes = await ownBytesOf(stage);
    const report = await move(stage, say);
    const layerBytes = report.layers?.bytesSent ?? 0;
    const sentBytes = layerBytes + report.diskBytesSent + report.memoryBytesSent;
    say(`that is ${(sentBytes / ownBytes).toFixed(2)} times its own disks and its memory`);
    if (
      stage === first ? layerBytes < FILL_BYTES : layerBytes > 1 << 20 || sentBytes > OVERHEAD_MAX * ownBytes
    )
      throw new Error("the base images have not travelled exactly once");
    const [cd] = (await stage.machine(away)).media;
    await libvirt.run(away.name, "grep", "-q", `local-hostname: ${stage.name}`, cd!.path);
  }
  for (const stage of stages) {
    const { rung, layers } = await move(stage, say);
    if (rung !== "bitmaps" || (layers?.bytesSent ?? 0) > 1 << 20)
      throw new Error("the way back has sent too much");
  }
  await first.halt();
  for (const stage of stages.slice(1)) await stage.halt();
  say("`qemu-img check` and `e2fsck` find nothing");
  for (const { name } of stages) {
    await first.sojourn(away, "destroy", name, "--purge");
    await first.sojourn(home, "release", name);
  }
  for (const { name } of [home, away]) {
    const left = await libvirt.run(name, "find", IMAGES, "-name", "*sojourn-layer-*");
    if (left !== "") throw new Error(`${name} keeps layers that nothing names: ${left}`);
  }
  const chain = await libvirt.run(
    home.name,
    "qemu-img",
    "info",
    "--backing-chain",
    `${IMAGES}/web-root.qcow2`,
  );
  if (!chain.includes(`image: ${CLOUD}`)) throw new Error(`release has not put the chain back: ${chain}`);
  if ((await sums()) !== before) throw new Error("a base image has changed");
  say("after `release`, the overlays name the base images again, and those are unchanged");
}

async function move(stage: LibvirtStage, say: Say): Promise<HopReport> {
  const to = stage.other;
  const report = await stage.at.call("migrate", { domain: stage.name, to: to.name });
  if ((await stage.settled()) !== "running" || stage.at !== to)
    throw new Error(`it does not run on ${to.name}`);
  await stage.verify();
  const sent = [report.layers?.bytesSent ?? 0, report.diskBytesSent, report.memoryBytesSent].map((bytes) =>
    formatSize(bytes),
  );
  say(
    `${stage.name} is on ${to.name} (${report.rung}): layers ${sent[0]}, disks ${sent[1]}, memory ${sent[2]}`,
  );
  return report;
}

/** Returns the size of the guest's memory, and the space of its disks' own files. */
async function ownBytesOf(stage: LibvirtStage): Promise<number> {
  const { disks, memoryBytes } = await stage.machine();
  const spaces = disks.map(({ path }) => statSync(stage.libvirt.path(stage.at.name, path)).blocks * 512);
  return spaces.reduce((sum, bytes) => sum + bytes, memoryBytes);
}
