/**
 * Tests copies on real logical volumes across a reboot of their host, alpha. A "reboot" deactivates the volumes, which
 * resets their counters, and changes the boot's id. A script says in place of systemd that the host shuts down.
 */

import { execSync } from "node:child_process";
import { closeSync, constants, mkdtempSync, openSync, readFileSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before } from "node:test";
import { afterEach, describe, expect, test } from "vitest";
import { exactState } from "../../node/data/replicas/copy-state.ts";
import { ALLOW_ALL_WRITES } from "../../node/hypervisors/read-only-volumes.ts";
import { NO_LOG } from "../../node/system/log.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { DeviceBlockStore } from "../../storage/blocks/device-block-store.ts";
import { readSysfs, sysfsOf } from "../../storage/files/device-number.ts";
import { SLOW_HOST_SETTINGS } from "../../testnet/hosts/nested-host.ts";
import { newBootId } from "../../testnet/labs/week/boot-ids.ts";
import { DataHosts, type RunningHost } from "../node/data/data-hosts.ts";

const FOLDER = mkdtempSync(join(tmpdir(), "volumes-"));
const BOOT_ID = "/proc/sys/kernel/random/boot_id";
const VOLUME = "/dev/copies/web";
/** Much more than the samples by which a volume is recognised. */
const LARGE_BYTES = 32 << 20;
const KINDS = {
  thick: "--size 4M",
  thin: "--virtualsize 4M --thinpool pool",
  large: `--size ${LARGE_BYTES}b`,
};
/** Another program writes the byte 9 to block 300. */
const WRITE = `printf '\\011' | dd of=${VOLUME} bs=${BLOCK_SIZE_BYTES} seek=300 conv=fsync status=none`;

let hosts: DataHosts;
/** The hosts that the present test has started. */
let running: DataHosts | undefined;
let alpha: RunningHost;
let beta: RunningHost;
let id: string;
let loop: string;

function sh(script: string): string {
  return execSync(script, { cwd: FOLDER, encoding: "utf8", stdio: "pipe" }).trim();
}

/** Runs `work` while a script takes the place of a program. */
async function withProgram(name: string, script: string, work: () => Promise<void>): Promise<void> {
  writeFileSync(join(FOLDER, name), `#!/bin/sh\n${script}\n`, { mode: 0o755 });
  await work().finally(() => sh(`rm ${name}`));
}

before(() => {
  process.env.PATH = `${FOLDER}:${process.env.PATH}`;
  process.env.LVM_SYSTEM_DIR = FOLDER;
  // Delete the file: each change of LVM's metadata in it would count as a change below the volumes.
  loop = sh("truncate -s 128M drive && losetup --find --show drive && rm drive");
  const settings = [
    `devices { global_filter = [ "a|^${loop}$|", "r|.*|" ] }`,
    "activation { monitoring = 0 verify_udev_operations = 1 }",
    "backup { backup = 0 archive = 0 }",
    'global { thin_check_executable = "" }',
  ];
  writeFileSync(join(FOLDER, "lvm.conf"), `${settings.join("\n")}\n`);
  newBootId(join(FOLDER, "boot"));
  sh(`vgcreate copies ${loop} && lvcreate --yes --size 48M --thinpool pool copies`);
  sh(`mount --bind boot ${BOOT_ID}`);
});

after(() => void sh(`umount ${BOOT_ID} && vgremove --force copies && losetup --detach ${loop}`));

afterEach(async () => {
  await running?.stop();
  running = undefined;
  sh("lvremove --yes copies/web");
});

async function createOnAlpha(kind: keyof typeof KINDS = "thick"): Promise<void> {
  sh(`lvcreate --yes ${KINDS[kind]} --name web copies && blkdiscard --zeroout ${VOLUME}`);
  hosts = new DataHosts({
    settings: SLOW_HOST_SETTINGS,
    log: { ...NO_LOG, warn: console.log, error: console.log },
  });
  running = hosts;
  ({ alpha, beta } = hosts);
  for (const host of hosts.all) await host.start();
  id = await alpha.create({ vbds: [{ name: "root", path: VOLUME }] });
  await alpha.write(id, { block: 0, count: 16, byte: 1 });
}

async function leaveAlpha(kind?: keyof typeof KINDS): Promise<void> {
  await createOnAlpha(kind);
  await alpha.migrate(id, beta);
  await beta.write(id, { block: 1, byte: 2 });
}

function shutDown(): Promise<void> {
  return withProgram("systemctl", "echo stopping; exit 1", () => alpha.stop());
}

function boot(): void {
  sh("vgchange --activate n copies && vgchange --activate y copies");
  newBootId(join(FOLDER, "boot"));
}

async function reboot(): Promise<void> {
  await shutDown();
  boot();
  await alpha.start();
}

function permissionAndTags(): string {
  return sh("lvs --noheadings --options lv_permissions,lv_tags --separator ' ' copies/web");
}

function bytesRead(): number {
  return 512 * Number(readSysfs(`${sysfsOf(VOLUME)}/stat`)!.split(/\s+/)[2]);
}

async function expectEqualDisks(): Promise<void> {
  expect(readFileSync(VOLUME).equals(await beta.disk(id))).toBe(true);
  expect(permissionAndTags()).toBe("writeable");
}

async function expectReturnBy(syncMethod: string): Promise<void> {
  expect((await beta.migrate(id, alpha)).rung).toBe(syncMethod);
  await expectEqualDisks();
}

describe("only the changes are read", () => {
  for (const kind of ["thick", "thin"] as const)
    test(`for the way back to a ${kind} volume, after two reboots`, async () => {
      await leaveAlpha(kind);
      await reboot();
      await shutDown();
      boot();
      expect(() => sh(WRITE)).toThrow();
      await alpha.start();
      expect(permissionAndTags()).toBe("writeable");
      await expectReturnBy("bitmaps");
    });

  test("for a replica's next point, also if the shutdown has interrupted one", async () => {
    await leaveAlpha("large");
    await beta.protect(id, alpha);
    for (const isInterrupted of [false, true]) {
      await beta.write(id, { block: 2, byte: isInterrupted ? 3 : 4 });
      if (isInterrupted) {
        alpha.parts.faults.arm("destination-point-before-whole:throw");
        expect(await beta.tryPoint(id)).not.toEqual([]);
      }
      await beta.stop();
      await reboot();
      expect(await exactState(alpha.parts, id)).toBeDefined();
      const before = bytesRead();
      await beta.start();
      await beta.point(id);
      expect(bytesRead() - before).toBeLessThan(LARGE_BYTES / 2);
      await expectEqualDisks();
    }
  });

  test("if LVM fails to allow writes at the start", async () => {
    await leaveAlpha();
    await shutDown();
    boot();
    await withProgram("lvchange", "exit 5", () => alpha.start());
    await expectReturnBy("bitmaps");
  });
});

describe("the volume is compared", () => {
  const BEFORE_BOOT: Record<string, string> = {
    "it was made writable and written": `lvchange -prw ${VOLUME} && ${WRITE}`,
    "it was also made read-only again": `lvchange -prw ${VOLUME} && ${WRITE} && lvchange -pr ${VOLUME}`,
    "an earlier release has written to it": `${ALLOW_ALL_WRITES} && ${WRITE}`,
    "a crash has come before the proof was stored": "rm ../sj-hosts-*/alpha/volume-proofs.json",
  };
  for (const [title, script] of Object.entries(BEFORE_BOOT))
    test(`if ${title}`, async () => {
      await leaveAlpha();
      await shutDown();
      sh(script);
      boot();
      await alpha.start();
      expect(permissionAndTags()).toBe("writeable");
      await expectReturnBy("hashes");
    });

  test("if it was written just before it became read-only", async () => {
    await leaveAlpha();
    await withProgram("lvchange", `${WRITE}; exec lvm lvchange "$@"`, shutDown);
    boot();
    await alpha.start();
    await expectReturnBy("hashes");
  });

  test("if it was written after the boot, without LVM's permission", async () => {
    await leaveAlpha();
    await shutDown();
    boot();
    const reload = (option: string): string =>
      `dmsetup table copies-web | dmsetup reload ${option} copies-web && dmsetup resume copies-web`;
    sh(`${reload("")} && ${WRITE} && ${reload("--readonly")}`);
    await alpha.start();
    await expectReturnBy("hashes");
  });

  test("if it was written after the daemon's start", async () => {
    await leaveAlpha();
    await reboot();
    sh(WRITE);
    await reboot();
    await expectReturnBy("hashes");
  });

  test("if it is activated after the daemon's start", async () => {
    await leaveAlpha();
    await shutDown();
    boot();
    sh(`lvchange --activate n ${VOLUME}`);
    await alpha.start();
    sh(`lvchange --activate y ${VOLUME} && ${WRITE}`);
    await expectReturnBy("hashes");
  });
});

describe("the volume is writable", () => {
  test("after a shutdown of the VM's own host", async () => {
    await createOnAlpha();
    await alpha.service.domains.halt(id);
    await shutDown();
    expect(permissionAndTags()).toBe("writeable");
  });

  test("if only the daemon stops, the kernel uses it, or it has other data", async () => {
    await leaveAlpha();
    await alpha.stop();
    expect(permissionAndTags()).toBe("writeable");
    await alpha.start();
    const claim = openSync(VOLUME, constants.O_EXCL);
    await shutDown().finally(() => closeSync(claim));
    expect(permissionAndTags()).toBe("writeable");
    await alpha.start();
    sh(WRITE);
    await shutDown();
    expect(permissionAndTags()).toBe("writeable");
  });

  test("for an adopted VM, if LVM has failed at the start", async () => {
    await leaveAlpha();
    await beta.stop();
    await shutDown();
    boot();
    await withProgram("lvchange", "exit 5", () => alpha.start());
    await alpha.adopt(id);
    await alpha.write(id, { block: 2, byte: 3 });
  });
});

describe("zeroes on a thin volume", () => {
  for (const [zero, usedPercent] of [
    ["y", 0],
    ["n", 100],
  ] as const) {
    test(`take ${usedPercent} % of its space in a pool with \`--zero ${zero}\``, async () => {
      // `lvchange` fails if it has nothing to change, and the pool zeroes already.
      const setZero = (value: string) => zero === "n" && sh(`lvchange --yes --zero ${value} copies/pool`);
      setZero(zero);
      sh(`lvcreate --yes ${KINDS.thin} --name web copies`);
      // The kernel gets a changed table of the pool only at its next activation.
      boot();
      const store = DeviceBlockStore.open(VOLUME);
      await store.writeZeroes(0, store.sizeBytes, { mayUnmap: true });
      await store.flush();
      await store.close();
      const used = Number(sh("lvs --noheadings --options data_percent copies/web"));
      setZero("y");
      expect(used).toBe(usedPercent);
    });
  }

  const RECEPTIONS = {
    "a move": () => beta.migrate(id, alpha),
    "a recovery point": () => beta.protect(id, alpha).then(() => beta.point(id)),
  };
  for (const [title, receive] of Object.entries(RECEPTIONS))
    test(`are written when ${title} compares it in a pool that does not zero`, async () => {
      await leaveAlpha("thin");
      await alpha.stop();
      // The freed chunks keep their old data.
      sh(`head -c 4M /dev/urandom | dd of=${VOLUME} bs=1M iflag=fullblock conv=fsync status=none`);
      sh(`blkdiscard --force ${VOLUME} && lvchange --yes --zero n copies/pool`);
      try {
        boot();
        await alpha.start();
        await receive();
        await expectEqualDisks();
        expect(Number(sh("lvs --noheadings --options data_percent copies/web"))).toBe(100);
      } finally {
        sh("lvchange --yes --zero y copies/pool");
      }
    });
});
