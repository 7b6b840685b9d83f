/**
 * Starts a guarded QEMU with three network cards: one on a tap, one on a bridge and one on a socket. Reports what
 * each of them has sent. Runs in a network of its own. Usage: netdevs.child.ts TAP BRIDGE SOCKET
 */
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer, type Socket } from "node:net";
import { join } from "node:path";
import { QemuHypervisor } from "../../../../node/hypervisors/qemu/qemu-hypervisor.ts";
import { QmpConnections } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { until } from "../../../../testnet/harness/waiting.ts";
import { serveVbds } from "../../test-guest/nbd-vbds.ts";
import { QEMU_EXECUTABLE } from "./sector-guest.ts";

const ID = "6f9619ff-8b86-4d01-b42d-00c04fc964ff";
const [tap = "", bridge = "", path = ""] = process.argv.slice(2);

/** Returns how many bytes the host has received through this network interface. */
function cameThrough(name: string): number {
  const line = readFileSync("/proc/net/dev", "utf8")
    .split("\n")
    .find((one) => one.trim().startsWith(`${name}:`));
  return Number(line?.split(":")[1]?.trim().split(/\s+/)[0] ?? 0);
}

const server = createServer();
await new Promise<void>((resolve) => server.listen(path, resolve));
const accepted = once(server, "connection") as Promise<[Socket]>;
const vbds = await serveVbds([1 << 20]);
const qmp = new QmpConnections();
const hypervisor = new QemuHypervisor({
  runDir: join(vbds.dir, "a"),
  host: { executable: QEMU_EXECUTABLE!, acceleration: "tcg", kernelFolder: vbds.dir, extraArguments: false },
  guestSockets: vbds.guestSockets,
  qmp,
});
const backends = [
  { type: "tap", interface: tap },
  { type: "bridge", bridge },
  { type: "stream", path },
];
const nics = backends.map((backend, index) => ({ mac: `52:54:00:00:00:0${index}`, backend }));
try {
  await hypervisor.start({
    id: ID,
    name: "guest",
    memoryBytes: 32 << 20,
    vbds: vbds.vbds,
    config: JSON.stringify({ nics }),
  });
  const { pid } = await hypervisor.inspect(ID);
  const [peer] = await accepted;
  const { client } = await qmp.acquire(join(vbds.dir, "a", ID, "control"));
  await client.execute("announce-self", { initial: 50, max: 50, rounds: 5, step: 50 });
  const [frame] = (await once(peer, "data")) as [Buffer];
  await until("frames come through the tap and the bridge", async () =>
    cameThrough(tap) > 0 && cameThrough(bridge) > 0 ? true : undefined,
  );
  const isRoot = /^Uid:\s+0\b/m.test(readFileSync(`/proc/${String(pid)}/status`, "utf8"));
  process.stdout.write(JSON.stringify({ isRoot, source: frame.subarray(10, 16).toString("hex") }));
} finally {
  await hypervisor.destroy(ID);
  await vbds.close();
  server.close();
}
process.exit();
