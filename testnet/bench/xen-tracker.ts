/**
 * `npm run bench -- xen-tracker`: how much the kernel's write tracker slows a guest on Xen. fio in a domain uses a
 * disk without a break, and dom0 (Xen's control system) attaches and detaches the tracker's program in turns. The
 * host is emulated, and its clock counts instructions. No other program talks to the host meanwhile; otherwise its
 * speed would vary by far more than the tracker's cost.
 */

import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import { Command } from "commander";
import { integer } from "../../node/cli/arguments.ts";
import { formatTable } from "../../node/cli/output.ts";
import { StatusLine } from "../harness/status-line.ts";
import { FIO_MEMORY_BYTES, fioArchive } from "../hosts/qemu/guest-fio.ts";
import { modulesInOrder } from "../hosts/qemu/guest-image.ts";
import { xenImages } from "../hosts/xen/dom0-image.ts";
import { XEN_CACHE, type XenPackages, xenPackages } from "../hosts/xen/packages.ts";
import { XenCluster } from "../hosts/xen/xen-cluster.ts";
import { DATA_DIR, type XenHost } from "../hosts/xen/xen-host.ts";
import { parseXenOptions } from "../hosts/xen/xen-options.ts";
import { XenRun } from "../hosts/xen/xen-run.ts";
import { COLUMNS, rowOf } from "./tracker-report.ts";
import type { Turns } from "./tracker-turns.ts";

type Options = { seconds: number; turnMs: number; json?: boolean };

/** This machine's address, as the emulated host sees it. */
const HERE = "10.0.2.2";
const INITRD = "guest-fio.cpio";
/** Paths in dom0. */
const TURNS = "/tmp/tracker-turns.ts";
const LINK = "/sys/fs/bpf/sojourn/link";
/**
 * Finds the line about the domain's `/dev/xvdb` in dom0's list of device-mapper devices. The match has the device's
 * numbers.
 */
const DISK = /^sojourn-\S+-second\s+\((\d+:\d+)\)/m;
/**
 * How long fio works in the guest. This is longer than the measurement, because an emulated host is slow to start it,
 * and to attach and detach the tracker.
 */
const workSeconds = (seconds: number): number => 10 + Math.ceil(1.1 * seconds);
const JOBS = [
  { job: "4k random write QD1", fio: ["--rw=randwrite", "--bs=4k", "--iodepth=1"] },
  { job: "4k random write QD16", fio: ["--rw=randwrite", "--bs=4k", "--iodepth=16"] },
  { job: "4k random read QD1", fio: ["--rw=randread", "--bs=4k", "--iodepth=1"] },
  { job: "4k random read QD16", fio: ["--rw=randread", "--bs=4k", "--iodepth=16"] },
] as const;

export async function runXenTracker(argv: readonly string[]): Promise<boolean> {
  const options = new Command("xen-tracker")
    .description("fio in a VM of a nested Xen host, with dom0's write tracker and without in turns")
    .option("--seconds <n>", "of each job, by that host's clock", integer({ min: 20, max: 3600 }), 50)
    .option(
      "--turn-ms <n>",
      "how long the tracker is attached, or is not",
      integer({ min: 100, max: 60_000 }),
      500,
    )
    .option("--json", "print JSON, with every turn")
    .parse([...argv], { from: "user" })
    .opts<Options>();
  const status = new StatusLine(process.stderr);
  const say = (what: string): void => status.update(what);
  const packages = await xenPackages(XEN_CACHE, say);
  const images = await xenImages(packages, { cacheDir: XEN_CACHE, say });
  const guestMemoryMib = (FIO_MEMORY_BYTES >> 20) + 80;
  const cluster = await XenCluster.start(["A"], {
    images,
    qemu: "qemu-system-x86_64",
    say,
    guestMemoryMib,
    countsInstructions: true,
  });
  try {
    const [host] = cluster.hosts as [XenHost];
    const guest = await bootGuest(cluster, say);
    const results: { job: string; turns: Turns }[] = [];
    const measureOn = async (disk: string): Promise<void> => {
      for (const { job, fio } of JOBS) {
        say(`${disk}: ${job}`);
        results.push({ job: `${disk}: ${job}`, turns: await measure(guest, host, { fio, ...options }) });
      }
    };
    await measureOn("file");
    await ownDevice(host, packages);
    await measureOn("device");
    status.end();
    const rows = results.map(({ job, turns }) => rowOf(job, turns));
    const text = options.json ? JSON.stringify({ options, rows, results }) : formatTable(COLUMNS, rows);
    process.stdout.write(`${text}\n`);
    return true;
  } finally {
    status.end();
    await cluster.stop();
  }
}

/** Boots a guest that does nothing by itself, on a host without other work. */
async function bootGuest(cluster: XenCluster, say: (what: string) => void): Promise<XenRun> {
  const [host] = cluster.hosts as [XenHost];
  const kernels = "/var/lib/sojourn/kernels";
  // Join the two archives uncompressed: Xen's library can unpack a compressed initramfs, but only the first archive
  // in it.
  await bring(host, await fioArchive(), `{ gzip -dc /lab/guest-initrd.gz; gzip -dc; } >${kernels}/${INITRD}`);
  await bring(host, await readFile(join(import.meta.dirname, "tracker-turns.ts")), `cat >${TURNS}`);
  // Keep the disks in memory. Otherwise dom0 would write them to its own disk at irregular times, which would change
  // the guest's speed.
  await host.must(`mkdir -p ${DATA_DIR}/vbds && mount -t tmpfs tmpfs ${DATA_DIR}/vbds`);
  const idle = ["--pages-per-second", "0", "--blocks-per-second", "0", "--files-per-second", "0"];
  const options = parseXenOptions(["--memory", `${FIO_MEMORY_BYTES}`, ...idle]);
  const guest = new XenRun(cluster, { options, type: "pvh", say });
  await guest.begin({ initrd: INITRD });
  // Write the whole disk once, so that its file already has all its blocks when the measurement begins.
  await guest.fio(host, ["--rw=write", "--bs=1M", "--filename=/dev/xvdb"]);
  // Wait until the guest uses its disks directly. From then on it does not need the daemon, which is stopped because
  // it would take time from the only processor.
  await host.must("until cat /proc/[0-9]*/stat | grep -q 'xvdb-0) .* 15 -5 '; do sleep 1; done");
  await host.must("pkill -STOP -f /opt/sojourn/");
  return guest;
}

/**
 * Moves the guest's disk to a block device in memory. Then there is neither a file system nor a loop device's thread
 * below it, as with a logical volume.
 */
async function ownDevice(host: XenHost, { modules }: XenPackages): Promise<void> {
  const [module] = await modulesInOrder(modules, ["brd"]);
  await bring(host, module!.data, "cat >/tmp/brd.ko");
  const steps = [
    "name=$(dmsetup ls | grep -o '^sojourn-\\S*-second')",
    'sectors=$(dmsetup table "$name" | cut -d " " -f 2)',
    "insmod /tmp/brd.ko rd_nr=1 rd_size=$((sectors / 2))",
    "head -c $((512 * sectors)) /dev/zero >/dev/ram0",
    'dmsetup load "$name" --table "0 $sectors linear $(cat /sys/block/ram0/dev) 0"',
    'dmsetup suspend "$name" && dmsetup resume "$name"',
  ];
  await host.must(steps.join(" &&\n"));
}

async function measure(
  guest: XenRun,
  host: XenHost,
  { fio, seconds, turnMs }: Options & { fio: readonly string[] },
): Promise<Turns> {
  const disk = DISK.exec(await host.must("dmsetup ls"))?.[1];
  const command = `node ${TURNS} /opt/sojourn ${LINK} /sys/dev/block/${disk} ${seconds} ${turnMs}`;
  const time = ["--time_based", `--runtime=${workSeconds(seconds)}`, "--filename=/dev/xvdb"];
  // The emulated host's clock is slower than this machine's, so wait five times as long.
  const turns = host.must(command, { timeoutMs: 5 * workSeconds(seconds) * 1000 });
  const [text] = await Promise.all([turns, guest.fio(host, [...fio, ...time], turns)]);
  return JSON.parse(text) as Turns;
}

/** Runs a command on the host, and sends it `content` as its input. */
async function bring(host: XenHost, content: Buffer, command: string): Promise<void> {
  const server = createServer((_, response) => response.end(content)).listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  await host.must(`busybox wget -q -O - http://${HERE}:${port}/ | ${command}`);
  server.close();
}
