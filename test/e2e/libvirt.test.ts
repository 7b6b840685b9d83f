/**
 * Two hosts with a real libvirt each. A domain that `virsh` has started is taken over, moves there and back, and is libvirt's
 * all the time.
 */

import { type ChildProcess, execFileSync, spawn } from "node:child_process";
import { existsSync } from "node:fs";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, afterEach, beforeAll, describe, expect, it, onTestFinished } from "vitest";
import { openFarStream } from "../../node/cli/far-stream.ts";
import { ControlClient } from "../../node/contract/client.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { commandLine } from "../../testnet/harness/executable.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { LibvirtHosts, libvirtLacks } from "../../testnet/hosts/libvirt/libvirt-hosts.ts";
import { bootSector, HAS_ASSEMBLER } from "../node/hypervisors/qemu/sector-guest.ts";

const LACK = HAS_ASSEMBLER ? libvirtLacks() : "as and ld";
const DISK = "/var/lib/libvirt/images/vm.img";
const XML = `<domain type='qemu'>
  <name>vm</name><uuid>6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c001</uuid><memory unit='MiB'>32</memory><vcpu>1</vcpu>
  <os><type arch='x86_64' machine='q35'>hvm</type></os><features><acpi/></features>
  <devices>
    <emulator>/usr/bin/qemu-system-x86_64</emulator>
    <disk type='file' device='disk'>
      <driver name='qemu' type='raw' discard='unmap'/><source file='${DISK}'/><target dev='vda' bus='virtio'/>
    </disk>
    <serial type='pty'/><memballoon model='none'/>
  </devices>
</domain>`;

describe.skipIf(LACK !== undefined)(
  `a running domain of libvirt${LACK ? ` (this machine lacks ${LACK})` : ""}`,
  () => {
    let folder: string;
    let libvirt: LibvirtHosts;
    let cluster: Cluster;
    let alpha: ClusterHost;
    let beta: ClusterHost;
    const consoles: ChildProcess[] = [];

    beforeAll(async () => {
      folder = await mkdtemp(join(tmpdir(), "sojourn-libvirt-"));
      libvirt = await LibvirtHosts.start(["alpha", "beta"]);
      const place = (name: string): ReturnType<LibvirtHosts["place"]> => libvirt.place(name);
      cluster = await Cluster.start({ names: ["alpha", "beta"], place, config: { faults: true } });
      [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
      for (const host of cluster.hosts) {
        await sojourn(host, "setup", "--libvirt", "--yes", "--data-dir", host.dataDir);
        libvirt.reload(host.name);
      }
      const image = Buffer.alloc(4 << 20);
      (await bootSector()).copy(image);
      await writeFile(join(folder, "vm.img"), image);
      await writeFile(join(folder, "vm.xml"), XML);
      await libvirt.run("alpha", "cp", join(folder, "vm.img"), DISK);
      await libvirt.virsh("alpha", "define", join(folder, "vm.xml"));
      await libvirt.virsh("alpha", "start", "vm");
    }, 600_000);

    afterEach(() => {
      for (const console of consoles.splice(0)) console.kill();
    });

    afterAll(async () => {
      await cluster?.stop();
      await libvirt?.stop();
      await rm(folder, { recursive: true, force: true });
    });

    /** Runs the command line on the host, as its administrator does. */
    function sojourn({ name }: ClusterHost, ...args: string[]): Promise<string> {
      return libvirt.run(name, ...commandLine(args));
    }

    /**
     * Waits until the guest has checked its disk and memory three times, without an error. `type`: what is typed on its
     * console before that. Returns what the guest has printed.
     */
    async function works({ name }: ClusterHost, type = ""): Promise<string> {
      // Two readers of a console would each get a part.
      for (const earlier of consoles.splice(0)) earlier.kill();
      const device = await libvirt.virsh(name, "ttyconsole", "vm");
      const script = 'stty -F "$0" raw -echo; printf %s "$1" >"$0"; exec cat "$0"';
      const console = spawn("sh", ["-c", script, device, type]);
      consoles.push(console);
      let said = "";
      console.stdout.on("data", (data) => (said += data));
      const checks = (): number => said.slice(type === "" ? 0 : said.lastIndexOf("B")).split(".").length - 1;
      await until(`the guest works on ${name}`, () => (checks() >= 3 ? true : undefined));
      expect(said).not.toContain("E");
      return said;
    }

    /** The hosts whose libvirt runs the domain, and those that have its definition. */
    async function whereIsIt(): Promise<{ running: string[]; defined: string[] }> {
      const namesOf = async (...options: string[]): Promise<string[]> => {
        const lists = await Promise.all(
          ["alpha", "beta"].map(async (name) =>
            (await libvirt.virsh(name, "list", "--name", ...options)).includes("vm") ? [name] : [],
          ),
        );
        return lists.flat();
      };
      return { running: await namesOf("--state-running"), defined: await namesOf("--all", "--persistent") };
    }

    it("moves to another host and back by changed blocks, and is libvirt's there and here", async () => {
      const create = (...args: string[]) => sojourn(alpha, "create", ...args, "--address", alpha.socketPath);
      const unregistered = async () =>
        (await beta.call("status", {})).wants.filter(({ code }) => code === "DOMAIN_UNREGISTERED");
      await expect
        .poll(unregistered, { timeout: 30_000 })
        .toMatchObject([{ says: expect.stringMatching(/^vm on alpha is not/) }]);
      await expect(alpha.call("migrate", { domain: "vm", to: "beta" })).rejects.toMatchObject({
        message: "libvirt has vm, but it is not registered",
      });
      expect(await create("--all")).toMatch(/^created vm .*1 of 1 VM registered/s);
      expect(await create("--from-libvirt", "vm", "--from-libvirt", "vm")).toContain(
        "vm is registered already",
      );
      expect(await create("--from-libvirt", "--all")).toContain("no VM that is not registered");
      await expect.poll(unregistered, { timeout: 30_000 }).toEqual([]);
      await expect(alpha.call("set", { domain: "vm", cpus: 2 })).rejects.toThrow("Use `virsh edit vm`");
      await works(alpha);
      await alpha.call("migrate", { domain: "vm", to: "beta" });
      await works(beta);
      expect(await whereIsIt()).toEqual({ running: ["beta"], defined: ["beta"] });
      // The guest uses its file directly, through libvirt's own node.
      await until("the disk is libvirt's alone", async () => {
        const nodes = await libvirt.virsh("beta", "qemu-monitor-command", "vm", '{"execute":"query-block"}');
        return nodes.includes('"node-name":"libvirt-') ? true : undefined;
      });
      // `R` makes the guest reset its machine, and it prints a B whenever it boots.
      expect(await works(beta, "R")).toContain("B");
      const back = await beta.call("migrate", { domain: "vm", to: "alpha" });
      expect(back).toMatchObject({ rung: "bitmaps" });
      await works(alpha);
      expect(await whereIsIt()).toEqual({ running: ["alpha"], defined: ["alpha"] });
      expect(await libvirt.virsh("alpha", "domblklist", "vm")).toContain(DISK);
    }, 600_000);

    it("has a console that another host can type on", async () => {
      await alpha.call("allow", { host: "beta", admin: true });
      const client = await ControlClient.connect({ socketPath: beta.socketPath });
      const { stream, ended } = await openFarStream(client, "console", { domain: "vm" });
      let said = "";
      stream.on("data", (data) => (said += data));
      await Promise.race([ended, until("the guest prints", () => said.includes("..") || undefined)]);
      said = "";
      stream.write("R");
      await until("the guest has booted again", () => said.includes("B") || undefined);
      stream.end();
      await ended;
      await client.close();
      await alpha.call("disallow", { host: "beta" });
    });

    it("cannot start on a host that it has left, while no daemon runs there", async () => {
      await beta.stop();
      await libvirt.virsh("beta", "define", join(folder, "vm.xml"));
      await expect(libvirt.virsh("beta", "start", "vm")).rejects.toThrow("vm is on another host now");
      await libvirt.virsh("beta", "undefine", "vm");
      await beta.start();
      await cluster.formed();
      expect((await whereIsIt()).running).toEqual(["alpha"]);
    }, 600_000);

    it("ends at once at the source if somebody resumes it there after the handover", async () => {
      await alpha.call("arm-fault", { point: "source-resumed", action: "stall:600000" });
      const moved = alpha.call("migrate", { domain: "vm", to: "beta" });
      // The guest cannot work yet: while the source is held up, it sends no blocks.
      await until("the VM runs on beta", async () =>
        (await whereIsIt()).running.join() === "beta" ? true : undefined,
      );
      expect(await libvirt.virsh("alpha", "domstate", "vm")).toBe("paused");
      // The daemon may end the guest before libvirt has answered `virsh`.
      await libvirt
        .virsh("alpha", "resume", "vm")
        .catch((error: Error) => expect(error.message).toContain("Failed to resume"));
      await until("the old replica ends", async () =>
        (await libvirt.virsh("alpha", "domstate", "vm")) === "shut off" ? true : undefined,
      );
      await alpha.call("arm-fault", { point: "source-resumed", action: "release" });
      // The command may have given up waiting. The migration goes on by itself.
      await moved.catch((error: Error) => expect(error.message).toContain("runs on beta"));
      await works(beta);
    }, 600_000);

    it("moves on after `virsh` has started it anew, also under another name in Sojourn", async () => {
      await libvirt.virsh("beta", "destroy", "vm");
      const stateOnAlpha = async (): Promise<string> => (await alpha.call("show", { domain: "vm" })).state;
      await until("alpha knows that it is off", async () =>
        (await stateOnAlpha()) === "shutoff" ? true : undefined,
      );
      await libvirt.virsh("beta", "start", "vm");
      await works(beta);
      await until("alpha knows that it runs", async () =>
        (await stateOnAlpha()) === "running" ? true : undefined,
      );
      const { notes } = await beta.call("set", { domain: "vm", name: "shop" });
      expect(notes).toEqual(["this is its name in Sojourn only: libvirt keeps its own"]);
      await beta.call("migrate", { domain: "shop", to: "alpha" });
      await works(alpha);
      expect(await alpha.call("migrate", { domain: "shop", to: "beta" })).toMatchObject({ rung: "bitmaps" });
      await works(beta);
      expect(await whereIsIt()).toEqual({ running: ["beta"], defined: ["beta"] });
      await beta.call("set", { domain: "shop", name: "vm" });
    }, 600_000);

    it("moves while it is off, and starts only where it is", async () => {
      await libvirt.virsh("beta", "destroy", "vm");
      await beta.call("migrate", { domain: "vm", to: "alpha" });
      expect(await whereIsIt()).toEqual({ running: [], defined: ["alpha"] });
      await libvirt.virsh("beta", "define", join(folder, "vm.xml"));
      await expect(libvirt.virsh("beta", "start", "vm")).rejects.toThrow("vm is on another host now");
      await libvirt.virsh("beta", "undefine", "vm");
      await libvirt.virsh("alpha", "start", "vm");
      await works(alpha);
      await alpha.call("migrate", { domain: "vm", to: "beta" });
      await works(beta);
      expect(await whereIsIt()).toEqual({ running: ["beta"], defined: ["beta"] });
    }, 600_000);

    it("runs on when Sojourn releases it", async () => {
      await beta.call("release", { domain: "vm" });
      await works(beta);
      expect(await whereIsIt()).toEqual({ running: ["beta"], defined: ["beta"] });
    }, 600_000);

    it("is taken over again while it is off, and runs on when its old copy is purged", async () => {
      await libvirt.virsh("beta", "destroy", "vm");
      const takeOver = ["create", "again", "--from-libvirt", "vm", "--address", beta.socketPath];
      expect(await sojourn(beta, ...takeOver)).toContain("it stays off");
      expect(await whereIsIt()).toEqual({ running: [], defined: ["beta"] });
      await beta.call("start", { domain: "again" });
      await works(beta);
      await beta.call("migrate", { domain: "again", to: "alpha" });
      await alpha.call("purge", { domain: "vm", onlyCopy: true });
      await works(alpha);
      await alpha.call("migrate", { domain: "again", to: "beta" });
      await works(beta);
      await beta.call("release", { domain: "again" });
    }, 600_000);

    it("gets each host's own user, emulator and screen, and replaces no VM of the same XML", async () => {
      const disk = DISK.replace("vm.img", "own.img");
      const devices = `<graphics type='vnc' port='5977' listen='0.0.0.0'/><video><model type='none'/></video>
        <channel type='unix'><source mode='bind' path='/var/lib/libvirt/qemu/channel/own'/><target type='virtio' name='own'/></channel>`;
      const xml = XML.replace("<name>vm", "<name>own")
        .replace("c001", "c004")
        .replace("qemu-system-x86_64", "kvm")
        .replace(`${DISK}'/>`, `${disk}'><seclabel model='dac' relabel='no'/></source>`)
        .replace(
          "</devices>",
          `${devices}$&<seclabel type='static' model='dac' relabel='yes'><label>+0:+0</label></seclabel>`,
        );
      await writeFile(join(folder, "own.xml"), xml);
      await libvirt.run("alpha", "cp", join(folder, "vm.img"), disk);
      for (const name of ["alpha", "beta"]) await libvirt.virsh(name, "define", join(folder, "own.xml"));
      // A newer libvirt has its own channels elsewhere.
      await libvirt.run("alpha", "mkdir", "-p", "/var/lib/libvirt/qemu/channel");
      await libvirt.virsh("alpha", "start", "own");
      const definitionOn = (name: string): Promise<string> =>
        libvirt.virsh(name, "dumpxml", "own", "--inactive");
      const userOn = (name: string): Promise<string> =>
        libvirt.run(name, "sh", "-c", 'stat -c %U "/proc/$(cat /run/libvirt/qemu/own.pid)"');
      const atFirst = await definitionOn("alpha");
      await sojourn(alpha, "create", "--from-libvirt", "own", "--address", alpha.socketPath);

      const move = (): Promise<unknown> => alpha.call("migrate", { domain: "own", to: "beta" });
      await expect(move()).rejects.toThrow("has another VM own with its UUID");
      await libvirt.virsh("beta", "undefine", "own");
      const plan = await sojourn(alpha, "plan", "own", "--address", alpha.socketPath);
      expect(plan).toMatch(/security\s+labels.*screen\s+listens/s);
      await move();
      expect(await userOn("beta")).toBe("libvirt-qemu");
      expect(await libvirt.virsh("beta", "domdisplay", "own")).toMatch(/^vnc:..(127.0.0.1|localhost):0/);
      expect(await definitionOn("beta")).not.toMatch(/seclabel|channel\/own|bin\/kvm|0\.0\.0\.0/);
      await beta.call("migrate", { domain: "own", to: "alpha" });
      expect(await userOn("alpha")).toBe("root");
      expect(await definitionOn("alpha")).toBe(atFirst);

      // Neither host has AppArmor, so libvirt starts no VM that names it.
      await writeFile(
        join(folder, "own.xml"),
        atFirst.replace("</domain>", "<seclabel model='apparmor'/>$&"),
      );
      await libvirt.virsh("alpha", `destroy own; define ${join(folder, "own.xml")}`);
      await expect(libvirt.virsh("alpha", "start", "own")).rejects.toThrow("apparmor");
      await move();
      await libvirt.virsh("beta", "start", "own");
      await libvirt.virsh("beta", "destroy", "own");
    }, 600_000);

    it.skipIf(!existsSync("/dev/loop-control"))(
      "moves from a block device into a file, and back",
      async () => {
        await libvirt.virsh("beta", "destroy vm; undefine vm");
        const device = execFileSync("losetup", ["--find", "--show", join(folder, "vm.img")])
          .toString()
          .trim();
        onTestFinished(() => void execFileSync("losetup", ["--detach", device]));
        const xml = XML.replace("c001", "c002").replace("type='file'", "type='block'");
        await writeFile(join(folder, "device.xml"), xml.replace(`file='${DISK}'`, `dev='${device}'`));
        await libvirt.virsh("alpha", `define ${join(folder, "device.xml")}; start vm`);
        await sojourn(alpha, "create", "on-device", "--from-libvirt", "vm", "--address", alpha.socketPath);
        await alpha.call("migrate", { domain: "on-device", to: "beta" });
        await works(beta);
        expect(await libvirt.virsh("beta", "domblklist", "vm", "--details")).toMatch(
          /^file +disk +vda +\/var/,
        );
        await beta.call("migrate", { domain: "on-device", to: "alpha" });
        await works(alpha);
        const disks = await libvirt.virsh("alpha", "domblklist", "vm", "--details", "--inactive");
        expect(disks.split(/ +/)).toEqual(["block", "disk", "vda", device]);
      },
      600_000,
    );
  },
);
