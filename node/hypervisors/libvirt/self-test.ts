/**
 * Tests on this host that libvirt and its guests can use Sojourn's hook and sockets. A small VM starts paused, sends us its
 * memory, and is received again. It never runs, and libvirt keeps only its log.
 */

import { existsSync, rmdirSync } from "node:fs";
import { rm, writeFile } from "node:fs/promises";
import { createServer } from "node:net";
import { join } from "node:path";
import { buffer } from "node:stream/consumers";
import { setTimeout as pause } from "node:timers/promises";
import { messageOf, quietly } from "../../../protocol/errors.ts";
import { untilAborted } from "../../../storage/queues.ts";
import { listening } from "../../system/listening.ts";
import { SLOW_MS } from "../../system/run.ts";
import { LibvirtConnections } from "./connections.ts";
import { Elsewhere, elsewhereFolder } from "./elsewhere.ts";
import { forOtherHosts } from "./host-parts.ts";
import type { Libvirt } from "./libvirt.ts";
import { LibvirtError, unlessRefused } from "./libvirt-error.ts";
import { openTunnel } from "./migration-tunnel.ts";
import { LibvirtSockets, type ServeExports } from "./sockets.ts";
import { treeOf, writeXml } from "./xml.ts";

/** Every test uses this UUID, so that it can clear away what an interrupted one has left. */
export const SELF_TEST_UUID = "736f6a6f-7572-4e00-8000-74657374766d";
const NAME = "sojourn-self-test";
const POLL_MS = 100;

/** `root` is the folder with the host's files: `/`, except in tests. */
export type TestedHost = { libvirt: Libvirt; dataDir: string; imageFolder: string; root?: string };

/** Throws an Error that says which step has failed, and why. The caller must close `libvirt` afterwards. */
export async function selfTest({ libvirt, dataDir, imageFolder, root = "/" }: TestedHost): Promise<void> {
  const uuid = SELF_TEST_UUID;
  const elsewhere = new Elsewhere(dataDir);
  const hadFolder = existsSync(elsewhereFolder(dataDir));
  const disk = join(imageFolder, `${NAME}.img`);
  const clear = async (): Promise<void> => {
    await elsewhere.isHere(uuid);
    await libvirt.destroy(uuid).finally(() => rm(join(root, disk), { force: true }));
  };
  await clear();
  try {
    const xml = await machineXml(libvirt, disk);
    await step(`libvirt cannot start a VM with a disk in ${imageFolder}`, async () => {
      await writeFile(join(root, disk), Buffer.alloc(4096), { mode: 0o600, flag: "wx" });
      await libvirt.createTransient(xml);
    });
    const running = forOtherHosts(await libvirt.xml(uuid, { isMigratable: true }), root);
    const memory = await step("a guest cannot use Sojourn's sockets", () => readMemory(libvirt, root));
    await libvirt.destroy(uuid);
    await elsewhere.leaves(uuid, []);
    await step("libvirt's hook does not work", () => expectRefusal(libvirt, xml));
    await elsewhere.arrives(uuid, []);
    await step("libvirt cannot receive a VM", async () => {
      const { pipe, restored } = await openTunnel(libvirt, uuid, running);
      await Promise.all([pipe.then((stream) => stream.write(memory)), restored]);
      (await pipe).destroy();
    });
  } finally {
    await clear().finally(() => {
      // The hook takes this folder as proof that the data folder is mounted, so only the daemon may leave one.
      if (!hadFolder) quietly(() => rmdirSync(elsewhereFolder(dataDir)));
    });
  }
}

async function step<T>(failure: string, action: () => Promise<T>): Promise<T> {
  try {
    return await untilAborted(action(), AbortSignal.timeout(SLOW_MS));
  } catch (cause) {
    throw new Error(`${failure}: ${cause instanceof LibvirtError ? cause.text : messageOf(cause)}`, {
      cause,
    });
  }
}

async function machineXml(libvirt: Libvirt, disk: string): Promise<string> {
  const isArm = process.arch === "arm64";
  const machine = isArm ? "virt" : "q35";
  // Prefer KVM, because SELinux has other rules for emulated guests.
  const hasKvm = (await unlessRefused(libvirt.domainCapabilities({ type: "kvm", machine }))) !== undefined;
  const devices = [
    treeOf("disk", { type: "file" }, [
      treeOf("driver", { name: "qemu", type: "raw" }),
      treeOf("source", { file: disk }),
      treeOf("target", { dev: "vda", bus: "virtio" }),
    ]),
    treeOf("controller", { type: "usb", model: "none" }),
    treeOf("memballoon", { model: "none" }),
  ];
  return writeXml(
    treeOf("domain", { type: hasKvm ? "kvm" : "qemu" }, [
      treeOf("name", {}, NAME),
      treeOf("uuid", {}, SELF_TEST_UUID),
      treeOf("memory", { unit: "MiB" }, "32"),
      treeOf("os", {}, [treeOf("type", { machine }, "hvm")]),
      isArm ? treeOf("cpu", { mode: "maximum" }) : treeOf("features", {}, [treeOf("acpi")]),
      treeOf("devices", {}, devices),
    ]),
  );
}

/** Lets the guest's QEMU send its memory to a socket that is made like those of a migration. */
async function readMemory(libvirt: Libvirt, root: string): Promise<Buffer> {
  const memory = Promise.withResolvers<Buffer>();
  // Ignore the error: QEMU reports a broken stream, too.
  memory.promise.catch(() => undefined);
  const server = createServer((socket) => memory.resolve(buffer(socket)));
  const serve: ServeExports = (path, labelled) => labelled(() => listening(server, { path }));
  const { client, release } = await new LibvirtConnections(libvirt).acquire(SELF_TEST_UUID);
  try {
    const { exports } = await new LibvirtSockets(libvirt, serve, root).of(SELF_TEST_UUID);
    await client.execute("migrate", { uri: `unix:${exports}` });
    for (; ; await pause(POLL_MS)) {
      const { status, "error-desc": reason = "QEMU gives no reason" } = await client.execute("query-migrate");
      if (status === "completed") return await memory.promise;
      if (status === "failed") throw new Error(reason);
    }
  } finally {
    release();
    server.close();
  }
}

async function expectRefusal(libvirt: Libvirt, xml: string): Promise<void> {
  try {
    await libvirt.createTransient(xml);
  } catch (error) {
    // These are the hook's own words, which libvirt does not translate.
    if (messageOf(error).includes("is on another host now")) return;
    throw error;
  }
  throw new Error("libvirt has started a VM that the hook forbids");
}
