/** A need is something that a machine must have for a lab, or for a step of the gate or the soak. */

import { spawnSync } from "node:child_process";
import { totalmem } from "node:os";
import { isInstalled } from "../harness/is-installed.ts";

export type Need = {
  name: string;
  /** The Debian package that meets this need. */
  debianPackage?: string;
  isMet(): boolean;
};

const PACKAGE_OF = {
  as: "binutils",
  conntrack: "conntrack",
  debootstrap: "debootstrap",
  dnsmasq: "dnsmasq-base",
  gcc: "gcc",
  ip: "iproute2",
  "mkfs.ext4": "e2fsprogs",
  nft: "nftables",
  "qemu-img": "qemu-utils",
  "qemu-system-x86_64": "qemu-system-x86",
  rpmbuild: "rpm",
  sqlite3: "sqlite3",
  ssh: "openssh-client",
  xz: "xz-utils",
} as const;

/** In some containers, root may neither mount nor make namespaces. */
export const ROOT: Need = shellNeed("root", '[ "$(id -u)" = 0 ] && unshare --mount --pid --net --fork true');
export const DEBIAN: Need = shellNeed("Debian", '. /etc/os-release && [ "$ID" = debian ]');
export const DEBIAN_12: Need = shellNeed(
  "Debian 12",
  '. /etc/os-release && [ "$ID $VERSION_ID" = "debian 12" ]',
);
export const TIME_NAMESPACES: Need = shellNeed("time namespaces", "unshare --time true");
export const SLOW_LINKS: Need = shellNeed(
  "tc with tbf",
  "unshare --net tc qdisc add dev lo root tbf rate 1mbit burst 4k latency 1s",
);
/** The kernel keeps a part of the memory for itself, and does not count it. */
export const MEMORY_8_GIB: Need = { name: "8 GiB", isMet: () => totalmem() > 7.5 * 2 ** 30 };

export function programs(...names: readonly (keyof typeof PACKAGE_OF)[]): Need[] {
  return names.map((name) => ({ name, debianPackage: PACKAGE_OF[name], isMet: () => isInstalled(name) }));
}

/** Says what this machine lacks, and how to install it. Undefined if it lacks nothing. */
export function lackOf(needs: readonly Need[]): string | undefined {
  const unmet = needs.filter((need) => !need.isMet());
  if (unmet.length === 0) return undefined;
  const names = new Set(unmet.map(({ name }) => name));
  const packages = new Set(unmet.flatMap(({ debianPackage }) => debianPackage ?? []));
  const remedy = packages.size === 0 ? "" : `: apt-get install ${[...packages].join(" ")}`;
  return `needs ${[...names].join(", ")}${remedy}`;
}

function shellNeed(name: string, test: string): Need {
  return { name, isMet: () => spawnSync("sh", ["-c", test], { stdio: "ignore" }).status === 0 };
}
