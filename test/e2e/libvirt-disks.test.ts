/**
 * A replicated libvirt VM whose settings and disks are changed with `virsh`. Each test has a VM of its own, without an
 * operating system.
 */

import { randomBytes, randomUUID } from "node:crypto";
import { readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { afterAll, afterEach, beforeAll, describe, expect, it } from "vitest";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { commandLine } from "../../testnet/harness/executable.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { LibvirtHosts, libvirtLacks } from "../../testnet/hosts/libvirt/libvirt-hosts.ts";
import { variants } from "../seeded.ts";
import { sendPoints } from "./hosts.ts";
import { stallAt } from "./libvirt-disk-stage.ts";

const LACK = libvirtLacks();
const IMAGES = "/var/lib/libvirt/images";
const DISK_BYTES = 8 << 20;
const PATIENCE_MS = 600_000;

let libvirt: LibvirtHosts;
let cluster: Cluster;
let alpha: ClusterHost;
let beta: ClusterHost;
/** The present test's VM, the host that runs it, and by disk what its guest must read. */
let vm: string;
let owner: ClusterHost;
let contents: Record<string, Buffer>;
let writes = 0;

const other = (): ClusterHost => (owner === alpha ? beta : alpha);
const run = ({ name }: ClusterHost, line: string): Promise<string> => libvirt.run(name, ...line.split(" "));
const virsh = (line: string): Promise<string> => libvirt.virsh(owner.name, line);
const sojourn = (host: ClusterHost, line: string): Promise<string> =>
  libvirt.run(host.name, ...commandLine([...line.split(" "), "--address", host.socketPath]));
const layersOn = ({ name }: ClusterHost): string[] =>
  readdirSync(libvirt.path(name, IMAGES)).filter((file) => file.startsWith("sojourn-layer-"));

async function makeDisk(disk: string, format = "raw", sizeBytes = DISK_BYTES): Promise<string> {
  const path = `${IMAGES}/${vm}-${disk}-${sizeBytes}.${format}`;
  contents[disk] = randomBytes(sizeBytes);
  writeFileSync(libvirt.path(owner.name, "/var/tmp/data"), contents[disk]);
  await run(owner, `qemu-img convert -f raw -O ${format} /var/tmp/data ${path}`);
  return path;
}

async function create(name: string, format = "raw"): Promise<void> {
  [vm, owner, contents] = [name, alpha, {}];
  await define(`<domain type='qemu'><name>${vm}</name><memory unit='MiB'>32</memory>
    <os><type arch='x86_64' machine='pc'>hvm</type></os><features><acpi/></features>
    <devices><controller type='scsi' model='virtio-scsi'/><disk type='file' device='disk'>
      <driver name='qemu' type='${format}'/><source file='${await makeDisk("sda", format)}'/><target dev='sda' bus='scsi'/>
    </disk></devices></domain>`);
  await virsh(`start ${vm}`);
  await sojourn(alpha, `create --from-libvirt ${vm}`);
}

function define(xml: string): Promise<string> {
  writeFileSync(libvirt.path(owner.name, "/var/tmp/vm.xml"), xml);
  return virsh("define /var/tmp/vm.xml");
}

async function edit(from: string | RegExp, to: string): Promise<void> {
  await define((await virsh(`dumpxml ${vm} --inactive`)).replace(from, to));
}

/** Writes to each disk through the guest's device. */
async function write(): Promise<void> {
  for (const [disk, bytes] of Object.entries(contents)) {
    const offset = ++writes * 8192;
    const io = `qemu-monitor-command ${vm} --hmp 'qemu-io -d scsi0-0-0-${"abc".indexOf(disk[2]!)}`;
    await virsh(`${io} "write -P ${writes} ${offset} 4096"'; ${io} flush'`);
    bytes.fill(writes, offset, offset + 4096);
  }
}

/** Waits until libvirt may change the disks: it cannot while the guest uses Sojourn's exports. */
async function native(): Promise<void> {
  await until("the guest uses its files", async () => {
    const { vbdFiles = [] } = await owner.call("show", { domain: vm });
    return vbdFiles.every(({ attachment }) => !attachment.includes("window")) || undefined;
  });
}

/** Writes, and lets one recovery point with that arrive. */
async function point({ keep = 1 } = {}): Promise<void> {
  await write();
  const sinceMs = Date.now();
  const schedule = { domain: vm, host: other().name, keep };
  const replica = async () => (await owner.call("show", { domain: vm })).protection?.[0];
  const isNew = (await replica()) === undefined;
  await owner.call("protect", { ...schedule, everyMs: 3_600_000 });
  // A new replica gets its first point at once.
  if (!isNew) await sendPoints(owner, vm);
  await until(
    "a point arrives",
    async () => Date.parse((await replica())?.point?.at ?? "") > sinceMs || undefined,
    { timeoutMs: 40_000 },
  ).catch(async (cause: unknown) => {
    throw new Error(JSON.stringify(await replica()), { cause });
  });
  await native();
}

async function expectImages(
  host: ClusterHost,
  images: Record<string, string>,
  wanted = contents,
): Promise<void> {
  expect(Object.keys(images).sort()).toEqual(Object.keys(wanted).sort());
  for (const [disk, path] of Object.entries(images)) {
    await run(host, `qemu-img convert -U -O raw ${path} /var/tmp/flat`);
    expect(readFileSync(libvirt.path(host.name, "/var/tmp/flat")).equals(wanted[disk]!), path).toBe(true);
  }
}

/** Backs the VM or its replica up, checks the images, and returns the warnings. */
async function expectBackup(host: ClusterHost, { flags = "", wanted = contents } = {}): Promise<string> {
  const folder = `/var/tmp/${vm}`;
  const { notes = [] } = JSON.parse(await sojourn(host, `backup ${vm} --to ${folder} --json${flags}`));
  const list = readFileSync(libvirt.path(host.name, `${folder}/backup.json`), "utf8");
  const { vbds } = JSON.parse(list) as { vbds: { name: string; file: string }[] };
  await expectImages(
    host,
    Object.fromEntries(vbds.map(({ name, file }) => [name, `${folder}/${file}`])),
    wanted,
  );
  await native();
  return notes.join("\n");
}

/** Checks the files that libvirt gives the guest. */
async function expectDisks(wanted = contents): Promise<void> {
  const rows = [...(await virsh(`domblklist ${vm}`)).matchAll(/(sd\w) +(\/\S+)/g)];
  await expectImages(owner, Object.fromEntries(rows.map(([, disk, path]) => [disk, path])), wanted);
}

/** Migrates to the other host. Returns the bytes that were sent of disks and layers. */
async function move(): Promise<number> {
  await write();
  const report = await owner.call("migrate", { domain: vm, to: other().name });
  owner = other();
  await native();
  await expectDisks();
  return report.diskBytesSent + (report.layers?.bytesSent ?? 0);
}

async function warnings(): Promise<string> {
  const { wants } = await owner.call("status", {});
  const ours = wants.filter(({ code, domain }) => domain === vm && code.endsWith("_NOT_SAVED"));
  return ours
    .map(({ isUrgent, says, remedy }) => `${isUrgent ? "URGENT " : ""}${says}; ${remedy}`)
    .join("\n");
}

function copyOfContents(): typeof contents {
  return Object.fromEntries(Object.entries(contents).map(([disk, bytes]) => [disk, Buffer.from(bytes)]));
}

const snapshot = (name: string): Promise<string> =>
  virsh(`snapshot-create-as ${vm} ${name} --disk-only --no-metadata`);
const commit = (): Promise<string> => virsh(`blockcommit ${vm} sda --active --pivot`);

describe.skipIf(LACK !== undefined)(
  `a VM that libvirt changes${LACK ? ` (lacks ${LACK})` : ""}`,
  { timeout: PATIENCE_MS },
  () => {
    beforeAll(async () => {
      libvirt = await LibvirtHosts.start(["alpha", "beta"]);
      cluster = await Cluster.start({ names: ["alpha", "beta"], place: (name) => libvirt.place(name) });
      [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
      for (const { name, dataDir } of cluster.hosts) {
        await libvirt.run(name, ...commandLine(["setup", "--libvirt", "--yes", "--data-dir", dataDir]));
        libvirt.reload(name);
      }
    }, PATIENCE_MS);

    afterEach(() => virsh(`destroy ${vm}`).catch(() => undefined));

    afterAll(async () => {
      await cluster?.stop();
      await libvirt?.stop();
    });

    it("is saved with a warning while its settings cannot move, or the replica's host refuses them", async () => {
      await create("settings");
      await point();
      await edit("<os>", "<memoryBacking><locked/></memoryBacking><os>");
      await virsh(`attach-disk ${vm} ${await makeDisk("sdb")} sdb --persistent`);
      await point();
      await expectBackup(beta);
      expect(await expectBackup(alpha)).toMatch(/cannot migrate.*<locked/);
      expect(await sojourn(alpha, `export ${vm} /var/tmp/export`)).toMatch(/warning: .*<locked/);
      expect(await warnings()).toMatch(/^settings cannot migrate.*<locked.*virsh edit/);
      await expect(move()).rejects.toThrow("<locked");

      await edit("<locked/>", "");
      await edit("</devices>", "<interface type='network'><source network='lab'/></interface></devices>");
      await alpha.restart();
      await cluster.formed();
      await point();
      await expectBackup(beta);
      expect(await warnings()).toMatch(/^A replica of settings gets its disks.*beta says.*lab/);
      await edit(/<interface.*<\/interface>/s, "");
      await point();
      expect(await warnings()).toBe("");
    });

    it("keeps its replica and its way back when it gains, moves and loses disks", async () => {
      await create("disks");
      await point();
      await virsh(`attach-disk ${vm} ${await makeDisk("sdb")} sdb --persistent`);
      await point();
      expect(await expectBackup(beta)).toBe("");
      await virsh(`blockcopy ${vm} sda ${IMAGES}/moved.raw --transient-job --pivot`);
      rmSync(libvirt.path("alpha", `${IMAGES}/disks-sda-${DISK_BYTES}.raw`));
      await point();
      await expectBackup(beta);
      await alpha.call("unprotect", { domain: vm });
      expect(await move()).toBeLessThan(DISK_BYTES / 4);

      await virsh(`detach-disk ${vm} sdb --persistent`);
      delete contents.sdb;
      await expectBackup(beta);
      await virsh(`attach-disk ${vm} ${await makeDisk("sdb", "raw", 1 << 20)} sdb --persistent`);
      expect(await move()).toBeLessThan(DISK_BYTES / 4);
    });

    it("destroys a VM that has just lost a disk", async () => {
      await create("lessened");
      await virsh(`attach-disk ${vm} ${await makeDisk("sdb")} sdb --persistent`);
      await expectBackup(alpha);
      await virsh(`detach-disk ${vm} sdb --persistent`);
      delete contents.sdb;
      await alpha.call("destroy", { domain: vm });
      await alpha.call("start", { domain: vm });
      await expectBackup(alpha);
    });

    it("keeps each disk in its file when disks are renamed away from home", async () => {
      await create("names");
      await virsh(`attach-disk ${vm} ${await makeDisk("sdb", "qcow2")} sdb --subdriver qcow2 --persistent`);
      /** Exchanges the names of two disks, of which one need not exist. */
      const exchange = async (one: string, two: string): Promise<void> => {
        const named = (name: string): string => (name === one ? two : name === two ? one : name);
        await virsh(`destroy ${vm}`);
        const xml = (await virsh(`dumpxml ${vm}`)).replaceAll(/<address type='drive'.*/g, "");
        await define(xml.replaceAll(/(?<=dev=')sd\w/g, named));
        await virsh(`start ${vm}`);
        contents = Object.fromEntries(Object.entries(contents).map(([name, bytes]) => [named(name), bytes]));
      };
      const files = async (): Promise<string> =>
        (await virsh(`domblklist ${vm}`)).replaceAll(/\s+/g, " ").trim();
      const [raw, image] = ["sda", "sdb"].map((disk) => `${IMAGES}/names-${disk}-${DISK_BYTES}`);

      await move();
      await exchange("sda", "sdb");
      expect(await move()).toBeLessThan(DISK_BYTES / 4);
      expect(await files()).toBe(`sda ${image}.qcow2 sdb ${raw}.raw`);

      // This time, recovery points bring the new names home.
      expect(await move()).toBeLessThan(DISK_BYTES / 4);
      await exchange("sda", "sdb");
      await exchange("sdb", "sdc");
      await point();
      await expectBackup(alpha);
      await beta.call("unprotect", { domain: vm });
      expect(await move()).toBeLessThan(DISK_BYTES / 4);
      expect(await files()).toBe(`sda ${raw}.raw sdc ${image}.qcow2`);

      // No undo log leads back to a point under other names, so a migration sets that aside.
      await move();
      await point();
      const { name } = (await beta.call("show", { domain: vm })).protection![0]!.point!;
      await beta.call("unprotect", { domain: vm });
      await exchange("sdc", "sdb");
      await move();
      const kept = (await alpha.call("points", { domain: vm })).flatMap(({ kept = [] }) => kept);
      const last = kept.find((each) => each.name === name);
      expect(last).toHaveProperty("setAsideUntil");
      // The restart by `virsh` has not counted as another program's write.
      expect(last).not.toHaveProperty("laterStateUntil");

      const { id } = await alpha.call("show", { domain: vm });
      await sojourn(beta, `destroy ${vm} --purge`);
      expect(readdirSync(libvirt.path("beta", IMAGES)).filter((file) => file.includes(id))).toEqual([]);
    });

    it("needs no warning after it has lost a disk while a killed daemon had the guest on its exports", async () => {
      await create("killed");
      await virsh(`attach-disk ${vm} ${await makeDisk("sdb")} sdb --persistent`);
      await virsh(`attach-disk ${vm} ${await makeDisk("sdc")} sdc --persistent`);
      const client = await alpha.connect();
      await new Promise((onEvent, reject) =>
        client.call("backup", { id: randomUUID(), domain: vm }, { onEvent }).catch(reject),
      );
      await virsh(`detach-disk ${vm} sdb --persistent`);
      delete contents.sdb;
      await alpha.kill9();
      await alpha.start();
      await cluster.formed();
      expect(await expectBackup(alpha)).toBe("");
      await write();
      await expectDisks();
      await expectBackup(alpha);
    });

    it("makes no export that lacks a disk without a warning, if that is attached meanwhile", async () => {
      await create("exported");
      const stall = await stallAt(alpha, "source-point-exporting");
      const outcome = sojourn(alpha, `export ${vm} /var/tmp/late`).catch(String);
      await stall.reached();
      await virsh(`attach-disk ${vm} ${await makeDisk("sdb")} sdb`);
      await stall.release();
      expect(await outcome).toContain("libvirt has just changed the disk sdb");
    });

    it("names a disk that it cannot save to each reader", async () => {
      await create("partly");
      await virsh(`attach-disk ${vm} ${await makeDisk("sdb", "vmdk")} sdb --subdriver vmdk --persistent`);
      delete contents.sdb;
      await point();
      expect(await warnings()).toMatch(/^URGENT partly is saved without its disk sdb.*vmdk/);
      expect(await expectBackup(alpha)).toContain("without its disk sdb");
      expect(await expectBackup(beta)).toContain("lacks what the guest wrote to sdb");
      expect(await sojourn(alpha, `restore ${vm} --from /var/tmp/${vm} --yes --force`)).toMatch(
        /undoing the restore does not bring it back.*the backup lacks what the guest wrote to sdb.*kept only in part/s,
      );
    });

    it.each(variants(["qcow2", "raw"]))(
      "is replicated through external snapshots of a %s disk, and their commit",
      async (format) => {
        const layers = [layersOn(alpha), layersOn(beta)];
        await create(`replicated-${format}`, format);
        await point();
        await virsh(`snapshot-create-as ${vm} one --disk-only`);
        await point();
        await expectBackup(beta);
        await virsh(/`virsh (snapshot-delete .*?)`/.exec(await warnings())![1]!);
        await snapshot("two");
        await point();
        await expectBackup(beta);
        await virsh(`blockcommit ${vm} sda --top ${IMAGES}/${vm}-sda-${DISK_BYTES}.one --wait`);
        rmSync(libvirt.path("alpha", `${IMAGES}/${vm}-sda-${DISK_BYTES}.one`));
        await point();
        await expectBackup(beta);
        await commit();
        await point();
        await expectBackup(beta);
        expect([layersOn(alpha), layersOn(beta)]).toEqual(layers);
      },
    );

    it.each(variants(["qcow2", "raw"]))(
      "returns by changed blocks after a snapshot of a %s disk, and after its commit",
      async (format) => {
        await create(`moved-${format}`, format);
        await move();
        await write();
        await snapshot("one");
        expect(await move()).toBeLessThan(DISK_BYTES / 4);
        for (const layer of layersOn(owner)) await run(owner, `chmod u+w ${IMAGES}/${layer}`);
        await commit();
        expect(await move()).toBeLessThan(DISK_BYTES / 4);
        await snapshot("two");
        await move();
        await virsh(`blockpull ${vm} sda --wait`);
        await move();
      },
    );

    it.each(variants(["raw", "qcow2"]))(
      "gets the writes above a snapshot of a %s disk back when a restore is undone",
      async (format) => {
        await create(`restored-${format}`, format);
        await expectBackup(alpha);
        const saved = copyOfContents();
        await virsh(`snapshot-create-as ${vm} one --disk-only`);
        await write();
        const said = await sojourn(alpha, `restore ${vm} --from /var/tmp/${vm} --yes --force`);
        await expectDisks(saved);
        await sojourn(alpha, `${/is kept: `sojourn (.*?)`/.exec(said)![1]} --yes`);
        await alpha.call("start", { domain: vm });
        await write();
        await expectDisks();
      },
    );

    it.each(variants([1, 0]))(
      "is saved with a checkpoint in file %i of its chain, and moves when that is deleted",
      async (depth) => {
        await create(`checkpoint-${depth}`, "qcow2");
        if (depth > 0) await snapshot("lower");
        await virsh(`checkpoint-create-as ${vm} monday`);
        await write();
        await snapshot("upper");
        await point();
        expect(await expectBackup(alpha)).toContain("checkpoint-delete");
        await alpha.call("unprotect", { domain: vm });
        await virsh(`checkpoint-delete ${vm} monday`);
        expect(await expectBackup(alpha)).toBe("");
        expect(await move()).toBeLessThan(DISK_BYTES / 4);
      },
    );

    it("is exported with its CD, also without a base image", async () => {
      await create("disc");
      await sojourn(alpha, `destroy ${vm}`);
      const cd = randomBytes(33 * 2048).fill("CD001", 0x8001, 0x8006);
      writeFileSync(libvirt.path("alpha", `${IMAGES}/disc.iso`), cd);
      await edit(
        "</devices>",
        `<disk type='file' device='cdrom'><driver type='raw'/><source file='${IMAGES}/disc.iso'/><target dev='hdc'/></disk></devices>`,
      );
      expect(await sojourn(alpha, `export ${vm} /var/tmp/disc`)).not.toContain("warning");
      writeFileSync(
        libvirt.path("beta", "/var/tmp/disc"),
        readFileSync(libvirt.path("alpha", "/var/tmp/disc")),
      );
      await sojourn(beta, "import /var/tmp/disc");
      const isCd = (file: string): boolean =>
        readFileSync(libvirt.path("beta", `${IMAGES}/${file}`)).equals(cd);
      expect(layersOn(beta).filter(isCd)).toHaveLength(1);
    });

    it("keeps its older points, and can be adopted while the first point with other disks arrives", async () => {
      await create("adopted");
      await point({ keep: 5 });
      const first = copyOfContents();
      await point({ keep: 5 });
      await snapshot("one");
      await point({ keep: 5 });
      await expectBackup(beta, { flags: " --point 1.1", wanted: first });
      const last = copyOfContents();
      await commit();
      await virsh(`attach-disk ${vm} ${await makeDisk("sdb")} sdb --persistent`);
      await write();
      await sojourn(alpha, `protect ${vm} --on beta --every 10s --keep 5 --bandwidth 64KiB`);
      await until("a part of the point has arrived", async () => {
        const { leftBytes = Infinity } = (await alpha.call("show", { domain: vm })).protection![0]!;
        return leftBytes < DISK_BYTES || undefined;
      });
      await alpha.stop();
      await virsh(`destroy ${vm}`);
      owner = beta;
      await sojourn(beta, `recover ${vm} --adopt --reason test`);
      await expectDisks(last);
    });
  },
);
