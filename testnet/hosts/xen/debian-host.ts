/**
 * Prepares a freshly booted Debian host as its administrator would before the first domain of Sojourn: makes a volume
 * group for disks and two domains of xl, and installs our Debian package.
 */

import { hasBooted, makeVolume, makeVolumeGroup } from "../nested-host.ts";
import { writeLines } from "./shell.ts";
import type { XenHost } from "./xen-host.ts";

/** Domains that xl and xendomains run, without Sojourn: `mail` has a logical volume, `proxy` has no disk. */
export const BYSTANDERS = ["mail", "proxy"] as const;
/** The physical volume is the second partition of the host's disk. */
const PHYSICAL_VOLUME = "/dev/vdc2";
const BYSTANDER_MIB = 112;
/**
 * The database of packages is empty, because the host's own packages were only unpacked: dpkg finds none that ours
 * needs.
 */
export const INSTALL = "dpkg --force-depends,bad-path,unsafe-io --install /opt/sojourn/sojourn.deb";
/** Gives dom0 more of the processor than its guests, as Xen's manual advises. */
const DOM0_FIRST = "xl sched-credit2 -d 0 -w 2048";

export async function prepareDebian(host: XenHost): Promise<void> {
  await hasBooted(host);
  await makeVolumeGroup(host, PHYSICAL_VOLUME);
  await host.must(INSTALL);
  await host.must(DOM0_FIRST);
}

export async function startBystanders(host: XenHost): Promise<void> {
  for (const name of BYSTANDERS) {
    const disk =
      name === "mail" ? [`"phy:${await makeVolume(host, { name, sizeBytes: 8 << 20 })},xvda,w"`] : [];
    const config = [
      ...[`name = "${name}"`, 'type = "pvh"', `memory = ${BYSTANDER_MIB}`, 'tsc_mode = "native"'],
      ...['kernel = "/lab/vmlinuz"', 'ramdisk = "/lab/guest-initrd.gz"'],
      ...['extra = "console=hvc0 quiet mitigations=off bystander=1"', `disk = [ ${disk.join("")} ]`],
    ];
    const file = `/etc/xen/${name}.cfg`;
    await host.must(`${writeLines(file, config)} && ln -s ${file} /etc/xen/auto/`);
    await host.must(`xl create -q ${file}`);
  }
}
