/** The writer for Xen: the Linux of database.ts as a PVH domain, whose vbds are devices of the device mapper, or qdisks. */

import { readFile } from "node:fs/promises";
import { basename } from "node:path";
import { untilOnHost } from "../../hosts/nested-host.ts";
import { xenImages } from "../../hosts/xen/dom0-image.ts";
import { KERNEL_ARGUMENTS } from "../../hosts/xen/guest-boot.ts";
import { XEN_CACHE, xenPackages } from "../../hosts/xen/packages.ts";
import { XenCluster } from "../../hosts/xen/xen-cluster.ts";
import { consolesOf, DATA_DIR, type XenHost } from "../../hosts/xen/xen-host.ts";
import { BOOTED, checkDisks, databaseArchive, makeDisks, stepsOf } from "./database.ts";
import { DOMAIN, type Writer } from "./writer.ts";
import { xenSite } from "./xen-site.ts";

/** Small, because every point is read out of an emulated host. */
const VBD_BYTES = 8 << 20;
const INITRD = "points.gz";

export async function xenWriter(
  names: readonly string[],
  { say, backend }: { say(what: string): void; backend: "phy" | "qdisk" },
): Promise<Writer<XenHost>> {
  const images = await xenImages(await xenPackages(XEN_CACHE, say), { cacheDir: XEN_CACHE, say });
  const archive = await databaseArchive([]);
  const cluster = await XenCluster.start(names, {
    images,
    qemu: "qemu-system-x86_64",
    hasPvhDom0: true,
    say,
  });
  const consoles = consolesOf(DOMAIN);
  return {
    site: xenSite(cluster, say),
    async create(host) {
      for (const each of cluster.hosts) {
        await each.writeFile("/tmp/archive", archive);
        await each.must(`cat /lab/guest-initrd.gz /tmp/archive >${DATA_DIR}/kernels/${INITRD}`);
      }
      const vbds = [];
      for (const { name, image } of await makeDisks(cluster.folder, VBD_BYTES)) {
        vbds.push({ name, image: `/tmp/${basename(image)}` });
        await host.writeFile(vbds.at(-1)!.image, await readFile(image));
      }
      // Guest and dom0 share one processor, so the guest gets a small share of it, and rests longer between its rows.
      const append = [...KERNEL_ARGUMENTS, "rest=1"].join(" ");
      const machine = {
        type: "pvh",
        backend,
        kernel: "vmlinuz",
        initrd: INITRD,
        append,
        tscMode: "native",
        options: { cpu_weight: 32 },
      };
      await host.call("create", {
        name: DOMAIN,
        hypervisor: "xen",
        memoryBytes: 144 << 20,
        vbds,
        config: JSON.stringify(machine),
      });
    },
    async booted(host) {
      let line: string | undefined;
      await untilOnHost("the guest boots", async () => {
        line = BOOTED.exec((await host.run(`cat ${consoles}; echo`)).output)?.[1];
        return line !== undefined;
      });
      await host.must(`truncate -s 0 ${consoles}`);
      return { steps: stepsOf(line!) };
    },
    check: checkDisks,
    end: async () => {},
  };
}
