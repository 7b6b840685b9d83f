/**
 * Runs the tests for attachments with `DmAttachment`, on a kernel that has the needed modules. `npm run test:kernel`
 * runs this file.
 */

import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { promisify } from "node:util";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { DmAttachment, type DmAttachmentOptions } from "../../node/data/attachment/dm/dm-attachment.ts";
import { VbdDevice } from "../../node/hypervisors/kernel/vbd-device.ts";
import { WriteTracker } from "../../node/hypervisors/kernel/write-tracker.ts";
import { createLog } from "../../node/system/log.ts";
import { adminPath } from "../../node/system/run.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../protocol/units.ts";
import { occupiedBytes } from "../../storage/files/path-size.ts";
import { ExportRegistry } from "../../storage/nbd/export-registry.ts";
import { NbdServer } from "../../storage/nbd/server.ts";
import {
  attachmentContract,
  type Guest,
  type Incoming,
  readBlock,
  VBD_BYTES,
} from "../contract/attachment.contract.ts";
import { AttachmentFolder } from "../node/data/attachment/attachment-folder.ts";
import type { WriterReport } from "./verifying-writer.ts";

const DOMAIN = "6d0a2c1e-0000-4000-8000-000000000001";
const run = promisify(execFile);
const hasUdev = existsSync("/run/udev/control");

/** How many times the test switches the disks, either from direct use to the daemon or back. */
const EXCHANGES = Number(process.env.EXCHANGES ?? 10);
/** How often the daemon is killed during one window (the time in which the daemon serves the disks). */
const KILLS = 10;

/** The devices that the kernel has made for partitions on NBD devices. */
function partitionsOfNbd(): string[] {
  const disks = readdirSync("/sys/block").filter((name) => name.startsWith("nbd"));
  return disks
    .flatMap((disk) => readdirSync(join("/sys/block", disk)))
    .filter((name) => /^nbd\d+p/.test(name));
}

/**
 * Runs `work` while each call of `dmsetup` first runs the shell code `fault`. In that code, `isFirst` succeeds only once,
 * and `dmsetup` is the real program.
 */
async function withFaultyDmsetup(fault: string, work: () => Promise<unknown>): Promise<void> {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-tools-"));
  const script = [
    "#!/bin/sh",
    `export PATH='${adminPath()}'`,
    `isFirst() { mkdir '${folder}/called' 2>/dev/null; }`,
    fault,
    'exec dmsetup "$@"',
  ];
  writeFileSync(join(folder, "dmsetup"), `${script.join("\n")}\n`, { mode: 0o755 });
  const { PATH = "/usr/bin" } = process.env;
  process.env.PATH = `${folder}:${PATH}`;
  try {
    await work();
    expect(existsSync(join(folder, "called"))).toBe(true);
  } finally {
    process.env.PATH = PATH;
    rmSync(folder, { recursive: true });
  }
}

class Writer {
  readonly #child: ChildProcess;
  #output = "";
  /** Resolves when the program has opened the device. */
  readonly begun: Promise<unknown>;

  constructor(path: string) {
    const program = join(import.meta.dirname, "verifying-writer.js");
    const stdio = ["ignore", "pipe", "inherit"] as const;
    this.#child = spawn(process.execPath, [program, path, `${blockCountOf(VBD_BYTES)}`], {
      stdio: [...stdio],
    });
    this.#child.stdout!.on("data", (data) => (this.#output += data));
    this.begun = once(this.#child.stdout!, "data");
  }

  async end(): Promise<WriterReport> {
    const closed = once(this.#child, "close");
    this.#child.kill();
    await closed;
    return JSON.parse(this.#output) as WriterReport;
  }
}

class Stage {
  readonly #path = mkdtempSync(join(tmpdir(), "sojourn-dm-"));
  readonly folder = new AttachmentFolder(this.#path);

  get devices(): VbdDevice[] {
    return this.folder.vbds.map((vbd) => new VbdDevice(DOMAIN, vbd));
  }

  options(incoming?: Incoming): DmAttachmentOptions {
    const { nbdSocketPath } = this.folder;
    return {
      ...this.folder.options(incoming),
      domain: DOMAIN,
      nbdSocketPath,
      log: createLog({ level: "warn", sink: (line) => process.stderr.write(`${line}\n`) }),
    };
  }

  /**
   * Creates the guest's block devices and connects them to the NBD exports of its disks, as the hypervisor does when
   * it starts a domain on this host.
   */
  async startGuest(): Promise<void> {
    for (const [index, device] of this.devices.entries()) await device.createOnExport(this.place(index));
  }

  place(vbd: number): { sizeBytes: number; exportName: string; socketPath: string } {
    return { ...this.folder.vbds[vbd]!, socketPath: this.folder.nbdSocketPath };
  }

  async remove(): Promise<void> {
    for (const device of this.devices) await device.remove();
    await this.folder.end();
    rmSync(this.#path, { recursive: true });
  }

  /** Reads and writes the disks as Xen does for a guest, that is, without the page cache. */
  guest(): Guest {
    const { devices } = this;
    const fill = (byte: number, length: number): string =>
      `tr '\\0' '\\${byte.toString(8)}' </dev/zero | head -c ${length}`;
    const place = (offset: number, length: number, count: "seek" | "skip"): string => {
      // If the range consists of whole blocks, send one request for each block, as a guest's file system does.
      const unit = (offset | length) % BLOCK_SIZE_BYTES === 0 ? BLOCK_SIZE_BYTES : 512;
      return `bs=${unit} ${count}=${offset / unit} count=${length / unit} status=none`;
    };
    const sh = (script: string): Promise<{ stdout: string }> => run("sh", ["-c", script]);
    return {
      write: async (vbd, offset, length, byte) => {
        const where = `${place(offset, length, "seek")} iflag=fullblock oflag=direct conv=notrunc`;
        await sh(`${fill(byte, length)} | dd of=${devices[vbd]!.path} ${where}`);
      },
      zero: async (vbd, offset, length) =>
        void (await sh(`blkdiscard -z -o ${offset} -l ${length} ${devices[vbd]!.path}`)),
      // While a disk is used directly, its file refuses discards, so that it keeps its space. Write zeroes instead.
      discard: async (vbd, offset, length) => {
        const range = `-o ${offset} -l ${length} ${devices[vbd]!.path}`;
        await sh(`blkdiscard ${range} || blkdiscard -z ${range}`);
      },
      holds: async (vbd, offset, length, byte) => {
        const read = `dd if=${devices[vbd]!.path} iflag=direct ${place(offset, length, "skip")}`;
        const { stdout } = await sh(`${read} | md5sum; ${fill(byte, length)} | md5sum`);
        const [found, expected] = stdout.trim().split("\n");
        return found === expected;
      },
    };
  }
}

attachmentContract("dm", async (incoming) => {
  const stage = new Stage();
  await stage.folder.begin(incoming);
  const { devices } = stage;
  if (incoming !== undefined) {
    // A domain that migrates to this host needs its devices before its memory arrives. At that time its exports do
    // not exist yet, so first connect the devices to a placeholder.
    for (const device of devices)
      await device.createOnPlaceholder(`${stage.folder.nbdSocketPath}-placeholder`);
  }
  let attachment = await DmAttachment.open(stage.options(incoming));
  if (incoming === undefined) await stage.startGuest();
  else for (const [index, device] of devices.entries()) await device.ensureServed(stage.place(index));
  await attachment.endWindow();
  expect(attachment.isNative).toBe(incoming === undefined);
  return {
    attachment,
    guest: stage.guest(),
    paths: stage.folder.vbds.map((vbd) => vbd.path),
    reopen: async () => {
      await attachment.close();
      attachment = await DmAttachment.open(stage.options());
      expect(attachment.isNative).toBe(true);
      return attachment;
    },
    remove: async () => {
      await attachment.beginWindow();
      await stage.remove();
      await attachment.close();
    },
  };
});

describe("when the kernel uses a vbd directly, without the daemon", () => {
  let stage: Stage;
  let attachment: DmAttachment;
  let guest: Guest;

  beforeEach(async () => {
    stage = new Stage();
    await stage.folder.begin();
  });
  afterEach(async () => {
    await attachment.beginWindow();
    await stage.remove();
    await attachment.close();
  });

  async function begin(): Promise<void> {
    attachment = await DmAttachment.open(stage.options());
    await stage.startGuest();
    await attachment.endWindow();
    expect(attachment.isNative).toBe(true);
    guest = stage.guest();
  }

  test("I/O goes through the daemon only during a window", async () => {
    await begin();
    expect(stage.folder.server.connectionCount).toBe(0);
    await attachment.beginWindow();
    expect(stage.folder.server.connectionCount).toBe(2);
    await attachment.endWindow();
    expect(stage.folder.server.connectionCount).toBe(0);
  });

  test("the host's kernel never looks for partitions on a guest's disk", async () => {
    await begin();
    const [device] = stage.devices as [VbdDevice];
    const firstSector = Buffer.alloc(512);
    // One Linux partition of 1000 sectors that begins at sector 8, and the mark of a partition table.
    firstSector.set([0, 0, 0, 0, 0x83, 0, 0, 0, 8, 0, 0, 0, 0xe8, 3, 0, 0], 446);
    firstSector.set([0x55, 0xaa], 510);
    const file = join(tmpdir(), "first-sector");
    writeFileSync(file, firstSector);
    await run("dd", [`if=${file}`, `of=${device.path}`, "oflag=direct", "conv=notrunc"]);
    for (let round = 0; round < 2; round++) {
      await attachment.beginWindow();
      expect((await readBlock(attachment, 0, 0)).subarray(0, 512)).toEqual(firstSector);
      expect(partitionsOfNbd()).toEqual([]);
      await attachment.endWindow();
    }
  });

  test("on a device, guest and daemon each read what the other wrote last, in several windows", async () => {
    stage.folder.useDevices();
    await begin();
    for (let round = 1; round <= 3; round++) {
      await guest.write(0, 0, BLOCK_SIZE_BYTES, round);
      await attachment.beginWindow();
      expect(await readBlock(attachment, 0, 0)).toEqual(Buffer.alloc(BLOCK_SIZE_BYTES, round));
      await guest.write(0, 0, BLOCK_SIZE_BYTES, 0x40 + round);
      await attachment.endWindow();
      expect(await guest.holds(0, 0, BLOCK_SIZE_BYTES, 0x40 + round)).toBe(true);
    }
    await attachment.beginWindow();
    const [first] = attachment.startRounds();
    expect(first?.untrusted).toBeUndefined();
    expect([...first!.written]).toEqual([0]);
  });

  test("a file keeps all of its disk space outside of windows, even if the guest discards blocks", async () => {
    await begin();
    const { path, sizeBytes } = stage.folder.vbds[0]!;
    expect(occupiedBytes(path)).toBeGreaterThanOrEqual(sizeBytes);
    await expect(run("blkdiscard", [stage.devices[0]!.path])).rejects.toThrow(/not supported/);
    expect(occupiedBytes(path)).toBeGreaterThanOrEqual(sizeBytes);
    await attachment.beginWindow();
    await run("blkdiscard", [stage.devices[0]!.path]);
    expect(occupiedBytes(path)).toBeLessThan(sizeBytes);
    await attachment.endWindow();
    expect(occupiedBytes(path)).toBeGreaterThanOrEqual(sizeBytes);
  });

  test("a thin file from an earlier release is fully allocated when the daemon opens it", async () => {
    await begin();
    await attachment.close();
    const { path, sizeBytes } = stage.folder.vbds[0]!;
    await run("fallocate", ["--punch-hole", "--length", `${sizeBytes / 2}`, path]);
    attachment = await DmAttachment.open(stage.options());
    await attachment.endWindow();
    expect(attachment.isNative).toBe(true);
    expect(occupiedBytes(path)).toBeGreaterThanOrEqual(sizeBytes);
  });

  test("a vbd is not trusted if another program has written to its device", async () => {
    stage.folder.useDevices();
    await begin();
    await run("dd", [
      "if=/dev/urandom",
      `of=${stage.folder.vbds[1]!.path}`,
      "bs=4096",
      "count=1",
      "oflag=direct",
    ]);
    await attachment.beginWindow();
    expect(attachment.startRounds()[1]?.untrusted).toMatch(/something other than the VM wrote/);
  });

  test("the host's LVM does not activate a volume group that the guest made on a vbd", {
    skip: !hasUdev,
  }, async () => {
    await begin();
    const [{ path }] = stage.devices as [VbdDevice];
    // The guest sees this disk only.
    const lvm = (command: string, ...args: readonly string[]): Promise<unknown> =>
      run(command, ["--config", `devices { filter = [ "a|^${path}$|", "r|.*|" ] }`, ...args]);
    await lvm("pvcreate", path);
    await lvm("vgcreate", "--physicalextentsize", "64k", "inner", path);
    const inactive = ["--activate", "n", "--wipesignatures", "n", "--zero", "n"];
    await lvm("lvcreate", ...inactive, "--extents", "4", "--name", "data", "inner");
    for (let round = 0; round < 2; round++) {
      await attachment.beginWindow();
      await run("udevadm", ["settle"]);
      await attachment.endWindow();
      await run("udevadm", ["settle"]);
    }
    expect(attachment.isNative).toBe(true);
    expect((await run("dmsetup", ["ls"])).stdout).not.toMatch(/^inner-/m);
  });

  test("a disk of which the host has made other devices is kept, and the error says how to remove them", async () => {
    await begin();
    const [device] = stage.devices as [VbdDevice];
    await run("dmsetup", ["create", "inner-pool", "--table", `0 8 linear ${device.path} 0`]);
    const number = ["--columns", "--noheadings", "--separator", ":", "-o", "major,minor"];
    const { stdout: pool } = await run("dmsetup", ["info", ...number, "inner-pool"]);
    await run("dmsetup", ["create", "inner-data", "--table", `0 8 linear ${pool.trim()} 0`]);
    await expect(device.remove()).rejects.toThrow(/`dmsetup remove inner-data inner-pool`/);
    await run("dmsetup", ["remove", "inner-data", "inner-pool"]);
    await device.remove();
    expect(existsSync(device.path)).toBe(false);
  });

  test("a vbd is not trusted if the kernel's write tracker was removed", async () => {
    await begin();
    await guest.write(0, 0, BLOCK_SIZE_BYTES, 1);
    for (const { path } of stage.devices) WriteTracker.forgetDevice(path);
    await attachment.harvest();
    await attachment.beginWindow();
    expect(attachment.startRounds()[0]?.untrusted).toMatch(/tracker was removed/);
  });

  const ways = (): unknown[] => stage.devices.map(({ way }) => way);

  /** Ends a window so that the first disk is switched, the second fails, and the first cannot be switched back. */
  async function failHalfway(): Promise<void> {
    await begin();
    await attachment.beginWindow();
    await withFaultyDmsetup('[ "$1" = load ] && ! isFirst && exit 1', () =>
      expect(attachment.endWindow()).rejects.toThrow(/dmsetup load/),
    );
    expect(ways()).toEqual(["native", "served"]);
    expect(attachment.untrusted()[0]).toMatch(/failed halfway/);
  }

  test("after a switch to direct use has failed halfway, the next window sees all writes", async () => {
    await failHalfway();
    await guest.write(0, 0, BLOCK_SIZE_BYTES, 0x61);
    await attachment.beginWindow();
    expect(ways()).toEqual(["served", "served"]);
    expect(attachment.startRounds()[0]!.written.has(0)).toBe(true);
    expect(await readBlock(attachment, 0, 0)).toEqual(Buffer.alloc(BLOCK_SIZE_BYTES, 0x61));
    await guest.write(0, BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x62);
    expect([...attachment.takeRound()[0]!]).toEqual([1]);
  });

  test("after a switch to direct use has failed halfway, the next harvest completes it", async () => {
    stage.folder.useDevices();
    await failHalfway();
    await guest.write(0, 0, BLOCK_SIZE_BYTES, 0x61);
    await attachment.harvest();
    expect(ways()).toEqual(["native", "native"]);
    expect(attachment.written()[0]!.has(0)).toBe(true);
  });

  /** Checks that no device is suspended. A write to such a device would hang, and the test with it. */
  async function expectResumed(): Promise<void> {
    for (const { path } of stage.devices) {
      const { stdout } = await run("dmsetup", ["info", basename(path)]);
      expect(stdout).toMatch(/State: +ACTIVE/);
    }
    await guest.write(0, 0, BLOCK_SIZE_BYTES, 0x63);
    expect(await guest.holds(0, 0, BLOCK_SIZE_BYTES, 0x63)).toBe(true);
  }

  test("a switch succeeds although `dmsetup resume` fails once", async () => {
    await begin();
    const fault = '[ "$1" = resume ] && isFirst && exit 1';
    await withFaultyDmsetup(fault, () => attachment.beginWindow());
    expect(ways()).toEqual(["served", "served"]);
    await expectResumed();
    await withFaultyDmsetup(fault, () => attachment.endWindow());
    expect(ways()).toEqual(["native", "native"]);
    await expectResumed();
  });

  test("a switch fails, and the guest goes on, if a failed `dmsetup resume` drops the new table", async () => {
    await begin();
    await withFaultyDmsetup('[ "$1" = resume ] && isFirst && dmsetup clear "$2" && exit 1', () =>
      expect(attachment.beginWindow()).rejects.toThrow(/dmsetup resume/),
    );
    expect(attachment.isNative).toBe(true);
    expect(ways()).toEqual(["native", "native"]);
    await expectResumed();
  });

  test("the guest goes on if a switch fails, and the first attempt to undo it fails too", async () => {
    await begin();
    const faults = ['[ "$1" = suspend ] && dmsetup "$@" && exit 1', '[ "$1" = clear ] && isFirst && exit 1'];
    await withFaultyDmsetup(faults.join("\n"), () =>
      expect(attachment.beginWindow()).rejects.toThrow(/dmsetup suspend/),
    );
    expect(ways()).toEqual(["native", "native"]);
    await expectResumed();
  });

  test("switching between daemon and direct use under load causes no error and loses no write", async () => {
    stage.folder.useDevices();
    await begin();
    const writers = stage.devices.map(({ path }) => new Writer(path));
    await Promise.all(writers.map((writer) => writer.begun));
    for (let done = 0; done < EXCHANGES; done += 2) {
      await attachment.beginWindow();
      await attachment.endWindow();
      expect(attachment.isNative).toBe(true);
    }
    for (const writer of writers) {
      const { errors, writes } = await writer.end();
      expect(errors).toEqual([]);
      expect(writes).toBeGreaterThan(0);
    }
    await attachment.beginWindow();
    expect(attachment.startRounds().map(({ untrusted }) => untrusted)).toEqual([undefined, undefined]);
  });

  test("if the daemon is killed during a window, the guest's writes continue without an error", async () => {
    await begin();
    await attachment.beginWindow();
    for (let kill = 0; kill < KILLS; kill++) {
      await stage.folder.restart();
      const waiting = guest.write(1, kill * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 0x50 + kill);
      attachment = await DmAttachment.open(stage.options());
      await attachment.beginWindow();
      await waiting;
    }
    const [, second] = attachment.startRounds();
    expect(second?.untrusted).toBeUndefined();
    expect([...second!.written]).toEqual(Array.from({ length: KILLS }, (_, block) => block));
  });
});

test("a daemon that is killed while the kernel waits for it ends at once, and its socket can be used again", async () => {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-dm-"));
  const program = join(import.meta.dirname, "silent-daemon.js");
  const socketPath = join(folder, "nbd");
  const daemon = spawn(process.execPath, [program, DOMAIN, socketPath], {
    stdio: ["ignore", "pipe", "inherit"],
  });
  try {
    await once(daemon.stdout, "data");
    daemon.kill("SIGKILL");
    await once(daemon, "exit", { signal: AbortSignal.timeout(10_000) });
    const next = new NbdServer({ exports: new ExportRegistry() });
    await next.listen({ unixPath: socketPath });
    await next.stop();
  } finally {
    await new VbdDevice(DOMAIN, { name: "silent", sizeBytes: 1 << 20 }).remove();
    rmSync(folder, { recursive: true });
  }
});
