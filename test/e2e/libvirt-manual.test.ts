/** Types the commands of the README and of two guides, in their order, on hosts with a real libvirt. */

import { readFileSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { Cluster } from "../../testnet/harness/cluster.ts";
import { commandLine } from "../../testnet/harness/executable.ts";
import { IMAGES } from "../../testnet/hosts/libvirt/install.ts";
import { LibvirtHosts, libvirtLacks } from "../../testnet/hosts/libvirt/libvirt-hosts.ts";

const LACK = libvirtLacks();
const NAMES = ["alpha", "beta"];
const WEB = `<domain type='qemu'><name>web</name><memory unit='MiB'>64</memory><os><type>hvm</type></os>
<features><acpi/></features><devices>
<disk type='file' device='disk'><driver name='qemu' type='raw'/><source file='${IMAGES}/web.raw'/>
<target dev='vda' bus='virtio'/></disk></devices></domain>`;

describe.skipIf(LACK !== undefined)(`the manual${LACK ? ` (this machine lacks ${LACK})` : ""}`, () => {
  let libvirt: LibvirtHosts;
  let cluster: Cluster;

  beforeAll(async () => {
    libvirt = await LibvirtHosts.start(NAMES);
    cluster = await Cluster.start({
      names: NAMES,
      config: { qemu: { acceleration: "tcg" } },
      place: (name) => libvirt.place(name),
    });
    await libvirt.run("alpha", "qemu-img", "create", `${IMAGES}/web.raw`, "8M");
    await libvirt.run("alpha", "mkdir", "-p", "/srv");
    await libvirt.run("alpha", "qemu-img", "create", "/srv/vm.img", "8M");
    await writeFile(libvirt.path("alpha", "/var/tmp/web.xml"), WEB);
    await libvirt.virsh("alpha", "define /var/tmp/web.xml; start web");
  });
  afterAll(async () => {
    await cluster?.stop();
    await libvirt?.stop();
  });

  /**
   * Types the `sojourn` commands of the page's first block that creates a VM. A line runs on alpha, unless its prompt
   * or its comment names other hosts.
   */
  async function typeBlockOf(page: string): Promise<void> {
    const text = readFileSync(new URL(`../../${page}`, import.meta.url), "utf8");
    const block = text.match(/```\w+\n.*?\n```/gs)!.find((each) => each.includes("sojourn create"))!;
    for (const [, folder] of block.matchAll(/^mkdir -p (\S+)/gm))
      await libvirt.run("alpha", "mkdir", "-p", folder!);
    for (const [line, prompt = "alpha", command] of block.matchAll(/^(?:(\w+)# )?sojourn ([^#\n]+).*$/gm)) {
      const words = command!.trim().split(" ");
      // `Cluster.start` has formed the cluster.
      if (["init", "invite", "join"].includes(words[0]!)) continue;
      // The test has no terminal in which to agree, and its guest has no system that could shut down.
      if (words[0] === "restore") words.push("--yes", "--force");
      for (const name of prompt === "both" || line.includes("on each host") ? NAMES : [prompt]) {
        await libvirt.run(name, "env", `SOJOURN_DATA=${cluster.host(name).dataDir}`, ...commandLine(words));
        // These hosts have no systemd, through which `setup` would do this.
        if (words[0] === "setup") libvirt.reload(name);
      }
    }
  }

  test.each([
    ["qemu", "vm"],
    ["libvirt", "web"],
  ])("the %s guide's first block moves a VM there and back", async (guide, domain) => {
    await typeBlockOf(`docs/guides/${guide}.md`);
    const alpha = cluster.host("alpha");
    expect(await alpha.call("show", { domain })).toMatchObject({
      hostName: "alpha",
      state: "running",
      generation: 3,
    });
    await alpha.call(guide === "qemu" ? "destroy" : "release", { domain });
    expect(await libvirt.virsh("alpha", "domstate", "web")).toBe("running");
  });

  test("the README's block ends with the VM running on beta", async () => {
    await typeBlockOf("README.md");
    expect(await libvirt.virsh("beta", "domstate", "web")).toBe("running");
  });
});
