import { execFileSync } from "node:child_process";
import {
  closeSync,
  mkdtempSync,
  openSync,
  readFileSync,
  rmSync,
  statfsSync,
  truncateSync,
  writeFileSync,
  writeSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, onTestFinished, test, vi } from "vitest";
import { NbdAttachment, readersNameOf } from "../../../../node/data/attachment/nbd-attachment.ts";
import { runningDisks } from "../../../../node/data/snapshot/disks.ts";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../../protocol/units.ts";
import { FileBlockStore } from "../../../../storage/blocks/file-block-store.ts";
import { NbdClient } from "../../../../storage/nbd/client.ts";
import { attachmentContract, type Guest, VBD_BYTES } from "../../../contract/attachment.contract.ts";
import { mayMount } from "../../../privileges.ts";
import { AttachmentFolder } from "./attachment-folder.ts";

attachmentContract("nbd", async (incoming) => {
  const path = mkdtempSync(join(tmpdir(), "sojourn-attachment-"));
  const folder = new AttachmentFolder(path);
  await folder.begin(incoming);
  let attachment = await NbdAttachment.open(folder.options(incoming));
  return {
    attachment,
    guest: nbdGuest(folder),
    paths: folder.vbds.map((vbd) => vbd.path),
    reopen: async () => {
      await attachment.close();
      attachment = await NbdAttachment.open(folder.options());
      return attachment;
    },
    remove: async () => {
      await attachment.close();
      await folder.end();
      rmSync(path, { recursive: true });
    },
  };
});

test("what a copy lacks stays known when the vbd of a qcow2 image grows", async () => {
  const path = mkdtempSync(join(tmpdir(), "sojourn-attachment-"));
  const folder = new AttachmentFolder(path);
  folder.vbds = folder.vbds.map((vbd) => ({ ...vbd, isQcow2: true }));
  await folder.begin();
  const attachment = await NbdAttachment.open(folder.options());
  onTestFinished(async () => {
    await attachment.close();
    await folder.end();
    rmSync(path, { recursive: true });
  });
  const count = blockCountOf(VBD_BYTES);
  const write = (vbd: number, block: number) =>
    attachment.store(vbd).write(block * BLOCK_SIZE_BYTES, Buffer.alloc(BLOCK_SIZE_BYTES, 1));
  const writes = runningDisks(attachment).writes.track();
  await write(0, 7);
  // The second file has become longer than its vbd.
  truncateSync(folder.vbds[1]!.path, VBD_BYTES + BLOCK_SIZE_BYTES);
  await attachment.grow([2 * VBD_BYTES, 2 * VBD_BYTES]);
  await write(0, count + 5);
  expect(writes.take()?.map((blocks) => [...blocks])).toEqual([[7, count + 5], [count]]);
});

describe("a read that waits for a missing block while the attachment closes", () => {
  async function waitingRead(): Promise<{ attachment: NbdAttachment; read: Promise<boolean> }> {
    const path = mkdtempSync(join(tmpdir(), "sojourn-attachment-"));
    const folder = new AttachmentFolder(path);
    const missing = [new BlockBitmap(blockCountOf(VBD_BYTES))];
    missing[0]!.add(0);
    const pulled = Promise.withResolvers<void>();
    const incoming = { missing, pull: () => pulled.resolve(), complete: () => {} };
    await folder.begin(incoming);
    onTestFinished(async () => {
      await folder.end();
      rmSync(path, { recursive: true });
    });
    const attachment = await NbdAttachment.open({ ...folder.options(incoming), held: true });
    const read = nbdGuest(folder).holds(0, 0, BLOCK_SIZE_BYTES, 0x51);
    await pulled.promise;
    return { attachment, read };
  }

  test("fails before the handover, so that the migration can end", async () => {
    const { attachment, read } = await waitingRead();
    await Promise.all([expect(read).rejects.toThrow(), attachment.close()]);
  });

  test("gets no error after the handover", async () => {
    const { attachment, read } = await waitingRead();
    attachment.unfence();
    const closed = attachment.close();
    const data = Buffer.alloc(BLOCK_SIZE_BYTES, 0x51);
    await attachment.arrive(0, { runs: [{ start: 0, count: 1 }], zeroes: [], data });
    expect(await read).toBe(true);
    await closed;
  });
});

describe("if an attachment is opened before its domain has arrived", () => {
  let path: string;
  let folder: AttachmentFolder;
  let attachment: NbdAttachment;

  beforeEach(async () => {
    path = mkdtempSync(join(tmpdir(), "sojourn-attachment-"));
    folder = new AttachmentFolder(path);
    await folder.begin();
    attachment = await NbdAttachment.open({ ...folder.options(), held: true });
  });
  afterEach(async () => {
    await attachment.close();
    await folder.end();
    rmSync(path, { recursive: true });
  });

  test("a guest's writes wait until its domain has arrived, and then reach the disk", async () => {
    const guest = nbdGuest(folder);
    const writes = [
      guest.write(0, 0, BLOCK_SIZE_BYTES, 0x51),
      guest.discard(1, 0, BLOCK_SIZE_BYTES),
      guest.zero(1, BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES),
    ];
    await expect.poll(() => folder.server.connectionCount).toBe(writes.length);
    expect(await guest.holds(0, 0, BLOCK_SIZE_BYTES, 0)).toBe(true);
    expect(attachment.written().map((bitmap) => bitmap.population)).toEqual([0, 0]);
    attachment.unfence();
    await Promise.all(writes);
    expect(await guest.holds(0, 0, BLOCK_SIZE_BYTES, 0x51)).toBe(true);
    expect(attachment.written().map((bitmap) => bitmap.population)).toEqual([1, 2]);
  });

  test("a guest's writes fail if its domain does not arrive", async () => {
    const write = expect(nbdGuest(folder).write(0, 0, BLOCK_SIZE_BYTES, 0x51)).rejects.toThrow();
    await expect.poll(() => folder.server.connectionCount).toBe(1);
    await attachment.close();
    await write;
    expect(readFileSync(folder.vbds[0]!.path).every((byte) => byte === 0)).toBe(true);
  });
});

test("every block of a vbd counts as written if another program has changed the vbd", async () => {
  const path = mkdtempSync(join(tmpdir(), "sojourn-attachment-"));
  const folder = new AttachmentFolder(path);
  await folder.begin();
  const attachment = await NbdAttachment.open({
    ...folder.options(),
    untrustedReasons: ["it was edited", undefined],
  });
  const written = (): number[] => attachment.written().map(({ population }) => population);
  try {
    const all = blockCountOf(VBD_BYTES);
    await attachment.distrustChanged();
    expect(attachment.untrusted()).toEqual(["it was edited", undefined]);
    expect(written()).toEqual([all, 0]);
    const fd = openSync(folder.vbds[1]!.path, "r+");
    writeSync(fd, "x", 5000);
    closeSync(fd);
    await attachment.distrustChanged();
    expect(attachment.untrusted()).toEqual([
      "it was edited",
      expect.stringContaining("stopped outside Sojourn's control"),
    ]);
    expect(written()).toEqual([all, all]);
  } finally {
    await attachment.close();
    await folder.end();
    rmSync(path, { recursive: true });
  }
});

test("each vbd has a second, read-only NBD export, which shows what the guest writes", async () => {
  const path = mkdtempSync(join(tmpdir(), "sojourn-attachment-"));
  const folder = new AttachmentFolder(path);
  await folder.begin();
  const attachment = await NbdAttachment.open(folder.options());
  const exportName = readersNameOf(folder.vbds[0]!.exportName);
  const reader = await NbdClient.connect({ unixPath: folder.nbdSocketPath }, { exportName });
  try {
    await nbdGuest(folder).write(0, 4096, 4096, 0x61);
    expect((await reader.read(4096, 4096)).equals(Buffer.alloc(4096, 0x61))).toBe(true);
    await expect(reader.write(0, Buffer.alloc(512))).rejects.toMatchObject({ detail: { errno: 1 } });
  } finally {
    await attachment.close();
    expect(folder.exports.names()).toEqual([]);
    await folder.end();
    rmSync(path, { recursive: true });
  }
});

test.each(["settled", "arriving"])(
  "a migration's reads of a vbd that is %s reach its file as such",
  async (kind) => {
    const path = mkdtempSync(join(tmpdir(), "sojourn-attachment-"));
    const folder = new AttachmentFolder(path);
    const none = new BlockBitmap(blockCountOf(VBD_BYTES));
    const incoming = { missing: [none, none], pull: () => {}, complete: () => {} };
    await folder.begin(kind === "arriving" ? incoming : undefined);
    const attachment = await NbdAttachment.open(folder.options(kind === "arriving" ? incoming : undefined));
    const reads = vi.spyOn(FileBlockStore.prototype, "read");
    const questions = vi.spyOn(FileBlockStore.prototype, "isCached");
    try {
      const target = Buffer.alloc(BLOCK_SIZE_BYTES);
      await attachment.store(0).read(BLOCK_SIZE_BYTES, target, "bulk");
      expect(reads).toHaveBeenCalledWith(BLOCK_SIZE_BYTES, target, "bulk");
      const isCached = attachment.store(0).isCached?.(0, BLOCK_SIZE_BYTES);
      expect(questions).toHaveBeenCalledWith(0, BLOCK_SIZE_BYTES);
      expect(questions).toHaveReturnedWith(isCached);
    } finally {
      reads.mockRestore();
      questions.mockRestore();
      await attachment.close();
      await folder.end();
      rmSync(path, { recursive: true });
    }
  },
);

describe.skipIf(!mayMount())("on a full disk", () => {
  let path: string;
  let folder: AttachmentFolder;
  let attachment: NbdAttachment;
  const ballast = (): string => join(path, "ballast");
  const begin = async (incoming?: Parameters<AttachmentFolder["options"]>[0]): Promise<void> => {
    path = mkdtempSync(join(tmpdir(), "sojourn-attachment-"));
    execFileSync("mount", ["-t", "tmpfs", "-o", "size=4m", "tmpfs", path]);
    folder = new AttachmentFolder(path);
    await folder.begin(incoming);
    attachment = await NbdAttachment.open(folder.options(incoming));
    await nbdGuest(folder).write(0, 0, BLOCK_SIZE_BYTES, 1);
    const { bavail, bsize } = statfsSync(path);
    writeFileSync(ballast(), Buffer.alloc(bavail * bsize));
  };
  afterEach(async () => {
    await attachment.close();
    await folder.end();
    execFileSync("umount", ["-l", path]);
    rmSync(path, { recursive: true });
  });

  test("a guest's write waits for space, even during a freeze that is undone, and then reaches the disk", async () => {
    await begin();
    attachment.startRounds();
    const written = nbdGuest(folder).write(1, 0, BLOCK_SIZE_BYTES, 2);
    await expect.poll(() => attachment.waitForSpace()).not.toHaveLength(0);
    expect(attachment.waitForSpace()).toEqual([1]);
    await nbdGuest(folder).write(0, 0, BLOCK_SIZE_BYTES, 3);
    await (await attachment.fence()).durable;
    attachment.unfence();
    rmSync(ballast());
    await written;
    expect(attachment.waitForSpace()).toEqual([]);
    expect(await nbdGuest(folder).holds(1, 0, BLOCK_SIZE_BYTES, 2)).toBe(true);
  });

  test("a block that arrives waits for space, and so does a guest that reads this block", async () => {
    const missing = [0, 1].map(() => BlockBitmap.of(blockCountOf(VBD_BYTES), [5]));
    const complete = vi.fn();
    await begin({ missing, pull: () => undefined, complete });
    const data = Buffer.alloc(BLOCK_SIZE_BYTES, 7);
    const arrived = attachment.arrive(1, { runs: [{ start: 5, count: 1 }], zeroes: [], data });
    const read = nbdGuest(folder).holds(1, 5 * BLOCK_SIZE_BYTES, BLOCK_SIZE_BYTES, 7);
    await expect.poll(() => attachment.waitForSpace()).not.toHaveLength(0);
    expect(attachment.missing()[1]!.has(5)).toBe(true);
    rmSync(ballast());
    await arrived;
    expect(await read).toBe(true);
    expect(attachment.counts()).toMatchObject({ late: 0 });
  });

  test("a write that waits for space fails when the attachment is closed", async () => {
    await begin();
    const written = expect(nbdGuest(folder).write(1, 0, BLOCK_SIZE_BYTES, 2)).rejects.toThrow();
    await expect.poll(() => attachment.waitForSpace()).not.toHaveLength(0);
    await attachment.close();
    await written;
  });
});

/**
 * Access to the disks as a guest has it. Uses a new client for each operation, because the exports change when the
 * daemon restarts.
 */
function nbdGuest({ nbdSocketPath, vbds }: AttachmentFolder): Guest {
  async function use<T>(vbd: number, work: (client: NbdClient) => Promise<T>): Promise<T> {
    const { exportName } = vbds[vbd]!;
    const client = await NbdClient.connect({ unixPath: nbdSocketPath }, { exportName });
    try {
      return await work(client);
    } finally {
      await client.disconnect();
    }
  }
  return {
    write: (vbd, offset, length, byte) =>
      use(vbd, (client) => client.write(offset, Buffer.alloc(length, byte))),
    zero: (vbd, offset, length) => use(vbd, (client) => client.writeZeroes(offset, length)),
    discard: (vbd, offset, length) => use(vbd, (client) => client.trim(offset, length)),
    holds: (vbd, offset, length, byte) =>
      use(vbd, async (client) => (await client.read(offset, length)).equals(Buffer.alloc(length, byte))),
  };
}
