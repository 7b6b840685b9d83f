/** Tests a QEMU that another program has started: it can become a domain while it runs, and then migrate. */

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { copyFile, mkdir, readFile, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { DomainFolder } from "../../node/hypervisors/domain-folder.ts";
import { qemuArguments } from "../../node/hypervisors/qemu/command-line.ts";
import { parseQemuConfig } from "../../node/hypervisors/qemu/config.ts";
import { QmpClient } from "../../node/hypervisors/qmp/qmp-client.ts";
import { childNode, nativeOptions, upperOptions } from "../../node/hypervisors/qmp/vbd-nodes.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { QEMU_EXECUTABLE, SECTOR_GUEST_MEMORY_BYTES, saidBy } from "../node/hypervisors/qemu/sector-guest.ts";
import { CAN_RUN_QEMU, SectorStage } from "./sector-stage.ts";

/**
 * The QEMU block node to which libvirt connects the guest's disk. Older versions of libvirt put a raw node (`format`)
 * above the file's node (`storage`). Newer versions connect the disk to the file's node itself.
 */
type Node = "libvirt-1-format" | "libvirt-1-storage";
/** QEMU arguments that only Sojourn uses. Remove them, because another program would not have set them. */
const OURS = ["-no-shutdown", "-device", "pvpanic"];

describe.skipIf(!CAN_RUN_QEMU)("when a running QEMU of another program becomes a domain", () => {
  const stage = SectorStage.use();
  let theirs: ChildProcess | undefined;
  let name: string;

  beforeEach(() => {
    name = `adopted-${stage.name}`;
  });

  afterEach(async () => {
    for (const host of stage.hosts) await host.call("destroy", { domain: name }).catch(() => undefined);
    if (theirs?.exitCode !== null || theirs.signalCode !== null) return;
    theirs.kill("SIGKILL");
    await once(theirs, "exit");
  });

  /**
   * Starts a QEMU as another program would. Its machine is the same as that of Sojourn's domains, but it uses the
   * file of its disk directly.
   */
  async function startTheirs(
    node: Node,
    image = "image",
  ): Promise<{ folder: DomainFolder; disk: string; node: Node }> {
    const folder = new DomainFolder({ runDir: stage.folder, id: `theirs-${stage.name}` });
    await mkdir(folder.path, { recursive: true });
    const disk = join(folder.path, "disk.raw");
    await copyFile(join(stage.folder, image), disk);
    const isPlain = node === "libvirt-1-storage";
    const lower = isPlain ? node : childNode("theirs");
    const vbd = [
      ...["-blockdev", JSON.stringify(nativeOptions(lower, { path: disk, isDevice: false }))],
      ...(isPlain ? [] : ["-blockdev", JSON.stringify(upperOptions(node, lower))]),
      "-device",
      `virtio-blk-pci,id=vbd0-device,drive=${node},serial=root,write-cache=on,werror=stop,rerror=stop,bootindex=1`,
    ];
    const spec = {
      id: stage.id,
      name: "theirs",
      memoryBytes: SECTOR_GUEST_MEMORY_BYTES,
      config: "",
      vbds: [],
    };
    const executable = QEMU_EXECUTABLE!;
    const host = { executable, acceleration: "tcg", kernelFolder: "", extraArguments: true } as const;
    const config = parseQemuConfig(JSON.stringify({ arguments: vbd }));
    const args = qemuArguments(spec, config, { folder, host, mode: "boot" });
    const from = args.indexOf(OURS[0]!);
    expect(args.splice(from, OURS.length)).toEqual(OURS);
    const monitor = ["-qmp", `unix:${monitorOf(folder)},server=on,wait=off`];
    theirs = spawn(executable, [...args, ...monitor], { stdio: "ignore" });
    await works(folder.consoleLogPath);
    return { folder, disk, node };
  }

  /** Returns the path of a second QMP socket, which stands for the one that the other program uses. */
  function monitorOf({ path }: DomainFolder): string {
    return join(path, "monitor");
  }

  async function works(log: string): Promise<void> {
    const before = await saidBy(log);
    await until("the guest works", async () =>
      (await saidBy(log)).rounds >= before.rounds + 2 ? true : undefined,
    );
    expect((await saidBy(log)).faults).toBe(0);
  }

  async function adopt({ folder, disk, node }: Awaited<ReturnType<typeof startTheirs>>): Promise<string> {
    const { domain } = await stage.alpha.call("create", {
      name,
      hypervisor: "qemu",
      memoryBytes: SECTOR_GUEST_MEMORY_BYTES,
      vbds: [{ name: "root", path: disk }],
      config: JSON.stringify({ qmp: folder.controlPath, nodes: [node] }),
    });
    return domain;
  }

  async function isNative(): Promise<void> {
    await until("its disk is native", async () => {
      const { vbdFiles } = await stage.alpha.call("show", { domain: name });
      return vbdFiles?.[0]?.attachment === "qmp, native" ? true : undefined;
    });
  }

  function consoleOn(host: ClusterHost, domain: string): string {
    return join(host.runDir, domain, "console.log");
  }

  test("it is refused if its disk's file was replaced after its start", async () => {
    const started = await startTheirs("libvirt-1-format");
    await rm(started.disk);
    await copyFile(join(stage.folder, "image"), started.disk);
    await expect(adopt(started)).rejects.toThrow("was replaced after its QEMU had opened it");
    await works(started.folder.consoleLogPath);
  });

  test("a QEMU that its program restarts on a replaced file migrates with that file", async () => {
    const { alpha, beta, folder } = stage;
    const next = await readFile(join(folder, "image"));
    next[next.length - 1] = 0x22;
    await writeFile(join(folder, "next"), next);
    const started = await startTheirs("libvirt-1-format");
    const domain = await adopt(started);
    await isNative();
    // The daemon sees nothing between the two QEMUs.
    const pids = alpha.pids();
    for (const pid of pids) process.kill(pid, "SIGSTOP");
    try {
      theirs!.kill("SIGKILL");
      await once(theirs!, "exit");
      await rm(started.folder.path, { recursive: true });
      await startTheirs("libvirt-1-format", "next");
    } finally {
      for (const pid of pids) process.kill(pid, "SIGCONT");
    }
    await alpha.call("migrate", { domain: name, to: "beta" });
    await works(consoleOn(beta, domain));
    expect((await readFile(join(beta.dataDir, "vbds", domain, "root.raw"))).at(-1)).toBe(0x22);
  });

  test("the adopted QEMU can migrate, and can be stopped and started at the destination", async () => {
    const { alpha, beta } = stage;
    const started = await startTheirs("libvirt-1-storage");
    const { folder } = started;
    const domain = await adopt(started);
    await works(folder.consoleLogPath);
    await isNative();
    await alpha.call("migrate", { domain: name, to: "beta" });
    await works(consoleOn(beta, domain));
    await beta.call("stop", { domain: name });
    await beta.call("start", { domain: name });
    await works(consoleOn(beta, domain));
  });

  test("an adopted QEMU that cannot be stopped uses its disk directly again", async () => {
    const started = await startTheirs("libvirt-1-format");
    const { folder } = started;
    await adopt(started);
    await isNative();
    const owner = await QmpClient.connect(monitorOf(folder));
    await owner.execute("stop");
    await expect(stage.alpha.call("stop", { domain: name })).rejects.toThrow("suspended");
    await isNative();
    await owner.execute("cont");
    owner.close();
    await works(folder.consoleLogPath);
  });
});
