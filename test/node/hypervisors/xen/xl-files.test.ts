/**
 * Tests the import of xl configurations as people have them: written by xen-tools or libvirt, from the examples that
 * come with Xen, and from wikis. test/interop/xl.test.ts asks xl itself whether each domain is still the same after
 * the import.
 */

import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { expect, test } from "vitest";
import { parseXenConfig } from "../../../../node/hypervisors/xen/config.ts";
import { importXl } from "../../../../node/hypervisors/xen/xl-import.ts";

const FOLDER = join(import.meta.dirname, "xl-files");

/**
 * What the import must find in each configuration: name, type, memory in MiB, processors, disks, bridges, and what
 * happens after a crash.
 */
const EXPECTED: Record<string, string> = {
  "added-lists.cfg": "node12 pvh 2048 1 xvdz=/dev/vg0/site-tools xvda=/dev/vg0/node12 mgmt prod preserve",
  "alpine-install.cfg": "alpine pv 256 1 xvda=/srv/vm/alpine.img br0 preserve",
  "disks-in-any-order.cfg":
    "mixed hvm 1024 1 xvda=/dev/vg0/a xvdb=/dev/vg0/b xvdc=/dev/vg0/c xvdd=/dev/vg0/d xvde=/dev/vg0/e xvdf=/dev/vg0/f preserve",
  "freebsd.cfg": "bsd hvm 2048 2 xvda=/dev/vg0/bsd br0 preserve",
  "hvm-of-xm-times.cfg": "office hvm 1024 2 hda=/dev/vg0/office hdc:tools.iso br0 preserve",
  "libvirt-hvm.cfg": "erp hvm 2048 2 hda=/dev/HostVG/erp hdc:boot.iso xenbr1 restart",
  "libvirt-pv.cfg": "XenGuest1 pv 512 1 xvda=/var/lib/xen/images/guest1.img xenbr0 preserve",
  "masked-processor.cfg": "pooled hvm 1024 1 hda=/dev/vg0/pooled br0 preserve",
  "netbsd.cfg": "netbsd pv 256 1 xvda=/dev/vg0/netbsd br0 preserve",
  "network-boot.cfg": "pxe hvm 1024 1 xvda=/dev/vg0/pxe br0 preserve",
  "old-type-names.cfg": "legacy pv 256 1 sda1=/srv/xen/legacy.img xenbr0 restart",
  "one-line.cfg": "tiny pv 64 1 xvda=/srv/tiny.img preserve",
  "open-vswitch.cfg": "tenant7 pvh 1024 2 xvda1=/dev/vg0/tenant7 ovsbr0.120 ovsbr0:10:20 preserve",
  "openbsd.cfg": "fw hvm 512 1 hda=/srv/vm/fw.img wan lan preserve",
  "pinned.cfg": "rt pvh 1024 2 xvda=/dev/vg0/rt preserve",
  "pv-grub-image.cfg": "wiki pv 768 2 xvda=/dev/vg0/wiki br0 preserve",
  "pvh-grub.cfg": "build pvh 4096 4 xvda=/dev/vg0/build xvdb=/dev/vg0/cache br0 preserve",
  "pvshim.cfg": "old pvh 256 1 xvda1=/dev/vg0/old br0 preserve",
  "qdisk.cfg": "log pvh 512 1 xvda=/srv/images/log, with a comma.img xenbr0 preserve",
  "suse-pv.cfg": "sles pv 1024 2 xvda=/var/lib/xen/images/sles/disk0.raw br0 preserve",
  "two-screens-off.cfg": "headless hvm 1024 2 xvda=/srv/headless.img br0 preserve",
  "unfamiliar-names.cfg": "notes pvh 512 1 xvda=/dev/vg0/notes preserve",
  "upstream-hvm.cfg": "guest.hvm hvm 128 2 xvda=/dev/vg/guest-volume xenbr0 preserve",
  "upstream-pv.cfg": "guest.pv pv 128 2 xvda=/dev/vg/guest-volume xenbr0 preserve",
  "virt-install-pv.cfg": "db1 pv 4096 4 xvda=/var/lib/xen/images/db1.img xenbr0 restart",
  "vnc-pv.cfg": "desktop pv 2048 2 xvda=/dev/vg0/desktop br0 preserve",
  "windows.cfg": "win2019 hvm 8192 4 hda=/dev/vg0/win2019 hdc: br0 preserve",
  "xen-tools-lvm.cfg": "shop pv 1024 2 xvda2=/dev/vg0/shop-disk xvda1=/dev/vg0/shop-swap xenbr0 restart",
  "xen-tools-routed-addresses.cfg":
    "proxy pv 2048 1 xvda2=/dev/vg0/proxy-disk xvda1=/dev/vg0/proxy-swap xenbr1 xenbr2 restart",
  "xen-tools-static.cfg":
    "mail pv 512 1 xvda2=/srv/xen/domains/mail/disk.img xvda1=/srv/xen/domains/mail/swap.img br-dmz restart",
};

function summaryOf(text: string): string {
  const { name, memoryBytes, vbds, config } = importXl(text, { xen: "4.20" });
  const { type, cpus, vifs, options, cdroms = [] } = parseXenConfig(JSON.stringify(config));
  const disks = vbds.map((vbd) => `${vbd.name}=${vbd.path}`);
  const drives = cdroms.map(({ vdev, image = "" }) => `${vdev}:${image}`);
  const bridges = vifs.map(({ bridge }) => bridge);
  const { on_crash: onCrash = "preserve" } = options;
  return [name, type, memoryBytes / 2 ** 20, cpus, ...disks, ...drives, ...bridges, onCrash].join(" ");
}

test.each(readdirSync(FOLDER))("the import finds the right domain in the xl configuration %s", (name) => {
  expect(summaryOf(readFileSync(join(FOLDER, name), "utf8"))).toBe(EXPECTED[name]);
});
