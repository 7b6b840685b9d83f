/** The writer for QEMU: the Linux of database.ts, with or without a guest agent. */

import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import { mkdir, readdir, readFile, rename, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { Cluster, type ClusterHost } from "../../harness/cluster.ts";
import { until } from "../../harness/waiting.ts";
import { MODE, modulesInOrder } from "../../hosts/qemu/guest-image.ts";
import { Apt } from "../../hosts/qemu/packages.ts";
import { type GuestParts, guestParts, linkKernel } from "../../hosts/qemu/qemu-cluster.ts";
import { BOOTED, checkDisks, databaseArchive, makeDisks, stepsOf } from "./database.ts";
import { localSite } from "./local-site.ts";
import { DOMAIN, type Writer } from "./writer.ts";

const run = promisify(execFile);
const CACHE = join(import.meta.dirname, "..", "..", "..", ".cache", "points");
const BOOT_MS = 600_000;

export async function qemuWriter(
  names: readonly string[],
  { withAgent, say }: { withAgent: boolean; say(what: string): void },
): Promise<Writer<ClusterHost>> {
  const deps = await guestParts(say);
  const image = { ...deps.image, initrd: await initrdOf(deps, withAgent) };
  const qemu = { executable: deps.packages.executable, acceleration: "tcg" };
  const cluster = await Cluster.start({ names, links: "data", config: { qemu } });
  for (const { dataDir } of cluster.hosts) await linkKernel(join(dataDir, "kernels"), image);
  return {
    site: localSite(cluster),
    async create(host) {
      const machine = { kernel: "vmlinuz", initrd: "initrd.img", append: "console=ttyS0 quiet", agent: true };
      await host.call("create", {
        name: DOMAIN,
        hypervisor: "qemu",
        memoryBytes: 192 << 20,
        vbds: await makeDisks(cluster.folder, 32 << 20),
        config: JSON.stringify(machine),
      });
    },
    async booted(host) {
      const { id } = await host.call("show", { domain: DOMAIN });
      const said = async (): Promise<string | undefined> => {
        const text = await readFile(join(host.runDir, id, "console.log"), "utf8").catch(() => "");
        return BOOTED.exec(text)?.[1];
      };
      return { steps: stepsOf(await until("the guest boots", said, { timeoutMs: BOOT_MS })) };
    },
    check: checkDisks,
    end: async () => {},
  };
}

async function initrdOf({ packages, image }: GuestParts, withAgent: boolean): Promise<string> {
  await mkdir(CACHE, { recursive: true });
  const modules = await modulesInOrder(packages.modules, ["virtio_pci", "virtio_blk", "virtio_console"]);
  const order = Buffer.from(modules.map(({ name }) => `${name}\n`).join(""));
  const entries = [
    ...modules.map(({ name, data }) => ({ path: `modules/${name}`, mode: MODE.file, data })),
    { path: "modules/order", mode: MODE.file, data: order },
  ];
  const ours = await databaseArchive(entries, withAgent ? [await agentProgram()] : []);
  const initrd = join(CACHE, withAgent ? "initrd-agent.img" : "initrd.img");
  await writeFile(`${initrd}.new`, Buffer.concat([await readFile(image.initrd), ours]));
  await rename(`${initrd}.new`, initrd);
  return initrd;
}

/** Unpacks Debian's guest agent. It is not installed, and only ever runs in the guest. */
async function agentProgram(): Promise<string> {
  const root = join(CACHE, "agent");
  const find = async (): Promise<string> =>
    join(root, (await readdir(root, { recursive: true })).find((path) => path.endsWith("bin/qemu-ga"))!);
  if (existsSync(root)) return find();
  const apt = await Apt.open(join(CACHE, "apt"));
  await apt.update();
  await apt.download(["qemu-guest-agent"]);
  for (const file of await apt.packages()) await run("dpkg-deb", ["-x", file, `${root}.partial`]);
  await rename(`${root}.partial`, root);
  return find();
}
