/** Each block command of `virsh` works rightly or fails cleanly while Sojourn copies a VM's disks, and the other way round. */

import { afterAll, beforeAll, describe, expect, onTestFinished, test } from "vitest";
import { LibvirtConnections } from "../../node/hypervisors/libvirt/connections.ts";
import { Libvirt } from "../../node/hypervisors/libvirt/libvirt.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { variants } from "../seeded.ts";
import { type Disk, LACK, type Stage, type Stall, stallAt, startStage, Vm } from "./libvirt-disk-stage.ts";

const RAW: Disk = { name: "sda", bus: "scsi", format: "raw" };
const IMAGE: Disk = { name: "sdb", bus: "scsi", format: "qcow2" };
const DISKS: readonly Disk[] = [
  RAW,
  IMAGE,
  { name: "vda", format: "raw", driver: "copy_on_read='on' iothread='1'" },
  { name: "vdb", format: "qcow2", driver: "copy_on_read='on' iothread='1'", hasBase: true },
];
const REFUSED = /sojourn-lock|Need a root block node|Job ID '.*' already in use|Device '.*' is in use/;
const POLL = { interval: 200 };

let stage: Stage;
let count = 0;

async function newVm(disks: readonly Disk[]): Promise<Vm> {
  const vm = new Vm(stage, `vm${++count}`, disks);
  await vm.start();
  onTestFinished(async () => void (await vm.virsh(`destroy ${vm.name}`)));
  await vm.register();
  return vm;
}

function newPath(): string {
  return `/var/tmp/new-${++count}`;
}

function snapshotOf(vm: Vm, disk: Disk): string {
  const specs = vm.disks.map(
    ({ name }) => `--diskspec ${name},${name === disk.name ? `file=${newPath()}` : "snapshot=no"}`,
  );
  return `snapshot-create-as ${vm.name} --disk-only --no-metadata ${specs.join(" ")}`;
}

/** Begins a backup of one disk: to the file `target`, or else one that QEMU serves until it is aborted. */
async function beginBackup(vm: Vm, { name }: Disk, target?: string): Promise<string> {
  const [mode, server, file] =
    target === undefined
      ? ["pull", `<server transport='unix' socket='${newPath()}'/>`, `<scratch file='${newPath()}'/>`]
      : ["push", "", `<target file='${target}'/>`];
  const disks = `<disks><disk name='${name}' type='file'>${file}</disk></disks>`;
  const path = await vm.file(`<domainbackup mode='${mode}'>${server}${disks}</domainbackup>`);
  return vm.virsh(`backup-begin ${vm.name} ${path}`);
}

async function untilBackedUp(vm: Vm): Promise<void> {
  await expect.poll(() => vm.virsh(`domjobinfo ${vm.name}`), POLL).toContain("None");
}

/** Types each command that would change a disk's nodes, and expects QEMU's refusal and no change. */
async function expectLocked(vm: Vm): Promise<void> {
  const before = await vm.virsh(`domblklist ${vm.name}`);
  for (const disk of vm.disks) {
    const named = `${vm.name} ${disk.name}`;
    const commands = [
      `blockcopy ${named} ${newPath()} --transient-job --wait --pivot`,
      `blockresize ${named} 64M`,
      snapshotOf(vm, disk),
      ...(disk.hasBase ? [`blockpull ${named} --wait`, `blockcommit ${named} --active --pivot`] : []),
    ];
    for (const command of commands) await expect(vm.virsh(command), command).rejects.toThrow(REFUSED);
    if (disk.format === "raw") await expect(beginBackup(vm, disk, newPath())).rejects.toThrow(REFUSED);
  }
  expect(await vm.virsh(`domblklist ${vm.name}`)).toBe(before);
}

async function expectWorking(vm: Vm): Promise<void> {
  await vm.untilRestored();
  await vm.write();
  await vm.expectWrites();
}

async function inPoint(vm: Vm): Promise<Stall> {
  const stall = await stallAt(vm.host, "source-point-sending");
  await vm.host.call("protect", { domain: vm.name, host: "beta", everyMs: 3_600_000 });
  // A later point of this VM would wait at the fault point of the next test.
  onTestFinished(async ({ task }) => {
    if (task.result?.state === "fail") await stall.release();
    await vm.sojourn("protect", vm.name, "--off", "all");
  });
  await stall.reached();
  return stall;
}

/** Runs `meanwhile` while `work` waits at a fault point of alpha. Returns the error of `work`, or "done". */
async function during(
  point: string,
  work: () => Promise<unknown>,
  meanwhile: () => Promise<unknown>,
): Promise<string> {
  const stall = await stallAt(stage.alpha, point);
  const outcome = work().then(() => "done", String);
  expect(await Promise.race([stall.reached(), outcome])).toBe(true);
  await meanwhile().finally(stall.release);
  return outcome;
}

describe.skipIf(LACK !== undefined)(
  `virsh beside Sojourn${LACK ? ` (this machine lacks ${LACK})` : ""}`,
  () => {
    beforeAll(async () => {
      stage = await startStage();
    });
    afterAll(() => stage?.stop());

    test("cannot change the disks during a point, and can afterwards", async () => {
      const vm = await newVm(DISKS);
      const point = await inPoint(vm);
      await expectLocked(vm);
      await expect(beginBackup(vm, RAW)).rejects.toThrow(REFUSED);
      await vm.virsh(`domblkinfo ${vm.name} --all`);
      await vm.virsh(`domblkstat ${vm.name} sda`);
      await vm.virsh(`blkdeviotune ${vm.name} sda --total-iops-sec 5000`);
      await stage.libvirt.killLibvirt("alpha");
      await stage.libvirt.startLibvirt("alpha");
      await expectLocked(vm);
      await point.release();
      await vm.expectReplica(stage.beta);
      await expectWorking(vm);
      for (const { name } of DISKS)
        await vm.virsh(`blockcopy ${vm.name} ${name} ${newPath()} --transient-job --wait --pivot`);
      await expectWorking(vm);
    });

    test.each(
      variants([
        {
          what: "a copy and a resize",
          commands: ({ name }: Vm) => [
            `blockcopy ${name} sdb ${newPath()} --transient-job --wait --pivot`,
            `blockresize ${name} sda 32M`,
          ],
        },
        { what: "nothing", commands: (): string[] => [] },
      ]),
    )("does $what during a pass over uncached disks, and the point has every write", async ({ commands }) => {
      const vm = await newVm([RAW, IMAGE].map((disk) => ({ ...disk, size: "24M", driver: "cache='none'" })));
      // This is more than a first point leaves for its snapshot.
      await vm.io("write -P 99 4M 18M", "flush");
      const pass = await inPoint(vm);
      await expectWorking(vm);
      for (const command of commands(vm)) await vm.virsh(command);
      await vm.write();
      await pass.release();
      await until("a point", async () => (await vm.host.call("points", { domain: vm.name }))[0]?.point);
      const { vbdFiles = [] } = await stage.beta.call("show", { domain: vm.name });
      const copies = vbdFiles.map(({ path }) => path);
      expect(copies).toHaveLength(2);
      await vm.expectWrites(copies, stage.beta);
      for (const path of copies)
        await stage.libvirt.run("beta", "qemu-io", "-r", "-U", "-c", "read -P 99 4M 18M", path);
    });

    test("does not crash libvirtd with a refused backup while other commands reach QEMU", async () => {
      const vm = await newVm([RAW]);
      const point = await inPoint(vm);
      const libvirt = new Libvirt(stage.libvirt.socketFolder("alpha"));
      onTestFinished(() => libvirt.close());
      const { client } = await new LibvirtConnections(libvirt).acquire(await vm.virsh(`domuuid ${vm.name}`));
      let refusals = 0;
      const ask = async () => {
        while (refusals < 60) await client.execute("query-block");
      };
      const toRawFile = async () => {
        const disk = `<disk name='sda' type='file'><driver type='raw'/><target file='${newPath()}'/></disk>`;
        const path = await vm.file(`<domainbackup><disks>${disk}</disks></domainbackup>`);
        return vm.virsh(`backup-begin ${vm.name} ${path}`);
      };
      const kinds = [() => beginBackup(vm, RAW), () => beginBackup(vm, RAW, newPath()), toRawFile];
      const backUp = async () => {
        for (; refusals < 60; refusals++) {
          const error = await kinds[refusals % kinds.length]!().catch(String);
          expect(error).toContain("Job ID 'create-libvirt-");
          const next = `create-libvirt-${Number(/create-libvirt-(\d+)/.exec(error)![1]) + 1}-storage`;
          await expect.poll(async () => JSON.stringify(await client.execute("query-jobs"))).toContain(next);
        }
      };
      await Promise.all([ask(), ask(), backUp()]).finally(point.release);
      await expectWorking(vm);
      await beginBackup(vm, RAW, newPath());
      await untilBackedUp(vm);
    });

    test("lists a forgotten guest as shut off, which Sojourn does not believe", async () => {
      const vm = await newVm([RAW]);
      await vm.write();
      await stage.libvirt.killLibvirt("alpha");
      await vm.run("truncate", "-s", "100", `/run/libvirt/qemu/${vm.name}.xml`);
      await stage.libvirt.startLibvirt("alpha");
      expect(await vm.virsh(`domstate ${vm.name}`)).toBe("shut off");
      await expect(vm.sojourn("migrate", vm.name, "beta")).rejects.toThrow("sojourn start");
      await expect(vm.sojourn("start", vm.name)).rejects.toThrow("but its QEMU runs");
      await expect(vm.sojourn("backup", vm.name, "--to", newPath())).rejects.toThrow("but its QEMU runs");
      const [, pid] = /kill\s+(\d+)/.exec(await vm.sojourn("show", vm.name))!;
      expect(pid).toBe(await vm.run("cat", `/run/libvirt/qemu/${vm.name}.pid`));
      process.kill(Number(pid));
      await expect.poll(() => vm.sojourn("show", vm.name), POLL).toContain("it is shutoff here");
      await vm.sojourn("start", vm.name);
      await vm.expectWrites();
    });

    test("cannot change the disks while the daemon is dead in the middle of a point", async () => {
      const vm = await newVm([RAW, IMAGE]);
      await inPoint(vm);
      await vm.write();
      await stage.alpha.kill9();
      await expect(vm.virsh(snapshotOf(vm, RAW)).finally(() => stage.alpha.start())).rejects.toThrow(REFUSED);
      await vm.expectReplica(stage.beta);
      await expectWorking(vm);
    });

    test("cannot change the disks during an export or a backup", async () => {
      const vm = await newVm([RAW, IMAGE]);
      const exporting = () => vm.sojourn("export", vm.name, newPath());
      expect(await during("source-point-exporting", exporting, () => expectLocked(vm))).toBe("done");
      const resize = `! virsh blockresize ${vm.name} $VBD 64M 2>&1`;
      expect(await vm.sojourn("backup", vm.name, "--run", resize)).toMatch(REFUSED);
      await expectWorking(vm);
    });

    test("backs up a qcow2 image during a point, and takes checkpoints and internal snapshots or fails", async () => {
      const vm = await newVm([IMAGE]);
      const point = await inPoint(vm);
      await vm.write();
      const refusal = await vm.virsh(`snapshot-create-as ${vm.name} inner`).then(() => undefined, String);
      const listed = await vm.run("qemu-img", "snapshot", "-U", "-l", vm.firstPathOf(IMAGE));
      expect(listed.includes("inner"), refusal).toBe(refusal === undefined);
      if (refusal === undefined) await vm.virsh(`snapshot-delete ${vm.name} inner`);
      await vm.virsh(`checkpoint-create-as ${vm.name} first`);
      const target = newPath();
      await beginBackup(vm, IMAGE, target);
      await untilBackedUp(vm);
      await vm.expectWrites([target]);
      await expectLocked(vm);
      // This backup outlasts the point.
      await beginBackup(vm, IMAGE);
      await expect(vm.virsh(`blockresize ${vm.name} sdb 64M`)).rejects.toThrow();
      await point.release();
      const way = async () => (await vm.host.call("show", { domain: vm.name })).vbdFiles?.[0]?.attachment;
      await expect.poll(way, POLL).toBe("qmp, native");
      await vm.write();
      await vm.virsh(`domjobabort ${vm.name}`);
      await expectWorking(vm);
    });

    test("leaves an image whole if internal snapshots use up its room during a point", async () => {
      const vm = await newVm([IMAGE]);
      const point = await inPoint(vm);
      const takeMany = async (): Promise<void> => {
        for (let n = 0; n < 30; n++) await vm.virsh(`snapshot-create-as ${vm.name} inner-${n}`);
      };
      // The message depends on the write at which the room ends.
      await expect(takeMany()).rejects.toThrow(
        /while writing VM state|writev_vmstate failed|Could not create snapshot|does not support snapshots/,
      );
      await point.release();
      await expectWorking(vm);
      const report = await vm.run(
        "sh",
        "-c",
        `qemu-img check -U --output=json ${vm.firstPathOf(IMAGE)}; true`,
      );
      expect(JSON.parse(report)).not.toHaveProperty("corruptions");
    });

    test("cannot change the disks at either end of a migration", async () => {
      const { alpha, beta } = stage;
      const vm = await newVm(DISKS);
      const memory = await stallAt(alpha, "source-memory-copy");
      const postcopy = await stallAt(beta, "destination-postcopy");
      const moved = vm.sojourn("migrate", vm.name, "beta", "--hot-sends", "1");
      await Promise.race([memory.reached(), moved]);
      await expectLocked(vm);
      await expect(beginBackup(vm, IMAGE)).rejects.toThrow(REFUSED);
      await vm.write();
      // These blocks were sent once, so they now wait for post-copy.
      await vm.io("write -P 1 64k 64k");
      await memory.release();
      await Promise.race([postcopy.reached(), moved]);
      vm.host = beta;
      await expect.poll(() => vm.virsh(`domstate ${vm.name}`), POLL).toBe("running");
      await expectLocked(vm);
      await postcopy.release();
      await moved;
      await expectWorking(vm);
    });

    test("works in pre-copy, but a job that outlasts it, or a new file, ends the migration", async () => {
      const vm = await newVm([RAW]);
      const inPrecopy = (work: () => Promise<unknown>) =>
        during(
          "source-precopy",
          () => vm.migrate(stage.beta),
          () => work().then(() => vm.write()),
        );
      await vm.write();
      expect(await inPrecopy(() => beginBackup(vm, RAW))).toContain("a job of libvirt (backup-begin)");
      await vm.virsh(`domjobabort ${vm.name}`);
      await untilBackedUp(vm);
      await vm.write();
      const pivot = `blockcopy ${vm.name} ${RAW.name} ${newPath()} --transient-job --wait --pivot`;
      expect(await inPrecopy(() => vm.virsh(pivot))).toContain(`the disk ${RAW.name}`);
      await vm.migrate(stage.beta);
      await expectWorking(vm);
    });

    test("ends a migration with a change that would not arrive", async () => {
      const vm = await newVm([IMAGE]);
      const after = (line: string) =>
        during(
          "source-memory-copy",
          () => vm.migrate(stage.beta),
          () => vm.virsh(line),
        );
      await vm.virsh(`snapshot-create-as ${vm.name} inner`);
      expect(await after(`snapshot-delete ${vm.name} inner`)).toContain("its snapshots were changed");
      expect(await after(`checkpoint-create-as ${vm.name} first`)).toContain("its checkpoints were changed");
      await vm.virsh(`checkpoint-delete ${vm.name} first`);
      await vm.run("truncate", "-s", "1M", "/var/tmp/more");
      expect(await after(`attach-disk ${vm.name} /var/tmp/more vdz --config`)).toContain(
        "its disks or CDs were changed",
      );
      await vm.virsh(`detach-disk ${vm.name} vdz --config`);
      await vm.write();
      await vm.migrate(stage.beta);
      await expectWorking(vm);
    });

    test.each(variants([RAW, IMAGE]))("detaches a $format disk during a point", async (disk) => {
      const vm = await newVm([RAW, IMAGE]);
      const point = await inPoint(vm);
      await vm.write();
      await vm.virsh(`detach-disk ${vm.name} ${disk.name}`);
      const nodes = async () => JSON.stringify(await vm.query("query-named-block-nodes"));
      await expect.poll(nodes, POLL).not.toContain(disk.name);
      await vm.expectWrites([vm.firstPathOf(disk)]);
      await point.release();
      await expectWorking(vm);
    });

    test.each(variants([IMAGE, RAW]))(
      "loses no write to a $format disk that is attached again during a migration",
      async (disk) => {
        const vm = await newVm([RAW, IMAGE]);
        const outcome = await during(
          "source-memory-copy",
          () => vm.migrate(stage.beta),
          async () => {
            await vm.virsh(
              `detach-disk ${vm.name} ${disk.name}; attach-device ${vm.name} ${await vm.file(vm.xmlOf(disk))}`,
            );
            await vm.write();
          },
        );
        expect(outcome).toContain(`libvirt has detached the disk ${disk.name}`);
        await expectWorking(vm);
        await vm.migrate(stage.beta);
        await expectWorking(vm);
      },
    );

    test.each(variants([IMAGE, RAW]))("finishes a job on a $format disk that began first", async (disk) => {
      const vm = await newVm([disk]);
      const backUp = () => vm.sojourn("backup", vm.name, "--to", newPath());
      await beginBackup(vm, disk);
      await vm.write();
      await expect(backUp()).rejects.toThrow("a job of libvirt (backup-begin)");
      await expect(vm.migrate(stage.beta)).rejects.toThrow("a job of libvirt (backup-begin)");
      await stage.alpha.restart();
      await expect(backUp()).rejects.toThrow("a job of libvirt (backup-begin)");
      await vm.virsh(`domjobabort ${vm.name}`);
      await untilBackedUp(vm);
      // The new daemon has yet to take the disks over, which locks them. Otherwise it would choose the moment.
      await backUp();
      await vm.untilRestored();

      const copy = newPath();
      await vm.virsh(`blockcopy ${vm.name} ${disk.name} ${copy} --transient-job --wait`);
      await expect(backUp()).rejects.toThrow(/blockcopy|mirror|block job/);
      await vm.write();
      await vm.virsh(`blockjob ${vm.name} ${disk.name} --abort`);
      await vm.expectWrites([copy]);
      await vm.migrate(stage.beta);
      await expectWorking(vm);
    });

    test("detaches a disk that the other host has only heard of, and the next point arrives", async () => {
      const { alpha, beta } = stage;
      const vm = new Vm(stage, "web", [{ name: "vda", format: "qcow2" }]);
      const protect = { domain: vm.name, host: "alpha", everyMs: 3_600_000 };
      await vm.start();
      await vm.register();
      const [original] = (await vm.virsh("domblklist web")).match(/\/\S+/g)!;
      await vm.migrate(beta);
      await vm.write();
      const image = vm.firstPathOf({ name: "sdb", format: "qcow2" });
      const create = `head -c 4M /dev/urandom > ${image}.base; qemu-img create -q -f qcow2 -b ${image}.base -F raw ${image}`;
      await vm.run("sh", "-ec", create);
      await vm.virsh(`attach-disk web ${image} sdb --subdriver qcow2 --persistent`);
      // `protect` asks alpha about both disks. The point cannot begin, because the base image takes an hour.
      await beta.call("protect", { ...protect, bandwidth: [{ bytesPerSecond: 1024 }] });
      await beta.call("unprotect", { domain: vm.name });
      await vm.virsh("detach-disk web sdb --persistent");

      await beta.call("protect", protect);
      await until("a point", async () => (await beta.call("points", { domain: vm.name }))[0]?.point);
      await vm.expectWrites([original!], alpha);
    });
  },
);
