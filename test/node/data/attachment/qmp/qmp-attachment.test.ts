import { execFileSync, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, statfsSync, symlinkSync, truncateSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { QmpAttachment } from "../../../../../node/data/attachment/qmp/qmp-attachment.ts";
import { nativeOptions, upperOptions } from "../../../../../node/hypervisors/qmp/vbd-nodes.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../../../protocol/units.ts";
import { attachmentContract, readBlock, VBD_BYTES } from "../../../../contract/attachment.contract.ts";
import { mayMount } from "../../../../privileges.ts";
import { SEED } from "../../../../seeded.ts";
import { Random } from "../../../../storage/random.ts";
import { hasQemu } from "../../../hypervisors/qmp/qemu.ts";
import { QemuStage, qemuGuest } from "./qemu-stage.ts";

if (hasQemu) {
  attachmentContract("qmp", async (incoming) => {
    const stage = new QemuStage();
    await stage.folder.begin(incoming);
    let attachment = await QmpAttachment.open(stage.options(incoming));
    await stage.startQemu();
    await attachment.endWindow();
    expect(attachment.isNative).toBe(incoming === undefined);
    return {
      attachment,
      guest: qemuGuest(stage),
      paths: stage.folder.vbds.map((vbd) => vbd.path),
      reopen: async () => {
        await attachment.close();
        attachment = await QmpAttachment.open(stage.options());
        await attachment.endWindow();
        expect(attachment.isNative).toBe(true);
        return attachment;
      },
      remove: async () => {
        await attachment.close();
        await stage.remove();
      },
    };
  });
}

/** Loop devices need root, and a kernel that supports them. */
const hasLoopDevices = process.getuid?.() === 0 && spawnSync("losetup", ["--find"]).status === 0;

test.skipIf(!hasQemu || !hasLoopDevices)(
  "a vbd on a block device can be switched to an NBD export and tracked, like one in a file",
  async () => {
    const stage = new QemuStage();
    let attachment: QmpAttachment | undefined;
    try {
      await stage.folder.begin();
      stage.folder.useDevices();
      attachment = await QmpAttachment.open(stage.options());
      await stage.startQemu();
      await attachment.endWindow();
      expect(attachment.isNative).toBe(true);
      await stage.io(0, "write -P 7 4096 4096");
      await attachment.beginWindow();
      await stage.io(1, "write -P 8 8192 4096");
      expect(attachment.startRounds().map(({ written }) => [...written])).toEqual([[1], [2]]);
      expect(await readBlock(attachment, 0, 1)).toEqual(Buffer.alloc(BLOCK_SIZE_BYTES, 7));
      attachment.stopRounds();
      await attachment.endWindow();
      expect(attachment.isNative).toBe(true);
      await stage.io(1, "read -P 8 8192 4096");
    } finally {
      await attachment?.close();
      await stage.remove();
    }
  },
);

describe.skipIf(!hasQemu || !mayMount())("if the disk with the logs is full when a window begins", () => {
  /**
   * The disk is so large that its logs have pages which were never written. Space for these pages must be reserved,
   * too.
   */
  const SIZE_BYTES = 1 << 30;
  const ROOM_BYTES = 1 << 20;
  let stage: QemuStage;
  let attachment: QmpAttachment;
  let room: string;

  beforeEach(async () => {
    stage = new QemuStage();
    room = join(stage.qemus.path, "room");
    mkdirSync(room);
    execFileSync("mount", ["-t", "tmpfs", "-o", `size=${ROOM_BYTES}`, "tmpfs", room]);
    stage.folder.vbds = stage.folder.vbds.map((vbd) => {
      return { ...vbd, sizeBytes: SIZE_BYTES, dirtyLogPath: join(room, vbd.name) };
    });
    await stage.folder.begin();
    attachment = await QmpAttachment.open(stage.options());
    await stage.startQemu();
    await attachment.endWindow();
    for (const vbd of [0, 1]) await stage.io(vbd, "write -P 1 0 4096");
    const { bavail, bsize } = statfsSync(room);
    writeFileSync(join(room, "ballast"), Buffer.alloc(bavail * bsize));
  });
  afterEach(async () => {
    await attachment.close();
    execFileSync("umount", ["-l", room]);
    await stage.remove();
  });

  test("a window can begin although the disk with the logs is full, and no written block is forgotten", async () => {
    await attachment.beginWindow();
    expect(attachment.startRounds().map(({ written, untrusted }) => [[...written], untrusted])).toEqual([
      [[0], undefined],
      [[0], undefined],
    ]);
  });

  test("a window can end although the disk with the logs is full, and the next one knows every written block", async () => {
    await attachment.beginWindow();
    attachment.stopRounds();
    await attachment.endWindow();
    expect(attachment.isNative).toBe(true);
    for (const vbd of [0, 1]) await stage.io(vbd, "write -P 1 4096 4096");
    await attachment.beginWindow();
    expect(attachment.startRounds().map(({ written, untrusted }) => [[...written], untrusted])).toEqual([
      [[0, 1], undefined],
      [[0, 1], undefined],
    ]);
  });
});

test.skipIf(!hasQemu)("a QEMU that cannot reach Sojourn's exports is left alone until it can", async () => {
  const stage = new QemuStage();
  const nbdSocketPath = join(stage.qemus.path, "later");
  await stage.folder.begin();
  const attachment = await QmpAttachment.open({ ...stage.options(), nbdSocketPath });
  try {
    await stage.startQemu({ native: true });
    await expect(attachment.endWindow()).rejects.toMatchObject({ code: "QMP_ERROR" });
    await expect(attachment.beginWindow()).rejects.toMatchObject({ code: "QMP_ERROR" });
    await stage.io(0, "write -P 1 0 4096");
    symlinkSync(stage.folder.nbdSocketPath, nbdSocketPath);
    await attachment.beginWindow();
    expect(attachment.startRounds()[0]).toMatchObject({
      untrusted: expect.stringContaining("writes were not recorded"),
    });
    await stage.io(0, "write -P 1 8192 4096");
    expect([...attachment.takeRound()[0]!]).toEqual([2]);
  } finally {
    await attachment.close();
    await stage.remove();
  }
});

describe.skipIf(!hasQemu)("if QEMU uses a vbd's file directly", () => {
  let stage: QemuStage;
  let attachment: QmpAttachment;

  beforeEach(async () => {
    stage = new QemuStage();
    await stage.folder.begin();
    attachment = await QmpAttachment.open(stage.options());
    await stage.startQemu();
    await attachment.endWindow();
  });
  afterEach(async () => {
    await attachment.close();
    await stage.remove();
  });

  /** Resolves when the attachment has noticed that QEMU has ended. */
  async function noticed(): Promise<void> {
    await stage.qemu!.kill();
    await attachment.beginWindow();
  }

  test("a vbd's reads and writes pass through Sojourn only during a window", async () => {
    expect(stage.folder.server.connectionCount).toBe(0);
    expect(stage.folder.exports.names()).toEqual([]);
    await stage.io(0, "write -P 1 0 4096");
    await attachment.beginWindow();
    expect(stage.folder.server.connectionCount).toBe(2);
    await attachment.endWindow();
    expect(stage.folder.server.connectionCount).toBe(0);
  });

  test("a vbd's record of written blocks is not trusted after QEMU was killed, nor by the next daemon", async () => {
    await stage.io(0, "write -P 1 0 4096");
    await noticed();
    for (const { written, untrusted } of attachment.startRounds()) {
      expect(untrusted).toMatch(/the last writes were tracked only by sojourn-3-\w+, which is gone/);
      expect(written.population).toBe(blockCountOf(VBD_BYTES));
    }
    await attachment.close();
    attachment = await QmpAttachment.open(stage.options());
    expect(attachment.startRounds()[0]?.written.population).toBe(blockCountOf(VBD_BYTES));
  });

  test("a window opens, with an untrusted record, if QEMU dies while its guest is moved there", async () => {
    await stage.io(0, "write -P 1 0 4096");
    process.kill(stage.qemu!.pid, "SIGSTOP");
    const opened = attachment.beginWindow();
    opened.catch(() => undefined);
    try {
      await expect.poll(() => stage.folder.exports.names()).not.toEqual([]);
    } finally {
      await stage.qemu!.kill();
    }
    await opened;
    expect(attachment.startRounds().map(({ untrusted }) => untrusted === undefined)).toEqual([false, false]);
  });

  test("a vbd's record of written blocks is not trusted if QEMU died while no daemon ran", async () => {
    await stage.io(1, "write -P 1 0 4096");
    await attachment.close();
    await stage.qemu!.kill();
    attachment = await QmpAttachment.open(stage.options());
    expect(attachment.startRounds().map(({ untrusted }) => untrusted === undefined)).toEqual([false, false]);
  });

  test("a vbd's record of written blocks is still trusted if QEMU was killed during a window", async () => {
    await stage.io(0, "write -P 1 4096 4096");
    await attachment.beginWindow();
    await stage.io(0, "write -P 1 8192 4096");
    await stage.qemu!.kill();
    await stage.startQemu();
    await attachment.endWindow();
    expect(attachment.isNative).toBe(true);
    await stage.io(0, "write -P 1 12288 4096");
    await attachment.beginWindow();
    const [first] = attachment.startRounds();
    expect(first?.untrusted).toBeUndefined();
    expect([...first!.written]).toEqual([1, 2, 3]);
  });

  test("a vbd's record of written blocks is not trusted after another program's QEMU had it, and begins anew", async () => {
    await attachment.beginWindow();
    await attachment.close();
    await stage.qemu!.kill();
    await stage.startQemu({ native: true });
    await stage.io(0, "write -P 1 0 4096");
    attachment = await QmpAttachment.open(stage.options());
    await attachment.endWindow();
    await attachment.beginWindow();
    expect(attachment.startRounds()[0]?.untrusted).toMatch(/writes were not recorded/);
    await stage.io(0, "write -P 1 8192 4096");
    expect([...attachment.takeRound()[0]!]).toEqual([2]);
  });

  test("a vbd's record of written blocks is not trusted if another program has removed QEMU's bitmap", async () => {
    await stage.io(0, "write -P 1 0 4096");
    const lease = await stage.connections.acquire(stage.qmpPath);
    const nodes = await lease.client.execute("query-named-block-nodes", { flat: true });
    const bitmaps = nodes.find((node) => node["node-name"] === "vbd0")!["dirty-bitmaps"]!;
    const name = bitmaps.find(({ recording }) => recording)!.name!;
    await lease.client.execute("block-dirty-bitmap-remove", { node: "vbd0", name });
    lease.release();
    await attachment.harvest();
    await attachment.beginWindow();
    expect(attachment.startRounds()[0]?.untrusted).toMatch(/bitmap was removed or disabled/);
  });

  test.each([false, true])(
    "a disk that shrinks and grows counts as written; the daemon is down: %s",
    async (isDown) => {
      const resize = async (...sizes: number[]) => {
        const { client, release } = await stage.connections.acquire(stage.qmpPath);
        for (const size of sizes) await client.execute("block_resize", { "node-name": "vbd0", size });
        release();
      };
      const { sizeBytes } = stage.folder.vbds[0]!;
      await resize(sizeBytes);
      await attachment.harvest();
      expect([attachment.untrusted()[0], attachment.written()[0]!.population]).toEqual([undefined, 0]);

      if (isDown) await attachment.close();
      await resize(BLOCK_SIZE_BYTES, sizeBytes);
      // A partition table has its second copy in the last block.
      await stage.io(0, `write -P 1 ${(blockCountOf(sizeBytes) - 1) * BLOCK_SIZE_BYTES} 512`);
      if (isDown) attachment = await QmpAttachment.open(stage.options());
      await attachment.harvest();
      await attachment.endWindow();
      expect(attachment.untrusted()[0]).toMatch(/vbd0 was made smaller/);
      expect(attachment.written()[0]!.population).toBe(blockCountOf(sizeBytes));

      // The next tracker has a new mark.
      await attachment.beginWindow();
      expect(stage.warnings.filter((line) => line.includes("made smaller"))).toHaveLength(1);
    },
  );

  test("a vbd's record of written blocks is not trusted if another program uses QEMU's NBD server", async () => {
    const { client, release } = await stage.connections.acquire(stage.qmpPath);
    const addr = { type: "unix", data: { path: `${stage.qemus.path}/other` } } as const;
    await client.execute("nbd-server-start", { addr });
    await client.execute("blockdev-add", { driver: "null-co", "node-name": "other", size: 4096 });
    await client.execute("block-export-add", {
      type: "nbd",
      id: "other",
      "node-name": "other",
      name: "other",
    });
    await attachment.beginWindow();
    expect(attachment.startRounds()[0]?.untrusted).toMatch(/NBD server already running/);
    expect((await client.execute("query-block-exports")).map(({ id }) => id)).toEqual(["other"]);
    release();
    await stage.io(0, "write -P 1 0 4096");
    expect([...attachment.takeRound()[0]!]).toEqual([0]);
  });

  test("the written blocks can be read from QEMU even if an earlier daemon was killed while it read them", async () => {
    const { client, release } = await stage.connections.acquire(stage.qmpPath);
    const addr = { type: "unix", data: { path: `${stage.qemus.path}/left` } } as const;
    await client.execute("nbd-server-start", { addr });
    await client.execute("blockdev-add", { driver: "null-co", "node-name": "left", size: 4096 });
    await client.execute("block-export-add", {
      type: "nbd",
      id: "sojourn-left",
      "node-name": "left",
      name: "left",
    });
    release();
    await stage.io(0, "write -P 1 0 4096");
    await attachment.harvest();
    expect(attachment.written().map((bitmap) => [...bitmap])).toEqual([[0], []]);
  });

  test("the written blocks are read from QEMU when the guest powers off, before QEMU ends", async () => {
    await stage.io(0, "write -P 1 0 4096");
    const { client, release } = await stage.connections.acquire(stage.qmpPath);
    let isDown = false;
    void client.nextEvent("SHUTDOWN").then(() => {
      isDown = true;
    });
    await client.execute("cont");
    // Switch the machine off through its power register. Repeat this, because the register works only after the
    // firmware has set its address.
    while (!isDown) await client.execute("human-monitor-command", { "command-line": "o /h 0x604 0x2000" });
    // Since the power-off, the attachment reads QEMU's bitmaps. `harvest` waits until it has read them.
    await attachment.harvest();
    expect(attachment.isNative).toBe(false);
    release();
    await stage.qemu!.kill();
    const [first] = attachment.startRounds();
    expect(first?.untrusted).toBeUndefined();
    expect([...first!.written]).toEqual([0]);
  });

  test("`harvest` reads the written blocks from QEMU, and QEMU goes on recording", async () => {
    await stage.io(0, "write -P 1 0 4096");
    expect(attachment.written()[0]?.population).toBe(0);
    await attachment.harvest();
    expect(attachment.written().map((bitmap) => [...bitmap])).toEqual([[0], []]);
    await stage.io(0, "write -P 1 4096 4096");
    await attachment.harvest();
    expect([...attachment.written()[0]!]).toEqual([0, 1]);
    await stage.io(0, "write -P 1 8192 4096");
    await attachment.beginWindow();
    expect([...attachment.startRounds()[0]!.written]).toEqual([0, 1, 2]);
  });

  test("a vbd that was resized in QEMU cannot be migrated, and the error has its new size", async () => {
    const lease = await stage.connections.acquire(stage.qmpPath);
    await lease.client.execute("block_resize", { "node-name": "vbd1", size: 2 * VBD_BYTES });
    lease.release();
    await expect(attachment.beginWindow()).rejects.toMatchObject({
      code: "VBD_RESIZED",
      message: expect.stringContaining(String(2 * VBD_BYTES)),
    });
    expect(attachment.isNative).toBe(true);
    await stage.io(0, "write -P 1 0 4096");
  });

  test.each(["window", "native"])(
    "a vbd that grew while no daemon ran is seen in its new size by its guest (before that: %s)",
    async (how) => {
      if (how === "window") await attachment.beginWindow();
      await stage.io(0, "write -P 1 4096 4096");
      truncateSync(stage.folder.vbds[0]!.path, 2 * VBD_BYTES);
      stage.folder.vbds[0]!.sizeBytes = 2 * VBD_BYTES;
      attachment = await stage.restartDaemon();
      await attachment.endWindow();
      expect(attachment.isNative).toBe(true);
      await stage.io(0, `write -P 2 ${2 * VBD_BYTES - 4096} 4096`);
      await attachment.beginWindow();
      const [first] = attachment.startRounds();
      expect(first!.untrusted).toBeUndefined();
      expect([...first!.written].filter((block) => block < blockCountOf(VBD_BYTES) - 1)).toEqual([1]);
      expect(first!.written.next(blockCountOf(VBD_BYTES))).toBe(blockCountOf(VBD_BYTES));
    },
  );

  test("a vbd that another process has open stays on Sojourn's export, and the error says why", async () => {
    await attachment.beginWindow();
    const { path } = stage.folder.vbds[1]!;
    const holder = spawn("qemu-io", ["-f", "raw", path], { stdio: ["pipe", "pipe", "ignore"] });
    await once(holder.stdout, "data");
    try {
      await expect(attachment.endWindow()).rejects.toMatchObject({
        code: "VBD_BUSY",
        message: expect.stringContaining("lock"),
      });
      expect(attachment.isNative).toBe(false);
      await stage.io(0, "write -P 1 0 4096");
      await stage.io(1, "write -P 1 4096 4096");
    } finally {
      holder.stdin.end("quit\n");
      await once(holder, "exit");
    }
    await attachment.endWindow();
    expect(attachment.isNative).toBe(true);
    await attachment.beginWindow();
    const rounds = attachment.startRounds();
    expect(rounds.map(({ written, untrusted }) => [[...written], untrusted])).toEqual([
      [[0], undefined],
      [[1], undefined],
    ]);
  });

  test("the next daemon still knows a vbd's written blocks after this one was killed, in a window or not", async () => {
    for (const inWindow of [false, true]) {
      const block = inWindow ? 2 : 1;
      await stage.io(0, `write -P 9 ${block * BLOCK_SIZE_BYTES} 4096`);
      if (inWindow) await attachment.beginWindow();
      attachment = await stage.restartDaemon();
      await attachment.endWindow();
      expect(attachment.isNative).toBe(true);
    }
    await attachment.beginWindow();
    const [first] = attachment.startRounds();
    expect(first?.untrusted).toBeUndefined();
    expect([...first!.written]).toEqual([1, 2]);
  });

  test.each(["beginWindow", "endWindow", "harvest"] as const)(
    "no written block is forgotten if the daemon is killed at any of its commands to QEMU in %s",
    async (operation) => {
      const expected: number[] = [];
      const write = async (): Promise<void> => {
        expected.push(expected.length);
        await stage.io(0, `write -P 5 ${expected.at(-1)! * BLOCK_SIZE_BYTES} 4096`);
      };
      let hasDied = true;
      for (let commands = 1; hasDied; commands++) {
        await (operation === "endWindow" ? attachment.beginWindow() : attachment.endWindow());
        await write();
        const died = stage.dieAfter(commands).then(() => true);
        hasDied = await Promise.race([died, attachment[operation]().then(() => false)]);
        await write();
        attachment = await stage.restartDaemon();
        await write();
        await attachment.endWindow();
        await write();
        expect(attachment.isNative).toBe(true);
        // If there are more commands, the attachment repeats something without end.
        expect(commands).toBeLessThan(60);
      }
      await attachment.beginWindow();
      const [first, second] = attachment.startRounds();
      expect(first?.untrusted).toBeUndefined();
      expect([...first!.written]).toEqual(expected);
      expect([...second!.written]).toEqual([]);
      for (const block of expected) {
        expect((await readBlock(attachment, 0, block)).equals(Buffer.alloc(BLOCK_SIZE_BYTES, 5))).toBe(true);
      }
    },
  );

  test.each(["beginWindow", "endWindow", "harvest"] as const)(
    "every write counts as written if QEMU and the daemon are killed at any command in %s",
    async (operation) => {
      let hasDied = true;
      let block = 0;
      for (let commands = 1; hasDied; commands++) {
        await (operation === "endWindow" ? attachment.beginWindow() : attachment.endWindow());
        await stage.io(0, `write -P 5 ${++block * BLOCK_SIZE_BYTES} 4096`);
        const died = stage.dieAfter(commands).then(() => true);
        hasDied = await Promise.race([died, attachment[operation]().then(() => false)]);
        await stage.io(0, `write -P 5 ${++block * BLOCK_SIZE_BYTES} 4096`);
        await stage.qemu!.kill();
        attachment = await stage.restartDaemon();
        const [first] = attachment.startRounds();
        for (const each of [block - 1, block]) expect(first?.written.has(each), `${commands}`).toBe(true);
        // If the daemon died just after it had created a log anew, the log cannot be trusted. Then every block must
        // count as written.
        if (first?.untrusted !== undefined) expect(first.written.population).toBe(blockCountOf(VBD_BYTES));
        attachment.stopRounds();
        await attachment.close();
        await stage.beginGeneration();
        attachment = await QmpAttachment.open(stage.options());
        await stage.startQemu();
        expect(commands).toBeLessThan(60);
      }
    },
  );

  test("QEMU works again, with every write, after its daemon died while it was switching a disk", async () => {
    await attachment.beginWindow();
    await stage.folder.server.stop();
    // Write while no server answers. QEMU then hangs as soon as it has to replace the node below the disk.
    await stage.submit(0, "aio_write -q -P 7 4096 4096");
    const { client } = await stage.connections.acquire(stage.qmpPath);
    const child = nativeOptions("vbd0-0123456789", { path: stage.folder.vbds[0]!.path, isDevice: false });
    await client.execute("blockdev-add", child);
    client
      .execute("blockdev-reopen", { options: [upperOptions("vbd0", "vbd0-0123456789")] })
      .catch(() => undefined);
    const answer = client.execute("query-status").catch(() => "closed");
    expect(await Promise.race([answer, pause(500, "stands still")])).toBe("stands still");
    attachment = await stage.restartDaemon();
    await attachment.beginWindow();
    expect(attachment.startRounds()[0]!.written.has(1)).toBe(true);
    expect(await readBlock(attachment, 0, 1)).toEqual(Buffer.alloc(BLOCK_SIZE_BYTES, 7));
    await stage.io(0, "read -P 7 4096 4096");
  });

  const PIVOTS = Number(process.env.PIVOTS ?? 60);
  test(`no write is lost over ${PIVOTS} switches between file and export with writes in flight`, async () => {
    const seed = SEED;
    const random = new Random(seed);
    const blocks = blockCountOf(VBD_BYTES);
    const contents = stage.folder.vbds.map(() => new Uint8Array(blocks));
    for (let pivot = 0; pivot < PIVOTS; pivot++) {
      const byte = 1 + (pivot % 255);
      for (let write = 0; write < 6; write++) {
        const [vbd, block] = [random.below(2), random.below(blocks)];
        await stage.submit(vbd, `aio_write -q -P ${byte} ${block * BLOCK_SIZE_BYTES} 4096`);
        contents[vbd]![block] = byte;
      }
      await (attachment.isNative ? attachment.beginWindow() : attachment.endWindow());
      expect(attachment.isNative, `seed ${seed}`).toBe(pivot % 2 === 1);
    }
    await attachment.beginWindow();
    const written = attachment.startRounds().map((vbd) => [...vbd.written]);
    for (const [vbd, bytes] of contents.entries()) {
      const expected = [...bytes.entries()].filter(([, byte]) => byte !== 0).map(([block]) => block);
      expect(written[vbd], `seed ${seed}`).toEqual(expected);
      for (const block of expected) {
        const found = await readBlock(attachment, vbd, block);
        expect(found.equals(Buffer.alloc(BLOCK_SIZE_BYTES, bytes[block])), `seed ${seed}, ${block}`).toBe(
          true,
        );
      }
    }
    expect(stage.warnings).toEqual([]);
  });
});
