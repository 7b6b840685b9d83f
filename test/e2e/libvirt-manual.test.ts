/** Types the commands of the README, Getting started, the recipes and two guides, on hosts with a real libvirt. */

import { existsSync, readFileSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { Cluster } from "../../testnet/harness/cluster.ts";
import { commandLine } from "../../testnet/harness/executable.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { IMAGES } from "../../testnet/hosts/libvirt/install.ts";
import { LibvirtHosts, libvirtLacks } from "../../testnet/hosts/libvirt/libvirt-hosts.ts";

const LACK = libvirtLacks();
const NAMES = ["alpha", "beta", "gamma"];
const WEB = `<domain type='qemu'><name>web</name><memory unit='MiB'>64</memory><os><type>hvm</type></os>
<features><acpi/></features><devices>
<disk type='file' device='disk'><driver name='qemu' type='raw'/><source file='${IMAGES}/web.raw'/>
<target dev='vda' bus='virtio'/></disk></devices></domain>`;
/** What the test adds to a command: it has no terminal in which to agree, and its guest has no system that shuts down. */
const ADDED: Record<string, string[]> = {
  restore: ["--yes", "--force"],
  recover: ["--yes"],
  revoke: ["--yes"],
};
const LOCKED = /sojourn-lock|Need a root block node|Job ID '.*' already in use|Device '.*' is in use/;

const read = (page: string) => readFileSync(new URL(`../../${page}`, import.meta.url), "utf8");
const blocksOf = (text: string): string[] => text.match(/```\w+\n.*?\n```/gs) ?? [];
const sectionsOf = (page: string) =>
  new Map(
    read(page)
      .split("\n## ")
      .slice(1)
      .map((text) => [text.split("\n")[0]!, blocksOf(text)]),
  );

describe.skipIf(LACK !== undefined)(`the manual${LACK ? ` (this machine lacks ${LACK})` : ""}`, () => {
  let libvirt: LibvirtHosts;
  let cluster: Cluster;
  const show = (domain: string) => cluster.host("alpha").call("show", { domain });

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

  async function sojourn(name: string, ...words: string[]) {
    // `Cluster.start` has formed the cluster.
    if (["init", "invite", "join"].includes(words[0]!)) return;
    if (words[0] === "stop") words[0] = "destroy";
    const line = commandLine([...words, ...(ADDED[words[0]!] ?? [])]);
    await libvirt.run(name, "env", `SOJOURN_DATA=${cluster.host(name).dataDir}`, ...line);
    // These hosts have no systemd, through which `setup` would do this.
    if (words[0] === "setup") libvirt.reload(name);
  }

  /** Types each line on alpha, unless its prompt or its comment names other hosts. */
  async function type(...blocks: (string | undefined)[]) {
    const lines = blocks.join("\n").matchAll(/^(?:(\w+)# )?(sojourn|virsh|mkdir|rm) ([^#\n]+).*$/gm);
    for (const [line, prompt = "alpha", program = "", rest = ""] of lines) {
      const words = rest.trim().split(" ");
      for (const name of prompt === "both" || line.includes("on each host") ? NAMES : [prompt])
        await (program === "sojourn" ? sojourn(name, ...words) : libvirt.run(name, program, ...words));
    }
  }

  test.each([
    ["qemu", "vm"],
    ["libvirt", "web"],
  ])("the %s guide's first block moves a VM there and back", async (guide, domain) => {
    await type(blocksOf(read(`docs/guides/${guide}.md`)).find((block) => block.includes("sojourn create")));
    expect(await show(domain)).toMatchObject({ hostName: "alpha", state: "running", generation: 3 });
    await cluster.host("alpha").call(guide === "qemu" ? "destroy" : "release", { domain });
    expect(await libvirt.virsh("alpha", "domstate", "web")).toBe("running");
  });

  test("the README's block moves a VM there and back", async () => {
    for (const name of NAMES) await sojourn(name, "allow", ...NAMES, "--admin");
    await type(blocksOf(read("README.md")).find((block) => block.includes("sojourn migrate")));
    expect(await show("web")).toMatchObject({ hostName: "alpha", state: "running", generation: 3 });
    await sojourn("alpha", "release", "web");
  });

  test("Getting started ends with a VM that has moved, is replicated, and is backed up", async () => {
    const sections = sectionsOf("docs/getting-started.md");
    for (const title of ["Form a cluster", "Add your VMs", "Move one", "Replicate and back up"])
      await type(...sections.get(title)!);
    expect(await show("web")).toMatchObject({
      hostName: "alpha",
      state: "running",
      generation: 3,
      backupSchedule: { folder: "/backup/web" },
    });
    expect(existsSync(libvirt.path("alpha", "/backup/web/backup.json"))).toBe(true);
  });

  describe("the recipe", () => {
    const recipes = sectionsOf("docs/recipes.md");
    const tried = new Set();
    const recipe = (title: string, steps: (blocks: string[]) => Promise<void>) => {
      tried.add(title);
      test(title, () => steps(recipes.get(title)!));
    };
    const guestIo = (command: string) =>
      libvirt.virsh(
        "alpha",
        "qemu-monitor-command",
        "web",
        "--hmp",
        `qemu-io -d virtio-disk0/virtio-backend "${command}"`,
      );
    const firstByte = async (domain: string) =>
      readFileSync(libvirt.path("alpha", (await show(domain)).vbdFiles![0]!.path))[4096];

    recipe("Snapshot and roll back", async ([save, rollBack, tidy]) => {
      await guestIo("write -P 1 4k 4k");
      await type(save);
      await guestIo("write -P 2 4k 4k");
      expect(await firstByte("web")).toBe(2);
      const listed = () => cluster.host("beta").call("backups", { domain: "web" });
      await type(rollBack);
      expect(await listed()).toHaveLength(2);
      await type(tidy);
      expect(await listed()).toMatchObject([{ folder: "/backup/web" }]);
      expect(await firstByte("web")).toBe(1);
      expect(await libvirt.virsh("alpha", "domstate", "web")).toBe("running");
      await sojourn("alpha", "status");
    });

    recipe("Clone", async (blocks) => {
      await type(...blocks);
      expect(await libvirt.virsh("alpha", "domstate", "web2")).toBe("running");
      expect(await firstByte("web2")).toBe(1);
    });

    recipe("More memory", async (blocks) => {
      await type(...blocks);
      expect(await libvirt.virsh("alpha", "dominfo", "web")).toMatch(/Used memory: +1048576 KiB/);
    });

    recipe("Another storage pool", async (blocks) => {
      // The recipe says to try again if a recovery point holds the disk.
      await until("the copy", () =>
        type(...blocks).then(
          () => true,
          (error) => (LOCKED.test(error.message) ? false : Promise.reject(error)),
        ),
      );
      await sojourn("alpha", "backup", "web", "--to", "/backup/web");
      expect((await show("web")).vbdFiles![0]!.path).toBe("/srv/fast/web.raw");
      expect(await libvirt.virsh("alpha", "domblklist", "web", "--inactive")).toContain("/srv/fast/web.raw");
    });

    recipe("A larger disk", async (blocks) => {
      await type(...blocks);
      expect(await libvirt.virsh("alpha", "domblkinfo", "web", "vda")).toContain(`${40 * 2 ** 30}`);
    });

    recipe("Upgrade the distribution", async ([empty, fetch]) => {
      await type(empty);
      expect(await libvirt.virsh("alpha", "list", "--name")).toBe("");
      await type(fetch);
      expect((await libvirt.virsh("alpha", "list", "--name")).split("\n").sort()).toEqual(["web", "web2"]);
    });

    recipe("A dead host", async (blocks) => {
      await sojourn("alpha", "migrate", "web2", "gamma");
      await cluster.host("gamma").kill9();
      await libvirt.virsh("gamma", "destroy", "web2");
      await until("gamma is dead", async () => {
        const members = await cluster.host("alpha").call("members", {});
        return members.some(({ state }) => state === "dead");
      });
      await type(...blocks);
      const { hostName } = await show("web2");
      expect(await libvirt.virsh(hostName, "domstate", "web2")).toBe("running");
    });

    recipe("Retire a host", async (blocks) => {
      await sojourn("alpha", "migrate", "web", "beta");
      await type(...blocks);
      expect(await libvirt.virsh("alpha", "domstate", "web")).toBe("running");
      expect(await libvirt.virsh("beta", "list", "--all", "--name")).toBe("");
    });

    test("that has commands has a test", () => {
      expect([...recipes].filter(([title, blocks]) => blocks.length > 0 && !tried.has(title))).toEqual([]);
    });
  });
});
