/** Two hosts with a real libvirt each. One boots a throw-away guest from its copy of the other's running domain. */

import { randomBytes, randomUUID } from "node:crypto";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { makePage } from "../../node/page/make.ts";
import { allShow, LACKING, Visitors } from "../../testnet/harness/browser.ts";
import { Cluster } from "../../testnet/harness/cluster.ts";
import { commandLine } from "../../testnet/harness/executable.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { LibvirtHosts, libvirtLacks } from "../../testnet/hosts/libvirt/libvirt-hosts.ts";
import { HAS_ASSEMBLER } from "../node/hypervisors/qemu/sector-guest.ts";
import { makeImage } from "./qcow2-images.ts";

const LACK = HAS_ASSEMBLER ? (libvirtLacks() ?? LACKING) : "as and ld";
const IMAGES = "/var/lib/libvirt/images";
const XML = `<domain type='qemu'>
  <name>vm</name><memory unit='MiB'>32</memory><vcpu>1</vcpu>
  <os><type arch='x86_64' machine='q35'>hvm</type></os><features><acpi/></features>
  <devices>
    <emulator>/usr/bin/qemu-system-x86_64</emulator>
    <disk type='file' device='disk'>
      <driver name='qemu' type='qcow2'/><source file='${IMAGES}/vm.img'/><target dev='vda' bus='virtio'/>
    </disk>
    <disk type='file' device='disk'>
      <driver name='qemu' type='qcow2'/><source file='${IMAGES}/data.img'/><target dev='vdb' bus='virtio'/>
    </disk>
    <disk type='file' device='cdrom'>
      <driver name='qemu' type='raw'/><source file='${IMAGES}/seed.iso'/><target dev='sda' bus='sata'/>
    </disk>
    <interface type='user'><model type='virtio'/></interface>
    <serial type='pty'/><memballoon model='none'/>
  </devices>
</domain>`;

test.skipIf(LACK !== undefined)(
  `libvirt boots a copy as a transient domain, which ends with the daemon; the pages follow what virsh does${LACK ? ` (this machine lacks ${LACK})` : ""}`,
  async () => {
    const folder = await mkdtemp(join(tmpdir(), "sojourn-libvirt-"));
    onTestFinished(() => rm(folder, { recursive: true, force: true }));
    const libvirt = await LibvirtHosts.start(["alpha", "beta"]);
    onTestFinished(() => libvirt.stop());
    const cluster = await Cluster.start({
      names: ["alpha", "beta"],
      place: (name) => libvirt.place(name),
      http: "127.0.0.1:0",
    });
    onTestFinished(() => cluster.stop());
    const [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
    for (const { name, dataDir } of cluster.hosts) {
      await libvirt.run(name, ...commandLine(["setup", "--libvirt", "--yes", "--data-dir", dataDir]));
      libvirt.reload(name);
    }
    await makeImage(join(folder, "base.img"));
    await writeFile(join(folder, "seed.iso"), randomBytes(33 * 2048).fill("CD001", 0x8001, 0x8006));
    await writeFile(join(folder, "vm.xml"), XML);
    await libvirt.run("alpha", "cp", join(folder, "base.img"), join(folder, "seed.iso"), IMAGES);
    // The guest boots from the lowest file of a chain. Its second disk is a single file.
    const create = (name: string, ...args: string[]): Promise<string> =>
      libvirt.run("alpha", "qemu-img", "create", "-f", "qcow2", `${IMAGES}/${name}`, ...args);
    await create("box.img", "-b", "base.img", "-F", "qcow2");
    await create("vm.img", "-b", "box.img", "-F", "qcow2");
    await create("data.img", "1M");
    await libvirt.virsh("alpha", "define", join(folder, "vm.xml"));
    await libvirt.virsh("alpha", "start", "vm");
    await libvirt.run(
      "alpha",
      ...commandLine(["create", "--from-libvirt", "vm", "--address", alpha.socketPath]),
    );
    await alpha.call("protect", { domain: "vm", host: "beta", everyMs: 3_600_000 });
    await until("a point", async () => (await alpha.call("points", { domain: "vm" }))[0]?.point);
    const left = async (): Promise<string> => {
      const files = await libvirt.run("beta", "ls", IMAGES);
      return `${await libvirt.virsh("beta", "list", "--all", "--name")}${/sojourn-trial.*/.exec(files) ?? ""}`.trim();
    };

    expect(await beta.call("try", { id: randomUUID(), domain: "vm", expect: "..." })).toMatchObject({
      hasBooted: true,
    });
    expect(await left()).toBe("");

    await makePage();
    const visitors = await Visitors.start();
    onTestFinished(() => visitors.stop());
    const tabs = [await visitors.open(alpha), await visitors.open(beta)];
    for (const { page } of tabs) await page.getByText("The only VM runs").waitFor();
    for (const [command, state, text] of [
      ["destroy", "shutoff", "The only VM does not run"],
      ["start", "running", "The only VM runs"],
    ] as const) {
      await libvirt.virsh("alpha", command, "vm");
      await until(
        `vm is ${state}`,
        async () => (await alpha.call("show", { domain: "vm" })).state === state || undefined,
      );
      await allShow(tabs, text);
    }
    await visitors.closeTabs();

    const running = Promise.withResolvers<unknown>();
    const trial = beta.call("try", { id: randomUUID(), domain: "vm" }, { onEvent: running.resolve });
    await Promise.race([running.promise, trial]);
    expect(await left()).toMatch(/^vm-trial-[0-9a-f]{8}/);
    await Promise.all([beta.kill9(), expect(trial).rejects.toThrow()]);
    await until("libvirt has ended the guest", async () => ((await left()) === "" ? true : undefined));
    expect(await libvirt.virsh("alpha", "domstate", "vm")).toContain("running");
  },
  600_000,
);
