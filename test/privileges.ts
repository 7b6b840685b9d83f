/**
 * Finds out what this process is allowed to do on this machine, by trying it. Even root may not be allowed to in a
 * container.
 */

import { execFileSync } from "node:child_process";
import { mkdtempSync, rmdirSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

/** Whether this process can mount a small file system. Tests of full disks need one. */
export function mayMount(): boolean {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-mount-"));
  try {
    execFileSync("mount", ["-t", "tmpfs", "-o", "size=64k", "tmpfs", folder], { stdio: "ignore" });
    execFileSync("umount", [folder], { stdio: "ignore" });
    return true;
  } catch {
    return false;
  } finally {
    rmdirSync(folder);
  }
}

/** Whether this process can create a network namespace with `ip netns`. */
export function mayNamespaces(): boolean {
  const name = `sojourn-probe-${process.pid}`;
  try {
    execFileSync("ip", ["netns", "add", name], { stdio: "ignore" });
    execFileSync("ip", ["netns", "delete", name], { stdio: "ignore" });
    return true;
  } catch {
    return false;
  }
}

/** Whether this process can build the sites of `testnet/hosts/sites`: namespaces with NAT, and taps between them. */
export function maySites(): boolean {
  const steps = [
    "nft 'table ip t { chain c { type nat hook postrouting priority srcnat; masquerade; }; }'",
    "conntrack -F",
    "ip tuntap add wan mode tap",
    "ip link add lan type bridge",
  ];
  try {
    execFileSync("unshare", ["--net", "sh", "-ec", steps.join("\n")], { stdio: "ignore" });
    return mayNamespaces();
  } catch {
    return false;
  }
}
