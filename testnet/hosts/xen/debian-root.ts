/**
 * Completes a nested host's root folder, so that it boots like a host that Debian's installer has made: with systemd,
 * udev, LVM with its defaults, and Xen's own scripts for its daemons and domains. The packages were only unpacked, so
 * this module does what their install scripts would do, as far as dom0 needs it.
 */

import { existsSync } from "node:fs";
import { copyFile, cp, mkdir, readdir, rm, symlink, writeFile } from "node:fs/promises";
import { basename, dirname, join } from "node:path";
import { modulesInOrder } from "../qemu/guest-image.ts";
import { runUnpacked, type XenPackages } from "./packages.ts";

/** The lab's own files for such a host: units for its network and its control port, and where logs go. */
export const DEBIAN_FILES = join(import.meta.dirname, "debian");
const UNITS = "/lib/systemd/system";
/** Units that the packages' install scripts enable. */
const ENABLED: Readonly<Record<string, readonly string[]>> = {
  "sysinit.target": ["lvm2-monitor.service", "blk-availability.service", "lvm2-lvmpolld.socket"],
  "sockets.target": ["dm-event.socket"],
};
const OWN_UNITS = ["lab-network.service", "lab-control.service"];
/** Units that take an emulated processor's time, and that neither Xen nor Sojourn needs. */
const MASKED = [
  ...["systemd-hwdb-update.service", "systemd-binfmt.service", "systemd-random-seed.service"],
  ...["systemd-pcrphase.service", "systemd-pcrphase-sysinit.service", "systemd-journal-flush.service"],
  ...["systemd-update-utmp.service", "systemd-update-utmp-runlevel.service", "systemd-logind.service"],
  ...["proc-sys-fs-binfmt_misc.automount", "sys-kernel-debug.mount", "sys-kernel-tracing.mount"],
  ...["sys-kernel-config.mount", "sys-fs-fuse-connections.mount", "dev-hugepages.mount", "dev-mqueue.mount"],
  ...["getty.target", "systemd-firstboot.service", "systemd-repart.service"],
  ...["dpkg-db-backup.timer", "e2scrub_all.timer", "fstrim.timer", "systemd-tmpfiles-clean.timer"],
];
/** Xen's scripts for System V's init, in the order of their start. Since Debian 13 they have units of the same names. */
const BOOT_SCRIPTS = ["xen", "xendomains"];
const RUN_LEVELS = [2, 3, 4, 5];

/** `modules` has the names of the kernel modules that the host can load. */
export async function completeDebian(
  folder: string,
  { packages, modules }: { packages: XenPackages; modules: readonly string[] },
): Promise<void> {
  const at = (...path: string[]): string => join(folder, ...path);
  await cp(DEBIAN_FILES, folder, { recursive: true });
  for (const name of ["passwd", "group"]) {
    await rm(at("etc", name), { force: true });
    await copyFile(at("usr", "share", "base-passwd", `${name}.master`), at("etc", name));
  }
  // The kernel's command line has the id. The file must exist, or systemd takes this for a first boot and enables
  // every unit.
  await writeFile(at("etc", "machine-id"), "");
  // dpkg needs its database to install our package.
  await writeFile(at("var", "lib", "dpkg", "status"), "");
  for (const [target, units] of Object.entries({ ...ENABLED, "multi-user.target": OWN_UNITS })) {
    const from = units === OWN_UNITS ? "/etc/systemd/system" : UNITS;
    for (const unit of units)
      await link(`${from}/${unit}`, at("etc/systemd/system", `${target}.wants`, unit));
  }
  for (const unit of MASKED) await link("/dev/null", at("etc/systemd/system", unit));
  for (const [index, script] of BOOT_SCRIPTS.entries()) {
    const unit = `${script}.service`;
    if (existsSync(at(UNITS, unit)))
      await link(`${UNITS}/${unit}`, at("etc/systemd/system/multi-user.target.wants", unit));
    for (const level of RUN_LEVELS)
      await link(`../init.d/${script}`, at("etc", `rc${level}.d`, `S0${index + 1}${script}`));
  }
  await installModules(at("lib", "modules", basename(packages.modules)), { folder, packages, modules });
}

/** Copies these modules only, so that udev does not load drivers for every device that QEMU emulates. */
async function installModules(
  target: string,
  { folder, packages, modules }: { folder: string; packages: XenPackages; modules: readonly string[] },
): Promise<void> {
  await mkdir(join(target, "kernel"), { recursive: true });
  for (const { name, data } of await modulesInOrder(packages.modules, modules))
    await writeFile(join(target, "kernel", name), data);
  for (const name of await readdir(packages.modules))
    if (name.startsWith("modules.")) await copyFile(join(packages.modules, name), join(target, name));
  await runUnpacked(packages, "usr/bin/kmod", ["-b", folder, basename(target)], { name: "depmod" });
}

async function link(target: string, path: string): Promise<void> {
  await mkdir(dirname(path), { recursive: true });
  await rm(path, { force: true });
  await symlink(target, path);
}
