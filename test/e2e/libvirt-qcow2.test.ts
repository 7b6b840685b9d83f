/**
 * Two hosts with a real libvirt each, and a domain with a qcow2 image that grows all the time. Each test continues from the
 * state in which the previous one ended.
 */

import { spawn } from "node:child_process";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, it } from "vitest";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { commandLine } from "../../testnet/harness/executable.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { USUAL_RELEASES } from "../../testnet/hosts/libvirt/host-root.ts";
import { IMAGES } from "../../testnet/hosts/libvirt/install.ts";
import { LibvirtHosts, libvirtLacks } from "../../testnet/hosts/libvirt/libvirt-hosts.ts";
import { HAS_ASSEMBLER } from "../node/hypervisors/qemu/sector-guest.ts";
import { DISK_BYTES, makeImage } from "./qcow2-images.ts";

const LACK = HAS_ASSEMBLER ? libvirtLacks() : "as and ld";
/** A newer libvirt cannot take a running guest's snapshot with a space in its name. */
const SNAPSHOT = USUAL_RELEASES === "12" ? "before the move" : "before";
const DISK = "/var/lib/libvirt/images/vm.qcow2";
const XML = `<domain type='qemu'>
  <name>vm</name><memory unit='MiB'>32</memory><vcpu>1</vcpu><iothreads>1</iothreads>
  <os><type arch='x86_64' machine='pc'>hvm</type></os><features><acpi/></features>
  <devices>
    <emulator>/usr/bin/qemu-system-x86_64</emulator>
    <disk type='file' device='disk'>
      <driver name='qemu' type='qcow2' discard='unmap' detect_zeroes='unmap' iothread='1'>
        <metadata_cache><max_size unit='KiB'>2048</max_size></metadata_cache>
      </driver>
      <source file='${DISK}'/><target dev='vda' bus='virtio'/>
    </disk>
    <serial type='pty'/><memballoon model='none'/>
  </devices>
</domain>`;
const PATIENCE_MS = 600_000;

describe.skipIf(LACK !== undefined)(
  `a domain of libvirt with a qcow2 image${LACK ? ` (this machine lacks ${LACK})` : ""}`,
  () => {
    let folder: string;
    let libvirt: LibvirtHosts;
    let cluster: Cluster;
    let alpha: ClusterHost;
    let beta: ClusterHost;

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
      await makeImage(join(folder, "vm.qcow2"));
      await writeFile(join(folder, "vm.xml"), XML);
      await libvirt.run("alpha", "cp", join(folder, "vm.qcow2"), DISK);
      await virsh(alpha, "define", join(folder, "vm.xml"));
      await virsh(alpha, "start", "vm");
    }, PATIENCE_MS);

    afterAll(async () => {
      await cluster?.stop();
      await libvirt?.stop();
      await rm(folder, { recursive: true, force: true });
    });

    const sojourn = ({ name }: ClusterHost, ...args: string[]): Promise<string> =>
      libvirt.run(name, ...commandLine(args));
    const virsh = ({ name }: ClusterHost, ...words: string[]): Promise<string> =>
      libvirt.virsh(name, ...words);
    const takeOver = (): Promise<string> =>
      sojourn(alpha, "create", "--from-libvirt", "vm", "--address", alpha.socketPath);
    const pathOn = async (host: ClusterHost): Promise<string> =>
      /\/\S+/.exec(await virsh(host, "domblklist", "vm"))![0];

    /** Waits until the guest uses its file directly, and has made three rounds without an error. */
    async function works(host: ClusterHost, domain = "vm"): Promise<void> {
      await until(`the disk is native on ${host.name}`, async () => {
        const { vbdFiles } = await host.call("show", { domain });
        return vbdFiles?.[0]?.attachment === "qmp, native" ? true : undefined;
      });
      const console = spawn("sh", [
        "-c",
        'stty -F "$0" raw -echo; exec cat "$0"',
        await virsh(host, "ttyconsole", domain),
      ]);
      let said = "";
      console.stdout.on("data", (data) => (said += data));
      try {
        await until(`the guest works on ${host.name}`, () => (/E|\.{3}/.test(said) ? true : undefined));
      } finally {
        console.kill();
      }
      expect(said).not.toContain("E");
    }

    /** Checks an image that no QEMU has open: it has neither errors nor leaks, and its own length. */
    async function expectClean({ name }: ClusterHost, path: string): Promise<void> {
      expect(await libvirt.run(name, "qemu-img", "check", path)).toContain("No errors were found");
      expect(Number(await libvirt.run(name, "stat", "--format=%s", path))).toBeLessThan(DISK_BYTES);
    }

    it(
      "is taken over above an external snapshot, and `release` leaves that as it was",
      async () => {
        await virsh(alpha, "snapshot-create-as", "vm", "outer", "--disk-only", "--no-metadata");
        await takeOver();
        await works(alpha);
        expect((await alpha.call("release", { domain: "vm" })).lines.join()).toContain(`${DISK} again`);
        await virsh(alpha, "blockcommit", "vm", "vda", "--active", "--pivot");
        await takeOver();
        await works(alpha);
      },
      PATIENCE_MS,
    );

    it(
      "takes along the base image of two disks, and a CD whose file is deleted",
      async () => {
        const [base, one, two, cd] = [`${IMAGES}/base`, `${IMAGES}/one`, `${IMAGES}/two`, `${IMAGES}/cd`];
        const run = (...words: string[]): Promise<string> => libvirt.run("alpha", ...words);
        await run("cp", join(folder, "vm.qcow2"), base);
        for (const path of [one, two])
          await run("qemu-img", "create", "-f", "qcow2", "-b", base, "-F", "qcow2", path);
        await writeFile(libvirt.path("alpha", cd), Buffer.alloc(1 << 16).fill("\x01CD001", 0x8000));
        const drive = "<disk type='file' device='cdrom'><driver type='raw'/><target dev='hdc'/></disk>";
        const xml = XML.replace("<name>vm", "<name>cloud")
          .replace(DISK, one)
          .replace("<serial", `${drive}<serial`);
        await writeFile(join(folder, "cloud.xml"), xml);
        const second = `attach-disk cloud ${two} vdb --subdriver qcow2 --config`;
        await virsh(
          alpha,
          `define ${folder}/cloud.xml; ${second}; start cloud; change-media cloud hdc ${cd} --live`,
        );
        await run("rm", cd);
        await sojourn(alpha, "create", "--from-libvirt", "cloud", "--address", alpha.socketPath);
        const layersOn = async ({ name }: ClusterHost): Promise<string[]> =>
          (await libvirt.run(name, "ls", IMAGES)).match(/sojourn-layer-\S+/g) ?? [];

        expect((await alpha.call("migrate", { domain: "cloud", to: "beta" })).layers).toBeDefined();
        await works(beta, "cloud");
        const layers = await layersOn(beta);
        expect(layers).toHaveLength(2);
        for (const name of layers) expect(await virsh(beta, "dumpxml", "cloud")).toContain(name);
        expect(await beta.call("migrate", { domain: "cloud", to: "alpha" })).toMatchObject({
          rung: "bitmaps",
        });
        await works(alpha, "cloud");

        await alpha.call("destroy", { domain: "cloud" });
        await beta.call("purge", { domain: "cloud" });
        await alpha.call("release", { domain: "cloud" });
        expect([await layersOn(alpha), await layersOn(beta)]).toEqual([[], []]);
        expect(await run("qemu-img", "info", two)).toContain(`backing file: ${base}\n`);
      },
      PATIENCE_MS,
    );

    it(
      "is backed up with its present XML, and with a warning about a disk of its next start",
      async () => {
        const backUp = (): Promise<string> =>
          sojourn(
            alpha,
            "backup",
            "vm",
            "--json",
            "--to",
            join(folder, "backup"),
            "--address",
            alpha.socketPath,
          );
        await virsh(alpha, "desc", "vm", "--live", "--config", "changed-in-libvirt");
        await backUp();
        expect(await libvirt.run("alpha", "cat", join(folder, "backup", "backup.json"))).toContain(
          "changed-in-libvirt",
        );
        await libvirt.run("alpha", "truncate", "-s", "1M", `${DISK}.more`);
        await virsh(alpha, "attach-disk", "vm", `${DISK}.more`, "vdb", "--subdriver", "raw", "--config");
        expect(await backUp()).toContain("vm is saved without its disk vdb");
        await virsh(alpha, "detach-disk", "vm", "vdb", "--config");
        await works(alpha);
      },
      PATIENCE_MS,
    );

    it(
      "moves with its snapshots, and back by changed blocks although the image grew",
      async () => {
        await virsh(alpha, "snapshot-create-as", "vm", SNAPSHOT);
        await alpha.call("migrate", { domain: "vm", to: "beta" });
        await expectClean(alpha, DISK);
        await works(beta);
        const there = await pathOn(beta);
        expect(await virsh(beta, "snapshot-dumpxml", "vm", SNAPSHOT)).toContain(there);
        const {
          return: [{ inserted }],
        } = JSON.parse(await virsh(beta, "qemu-monitor-command", "vm", '{"execute":"query-block"}'));
        expect(inserted).toMatchObject({ drv: "qcow2", file: there, detect_zeroes: "unmap" });
        await virsh(beta, "snapshot-create-as", "vm", "after");
        expect(await beta.call("migrate", { domain: "vm", to: "alpha" })).toMatchObject({ rung: "bitmaps" });
        await expectClean(beta, there);
        await works(alpha);
        expect(await virsh(alpha, "snapshot-current", "vm", "--name")).toBe("after");
        expect(await virsh(alpha, "snapshot-parent", "vm", "after")).toBe(SNAPSHOT);
      },
      PATIENCE_MS,
    );

    it(
      "moves while it is off, and libvirt can go back to a snapshot there",
      async () => {
        await alpha.call("stop", { domain: "vm" });
        await expectClean(alpha, DISK);
        expect(await alpha.call("migrate", { domain: "vm", to: "beta" })).toMatchObject({ rung: "bitmaps" });
        const there = await pathOn(beta);
        await expectClean(beta, there);
        const sumOf = async (host: string, path: string): Promise<string> => {
          await libvirt.run(host, "qemu-img", "convert", path, join(folder, "flat"));
          return libvirt.run(host, "cksum", join(folder, "flat"));
        };
        expect(await sumOf("beta", there)).toBe(await sumOf("alpha", DISK));
        await beta.call("start", { domain: "vm" });
        await works(beta);
        await virsh(beta, "snapshot-revert", "vm", SNAPSHOT);
        await works(beta);
      },
      PATIENCE_MS,
    );

    it(
      "runs on at its source if the migration is cancelled after QEMU has closed the image",
      async () => {
        await alpha.call("arm-fault", {
          point: "destination-before-prepared-persist",
          action: "stall:600000",
        });
        const moved = beta.call("migrate", { domain: "vm", to: "alpha" }).catch((error: unknown) => error);
        await until("the guest is frozen", async () => {
          const { migration } = await beta.call("show", { domain: "vm" });
          return migration?.phase === "preparing" ? true : undefined;
        });
        await beta.call("cancel", { domain: "vm" });
        await alpha.call("arm-fault", { point: "destination-before-prepared-persist", action: "release" });
        expect(await moved).toBeInstanceOf(Error);
        await works(beta);
        // The copy has old and new tables now, and no longer counts as whole.
        await until("alpha has closed its copy", async () => {
          const [plan] = await beta.call("plan", { domain: "vm" });
          return plan?.vbds[0]?.reason.includes("cut short") ? true : undefined;
        });
      },
      PATIENCE_MS,
    );

    it(
      "is enlarged while it runs, and restored with the XML and snapshots of its backup, also as a second VM",
      async () => {
        const [from, address] = [join(folder, "restored"), ["--address", beta.socketPath]];
        const capacity = async (): Promise<string> =>
          /\d+/.exec(await virsh(beta, "domblkinfo", "vm", "vda"))![0];
        await virsh(beta, "snapshot-create-as", "vm", "saved");
        const snapshots = (): Promise<string> => virsh(beta, "snapshot-list", "vm", "--name");
        const [path, saved] = [await pathOn(beta), await snapshots()];
        await sojourn(beta, "backup", "vm", "--to", from, ...address);
        await beta.call("resize", { domain: "vm", vbd: "vda", sizeBytes: 2 * DISK_BYTES });
        expect(await capacity()).toBe(`${2 * DISK_BYTES}`);
        await works(beta);
        await virsh(beta, "desc", "vm", "--live", "--config", "after-the-backup");
        await virsh(beta, "snapshot-create-as", "vm", "later");

        await sojourn(beta, "restore", "vm", "--from", from, "--yes", ...address);
        expect([await pathOn(beta), await capacity()]).toEqual([path, `${DISK_BYTES}`]);
        expect(await virsh(beta, "dumpxml", "vm")).not.toContain("after-the-backup");
        expect(await snapshots()).toBe(saved);
        await sojourn(beta, "restore", "vm", "--from", from, "--as", "clone", ...address);
        expect(await virsh(beta, "domuuid", "clone")).not.toBe(await virsh(beta, "domuuid", "vm"));
        for (const domain of ["clone", "vm"]) await beta.call("start", { domain });
        await works(beta);
        await beta.call("destroy", { domain: "clone" });
      },
      PATIENCE_MS,
    );
  },
);
