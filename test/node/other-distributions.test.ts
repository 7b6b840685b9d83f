/** Tests what differs on hosts of the RHEL family: the package manager, and the place of QEMU. */

import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { parseConfig } from "../../node/config/config.ts";
import { FIREWALL_PORTS } from "../../node/config/firewall-files.ts";
import { qemuExecutable } from "../../node/config/qemu-executable.ts";
import { installCommand } from "../../node/system/package-manager.ts";

function rootWith(files: Record<string, string>): string {
  const root = mkdtempSync(join(tmpdir(), "sojourn-root-"));
  onTestFinished(() => rmSync(root, { recursive: true }));
  for (const [path, text] of Object.entries(files)) {
    mkdirSync(dirname(join(root, path)), { recursive: true });
    writeFileSync(join(root, path), text);
  }
  return root;
}

test.each([
  ['ID="rocky"\nID_LIKE="rhel centos fedora"\n', "dnf install qemu-img dnsmasq"],
  ["NAME=Fedora\nID=fedora\n", "dnf install qemu-img dnsmasq"],
  ["ID=ubuntu\nID_LIKE=debian\nVARIANT_ID=rhel\n", "apt-get install qemu-utils dnsmasq-base"],
])("a remedy names the packages of %j", (release, command) => {
  expect(installCommand(["qemu-utils", "dnsmasq-base"], join(rootWith({ release }), "release"))).toBe(
    command,
  );
});

test("RHEL's QEMU is used only if no other is installed or named", () => {
  const rhel = { "usr/libexec/qemu-kvm": "" };
  const usual = "qemu-system-x86_64";
  expect(qemuExecutable(usual, rootWith(rhel))).toBe("/usr/libexec/qemu-kvm");
  expect(qemuExecutable("/opt/qemu", rootWith(rhel))).toBe("/opt/qemu");
  expect(qemuExecutable(usual, rootWith({ ...rhel, [`usr/bin/${usual}`]: "" }))).toBe(usual);
  expect(qemuExecutable(usual, rootWith({}))).toBe(usual);
});

test("the firewalls' files name the ports on which a daemon listens by default", () => {
  const { control, data } = parseConfig({ dataDir: "/var/lib/sojourn" }, "defaults");
  expect([control.listen, data.listen]).toEqual(FIREWALL_PORTS.map((port) => `0.0.0.0:${port}`));
});
