/**
 * Two hosts with a real libvirt each, and a VM as Terraform or Nova define it: a volume, a serial log, macvtap, pinning and
 * a screen on an address of its host. Each test continues from the state in which the previous one ended.
 */

import { copyFileSync, existsSync, mkdirSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, it } from "vitest";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { commandLine } from "../../testnet/harness/executable.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { LibvirtHosts, libvirtLacks } from "../../testnet/hosts/libvirt/libvirt-hosts.ts";
import { HAS_ASSEMBLER } from "../node/hypervisors/qemu/sector-guest.ts";
import { makeImage } from "./qcow2-images.ts";

const HAS_TOOLS = HAS_ASSEMBLER && existsSync("/dev/loop-control");
const LACK = HAS_TOOLS ? libvirtLacks() : "as, ld or loop devices";
const IMAGES = "/var/lib/libvirt/images";
const UUID = "6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c007";
const LOGS = { alpha: "/var/tmp/console.log", beta: `/var/log/libvirt/qemu/sojourn-${UUID}-serial0.log` };
const VOLUME = `<disk type='volume' device='disk'>
  <driver name='qemu' type='qcow2'/><source pool='alpha-pool' volume='vm.qcow2'/><target dev='vda' bus='virtio'/>
</disk>`;
const machine = (head: string, devices: string): string => `<domain type='qemu'>
  ${head}<memory unit='MiB'>32</memory><os><type arch='x86_64' machine='pc'>hvm</type></os>
  <features><acpi/></features><devices>${devices}<memballoon model='none'/></devices>
</domain>`;
const XML = machine(
  `<name>vm</name><uuid>${UUID}</uuid><vcpu cpuset='0'>1</vcpu><numatune><memory nodeset='0'/></numatune>`,
  `${VOLUME}
  <disk type='file' device='disk'>
    <driver name='qemu' type='raw'/><source file='${IMAGES}/data.img'/><target dev='vdb' bus='virtio'/>
  </disk>
  <interface type='direct'><source dev='wire' mode='bridge'/><model type='virtio'/><rom enabled='no'/></interface>
  <serial type='file'><source path='${LOGS.alpha}'/></serial>
  <graphics type='vnc' listen='192.0.2.1'/>`,
);
const DATA = Buffer.concat([Buffer.alloc(1 << 20, "data"), Buffer.alloc(7 << 20)]);
const PATIENCE_MS = 600_000;

describe.skipIf(LACK !== undefined)(
  `a libvirt VM with parts of its host${LACK ? ` (lacks ${LACK})` : ""}`,
  () => {
    let folder: string;
    let libvirt: LibvirtHosts;
    let cluster: Cluster;
    let alpha: ClusterHost;
    let beta: ClusterHost;

    const sojourn = (host: ClusterHost, ...args: string[]): Promise<string> =>
      libvirt.run(host.name, ...commandLine([...args, "--address", host.socketPath]));
    const virsh = ({ name }: ClusterHost, ...words: string[]): Promise<string> =>
      libvirt.virsh(name, ...words);
    const addWire = (host: string): Promise<string> =>
      libvirt.runInNetwork(host, "ip", "link", "add", "wire", "up", "type", "veth");
    const volumes = (): string[] => readdirSync(libvirt.path("beta", "/srv/lvm"));

    function define(host: ClusterHost, xml: string): Promise<string> {
      writeFileSync(join(folder, "vm.xml"), xml);
      return virsh(host, "define", join(folder, "vm.xml"));
    }

    beforeAll(async () => {
      folder = await mkdtemp(join(tmpdir(), "sojourn-libvirt-"));
      libvirt = await LibvirtHosts.start(["alpha", "beta"]);
      const config = { libvirt: { volumeGroup: "shm" }, migration: { networksAllowed: ["macvtap:wire"] } };
      cluster = await Cluster.start({
        names: ["alpha", "beta"],
        place: (name) => libvirt.place(name),
        config,
      });
      [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
      await makeImage(join(folder, "vm.qcow2"));
      copyFileSync(join(folder, "vm.qcow2"), libvirt.path("alpha", `${IMAGES}/vm.qcow2`));
      writeFileSync(libvirt.path("alpha", `${IMAGES}/data.img`), DATA);
      const prepare = async (host: ClusterHost): Promise<void> => {
        await libvirt.run(
          host.name,
          ...commandLine(["setup", "--libvirt", "--yes", "--data-dir", host.dataDir]),
        );
        libvirt.reload(host.name);
        mkdirSync(libvirt.path(host.name, "/srv/lvm"), { recursive: true });
        for (const command of ["vgs", "lvs", "lvcreate", "lvrename", "lvremove"]) {
          await rm(libvirt.path(host.name, `/usr/sbin/${command}`), { force: true });
          copyFileSync(
            join(import.meta.dirname, "stand-in-lvm.sh"),
            libvirt.path(host.name, `/usr/sbin/${command}`),
          );
        }
        await virsh(host, "pool-create-as", `${host.name}-pool`, "dir", "--target", IMAGES);
      };
      await Promise.all(cluster.hosts.map(prepare));
      await addWire("alpha");
      await libvirt.runInNetwork("alpha", "ip", "address", "add", "192.0.2.1/24", "dev", "wire");
      await define(alpha, XML);
      await virsh(alpha, "start", "vm");
      await sojourn(alpha, "create", "--from-libvirt", "vm");
    }, PATIENCE_MS);

    afterAll(async () => {
      await cluster?.stop();
      if (beta !== undefined)
        for (const name of volumes()) await libvirt.run("beta", "lvremove", "--yes", `shm/${name}`);
      await libvirt?.stop();
      await rm(folder, { recursive: true, force: true });
    });

    /** Waits until the guest uses its disks directly, and its log shows three more rounds without an error. */
    async function works(host: ClusterHost): Promise<void> {
      await until(`the disks are native on ${host.name}`, async () => {
        const { vbdFiles } = await host.call("show", { domain: "vm" });
        return vbdFiles?.every(({ attachment }) => attachment === "qmp, native") || undefined;
      });
      const log = (): string => readFileSync(libvirt.path(host.name, LOGS[host.name as "alpha"]), "latin1");
      const { length } = log();
      await until(`the guest works on ${host.name}`, () => /E|\.{3}/.test(log().slice(length)) || undefined);
      expect(log().slice(length)).not.toContain("E");
    }

    it(
      "is refused until the destination has its interface, and then moves with all of them",
      async () => {
        const [plan] = await alpha.call("plan", { domain: "vm" });
        expect(plan?.refusal).toContain("lacks the interface wire for its macvtap card");
        await addWire("beta");
        await alpha.call("migrate", { domain: "vm", to: "beta" });
        await works(beta);
        expect(await libvirt.runInNetwork("beta", "ip", "link", "show", "up", "type", "macvtap")).toContain(
          "@wire",
        );
        const definition = await virsh(beta, "dumpxml", "vm", "--inactive");
        expect(definition).toMatch(
          /cpuset='0'.*<numatune>.*type='volume'.*<source pool='beta-pool' volume='sojourn-/s,
        );
        expect(definition).not.toContain("192.0.2.1");
        // The raw disk has arrived on a logical volume, without the data that the volume had before.
        const device = `/dev/shm/${volumes()[0]}`;
        expect(definition).toContain(`<source dev='${device}'/>`);
        expect(readFileSync(device).equals(DATA)).toBe(true);
      },
      PATIENCE_MS,
    );

    it(
      "leaves an old copy that no other VM may use as a volume",
      async () => {
        await define(alpha, machine("<name>other</name>", VOLUME));
        await expect(virsh(alpha, "start", "other")).rejects.toThrow("vm.qcow2 is an old copy");
        await virsh(alpha, "undefine", "other");
      },
      PATIENCE_MS,
    );

    it(
      "stays while it has an external snapshot, and returns by changed blocks after the remedy",
      async () => {
        const places = ["vda", "vdb"].flatMap((disk) => [
          "--diskspec",
          `${disk},file=${IMAGES}/${disk}.outer`,
        ]);
        await virsh(beta, "snapshot-create-as", "vm", "outer", "--disk-only", "--no-metadata", ...places);
        for (const disk of ["vda", "vdb"]) {
          const refusal = String(
            await sojourn(beta, "migrate", "vm", "alpha").catch((error: unknown) => error),
          );
          expect(refusal).toContain(`its disk ${disk} has an external snapshot`);
          await expect(beta.call("plan", { domain: "vm" })).rejects.toThrow(
            `${disk} has an external snapshot`,
          );
          await virsh(beta, ...(/virsh (blockcommit .* --pivot)/.exec(refusal)?.[1] ?? "").split(" "));
        }
        expect(await beta.call("migrate", { domain: "vm", to: "alpha" })).toMatchObject({ rung: "bitmaps" });
        await works(alpha);
        expect(await virsh(alpha, "dumpxml", "vm", "--inactive")).toMatch(
          /<source pool='alpha-pool' volume='vm.qcow2'\/>.*listen='192.0.2.1'/s,
        );
      },
      PATIENCE_MS,
    );

    it(
      "is told what it loses and what the destination lacks also while it is off; purge deletes its volume",
      async () => {
        await alpha.call("stop", { domain: "vm" });
        await sojourn(beta, "destroy", "vm", "--purge");
        expect(volumes()).toEqual([]);
        await virsh(alpha, "vcpupin", "vm", "0", "0", "--config");
        const definition = await virsh(alpha, "dumpxml", "vm");
        await define(alpha, definition.replace("vcpu='0' cpuset='0'", "vcpu='0' cpuset='1020-1023'"));
        await expect(alpha.call("migrate", { domain: "vm", to: "beta" })).rejects.toThrow(
          "processors 1020-1023",
        );
        await define(alpha, definition);
        const [plan] = await alpha.call("plan", { domain: "vm" });
        expect(plan?.differences).toEqual([
          { text: expect.stringContaining("its screen listens"), isFatal: false },
          { text: expect.stringContaining("write their logs"), isFatal: false },
        ]);
        await alpha.call("migrate", { domain: "vm", to: "beta" });
        await beta.call("start", { domain: "vm" });
        await works(beta);
        expect(await virsh(beta, "dumpxml", "vm")).toContain("type='volume'");
      },
      PATIENCE_MS,
    );

    it(
      "gets the processor that both hosts have, keeps its topology, and moves with it",
      async () => {
        await beta.call("destroy", { domain: "vm" });
        const cpu =
          "<cpu mode='maximum'><topology sockets='1' cores='1' threads='1'/><feature policy='disable' name='aes'/></cpu>";
        await define(beta, (await virsh(beta, "dumpxml", "vm")).replace(/<cpu .*<\/cpu>/s, cpu));
        await expect(sojourn(beta, "set", "vm", "--cpu-common", "--cpu-hosts", "gamma")).rejects.toThrow(
          "no host gamma",
        );
        expect(await sojourn(beta, "set", "vm", "--cpu-common")).toContain("processors of beta, alpha");
        await beta.call("start", { domain: "vm" });
        await beta.call("migrate", { domain: "vm", to: "alpha" });
        await works(alpha);
        expect(await virsh(alpha, "dumpxml", "vm", "--inactive")).toMatch(
          /<cpu mode='custom'.*<topology .*policy='require'.*policy='disable' name='aes'/s,
        );
      },
      PATIENCE_MS,
    );
  },
);
