/** Names this host's own package manager and packages in remedies. */

import { readFileSync } from "node:fs";
import { commandLine } from "../../protocol/command-text.ts";
import { quietly } from "../../protocol/errors.ts";

export const OS_RELEASE = "/etc/os-release";

/** The names of packages on Fedora and RHEL, by their names on Debian. */
const DNF_NAMES = {
  "dnsmasq-base": "dnsmasq",
  libbpf1: "libbpf",
  nftables: "nftables",
  "qemu-system-x86": "qemu-kvm",
  "qemu-system-xen": "qemu-system-x86-core",
  "qemu-utils": "qemu-img",
  rpm: "rpm-build",
  "xen-system-amd64": "xen",
} as const;
export type PackageName = keyof typeof DNF_NAMES;

export function usesDnf(osRelease: string = OS_RELEASE): boolean {
  const text = quietly(() => readFileSync(osRelease, "utf8")) ?? "";
  return /^ID(?:_LIKE)?=.*\b(?:fedora|rhel|centos)\b/m.test(text);
}

export function installCommand(packages: readonly PackageName[], osRelease: string = OS_RELEASE): string {
  return usesDnf(osRelease)
    ? commandLine`dnf install ${packages.map((name) => DNF_NAMES[name])}`
    : commandLine`apt-get install ${packages}`;
}
