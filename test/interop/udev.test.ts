/**
 * Tests our udev rules with Debian's udev and LVM, which `npm run testnet -- xen` has unpacked. `udevadm test` only reports what udev
 * would do with a device.
 */

import { execFileSync } from "node:child_process";
import { existsSync, mkdirSync, mkdtempSync, rmSync, truncateSync, writeFileSync } from "node:fs";
import { basename, join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { xenEntries } from "../../node/cli/setup/xen.ts";
import { attachLoop, detachLoop } from "../../node/hypervisors/kernel/loop-device.ts";
import { mayMount } from "../privileges.ts";

const PACKAGES = join(import.meta.dirname, "..", "..", ".cache", "xen", "packages", "root");
/** An overlay file system cannot keep its changes on another one. */
const MEMORY = "/dev/shm";
const RULES = "/etc/udev/rules.d/57-sojourn.rules";
const canRun =
  existsSync(join(PACKAGES, "lib/udev/rules.d/69-lvm.rules")) &&
  existsSync("/dev/loop-control") &&
  existsSync(MEMORY) &&
  mayMount();

let folder: string;
beforeEach(() => {
  folder = mkdtempSync(join(MEMORY, "sojourn-udev-"));
});
afterEach(() => rmSync(folder, { recursive: true }));

function run(...command: readonly string[]): string {
  const script = join(import.meta.dirname, "in-packages.sh");
  return execFileSync(script, [PACKAGES, folder, ...command], { encoding: "utf8", stdio: "pipe" });
}

/** Returns the steps that udev would take if the device changed, for example if it got a new file. */
function atChange(device: string): string {
  // `udevadm test` does make the device's links, so give it a /dev of its own.
  const ownDevices = `cp -a ${device} /dev/null /run && mount -t tmpfs tmpfs /dev && cp -a /run/loop* /run/null /dev`;
  return run("dash", "-c", `${ownDevices} && udevadm test --action=change /sys/block/${basename(device)}`);
}

test.skipIf(!canRun)(
  "the host's LVM leaves a guest's volume group alone, wherever the guest's disk file is",
  async () => {
    const rules = xenEntries({ program: ["sojourn"], dataDir: "/var/lib/sojourn" }).find(
      ({ path }) => path === RULES,
    ) as { text: string };
    mkdirSync(join(folder, "new/etc/udev/rules.d"), { recursive: true });
    writeFileSync(join(folder, "new", RULES), rules.text);
    const file = join(folder, "web.img");
    writeFileSync(file, "");
    truncateSync(file, 8 << 20);

    const others = execFileSync("losetup", ["--find", "--show", file], { encoding: "utf8" }).trim();
    try {
      run("lvm", "pvcreate", "--quiet", others);
      expect(atChange(others)).toMatch(/^LVM_LOOP_PV_ACTIVATED=1$/m);
      // Let the device pass for a zvol.
      writeFileSync(join(folder, "new", RULES), rules.text.replace('"zd*"', '"loop*"'));
      mkdirSync(join(folder, "new/usr/lib/udev"), { recursive: true });
      const asZvol = (name: string): string => {
        writeFileSync(join(folder, "new/usr/lib/udev/zvol_id"), `#!/bin/sh\necho ${name}\n`, { mode: 0o755 });
        return atChange(others);
      };
      expect(asZvol(`tank/vms/sojourn-${crypto.randomUUID()}-xvda`)).not.toMatch(/^(?:LVM|ID_FS)_/m);
      expect(asZvol("tank/sojourn-data")).toMatch(/^LVM_LOOP_PV_ACTIVATED=1$/m);
    } finally {
      await detachLoop(others);
    }
    const guests = await attachLoop(file);
    try {
      expect(atChange(guests)).not.toMatch(/^(?:LVM|ID_FS)_/m);
    } finally {
      await detachLoop(guests);
    }
    expect(existsSync(join("/run/sojourn/loops", basename(guests)))).toBe(false);
  },
);
