/** Tests the network cards of a QEMU that is not allowed to open taps, bridges and sockets itself. */

import { execFile, spawnSync } from "node:child_process";
import { existsSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { expect, test } from "vitest";
import { bridgeHelper } from "../../../../node/hypervisors/qemu/bridge-helper.ts";
import { QEMU_EXECUTABLE } from "./sector-guest.ts";

/**
 * Runs the test with its own network and its own mounts. It needs its own files, because QEMU's program for bridges
 * reads /etc/qemu/bridge.conf.
 */
const OWN = ["--net", "--mount", "--propagation", "private"];
const SETUP = `
  set -e
  mkdir "$0/upper" "$0/work"
  mount -t tmpfs tmpfs "$0/upper" && mkdir "$0/upper/files" "$0/upper/work"
  mount -t overlay overlay -o "lowerdir=/etc,upperdir=$0/upper/files,workdir=$0/upper/work" /etc
  mkdir -p /etc/qemu && echo 'allow sj-bridge' >/etc/qemu/bridge.conf
  ip link add sj-bridge type bridge && ip link set sj-bridge up
  ip tuntap add sj-tap mode tap && ip link set sj-tap up
  exec "$@"
`;

const lacks = [
  ...(QEMU_EXECUTABLE === undefined ? ["QEMU 9"] : []),
  ...(QEMU_EXECUTABLE !== undefined && bridgeHelper(QEMU_EXECUTABLE) === undefined ? ["QEMU's helper"] : []),
  ...(existsSync("/dev/net/tun") ? [] : ["taps"]),
  ...(spawnSync("unshare", [...OWN, "true"]).status === 0 ? [] : ["the right to a network of its own"]),
];

test.skipIf(lacks.length > 0)(
  `a guest can send through a tap, a bridge and a socket, although its QEMU is not root's (needs ${lacks.join(", ") || "nothing more"})`,
  async () => {
    const folder = mkdtempSync(join(tmpdir(), "sojourn-nets-"));
    const child = join(import.meta.dirname, "netdevs.child.ts");
    const names = ["sj-tap", "sj-bridge", join(folder, "peer")];
    const command = ["sh", "-c", SETUP, folder, process.execPath, child, ...names];
    const { stdout } = await promisify(execFile)("unshare", [...OWN, ...command]);
    expect(JSON.parse(stdout)).toEqual({ isRoot: false, source: "525400000002" });
    rmSync(folder, { recursive: true });
  },
);
