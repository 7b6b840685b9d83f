/**
 * Counts the bytes that the hosts read. Each saving has a twin, in which another program writes one block in the gap, and
 * that block arrives.
 */

import { closeSync, copyFileSync, openSync, readFileSync, readSync, writeFileSync, writeSync } from "node:fs";
import { join } from "node:path";
import { describe, expect, test } from "vitest";
import type { Job } from "../../../node/data/domains/jobs.ts";
import { checkedJson, parseCheckedJson } from "../../../node/system/checked-json.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { type DataHosts, type RunningHost, startHosts } from "./data-hosts.ts";

const PIECES = 16;
const PIECE_BLOCKS = 256;
const DATA_BYTES = PIECES * PIECE_BLOCKS * BLOCK_SIZE_BYTES;

/** Returns how many bytes this process, and so all hosts, have read during `work`. */
async function readBy(work: () => Promise<unknown>): Promise<number> {
  const total = (): number => Number(/^rchar: (\d+)/m.exec(readFileSync("/proc/self/io", "utf8"))![1]);
  const before = total();
  await work();
  return total() - before;
}

/** Starts hosts, and a VM on alpha with `DATA_BYTES` in pieces, each in a region of its own. */
async function scattered(sizeBytes = 2 ** 30): Promise<DataHosts & { id: string }> {
  const hosts = await startHosts();
  const id = await hosts.alpha.create({ vbds: [{ name: "root", sizeBytes }] });
  for (let piece = 0; piece < PIECES; piece++) {
    await hosts.alpha.write(id, { block: piece * 4096, count: PIECE_BLOCKS, byte: 1 });
  }
  return Object.assign(hosts, { id });
}

function writeForeign(path: string, block: number, byte: number): void {
  const file = openSync(path, "r+");
  writeSync(file, Buffer.alloc(BLOCK_SIZE_BYTES, byte), 0, BLOCK_SIZE_BYTES, block * BLOCK_SIZE_BYTES);
  closeSync(file);
}

/** The first byte of each of these blocks. */
function bytesAt(path: string, ...blocks: number[]): number[] {
  const [file, byte] = [openSync(path, "r"), Buffer.alloc(1)];
  const bytes = blocks.map((block) => readSync(file, byte, 0, 1, block * BLOCK_SIZE_BYTES) && byte[0]!);
  closeSync(file);
  return bytes;
}

/**
 * `protect` first asks the other host in a session of its own. Runs `work` after that session, while the VM's lock holds
 * the point back.
 */
function afterGreeting(
  id: string,
  { from, to }: Record<"from" | "to", RunningHost>,
  work: () => unknown,
): Promise<void> {
  return new Promise((resolve) => {
    to.process.steps.on = () => {
      to.process.steps.on = () => undefined;
      const done = from.parts.domains.exclusive(id, async () => {
        for (const job of to.parts.domains.jobs.list(["reception"])) await job.finished;
        work();
      });
      resolve(done);
    };
  });
}

describe("a first point", () => {
  test("reads the data once", async () => {
    const { alpha, beta, id } = await scattered();
    expect(await readBy(() => alpha.protect(id, beta))).toBeLessThan(1.5 * DATA_BYTES);
    expect(bytesAt(await beta.pathOf(id), 0, PIECE_BLOCKS, 4096)).toEqual([1, 0, 1]);
  });

  test("replaces another program's write to the new, empty file", async () => {
    const { alpha, beta, id } = await scattered();
    const path = await beta.pathOf(id);
    const written = afterGreeting(id, { from: alpha, to: beta }, () => writeForeign(path, PIECE_BLOCKS, 9));
    await Promise.all([alpha.protect(id, beta), written]);
    expect(bytesAt(path, 0, PIECE_BLOCKS)).toEqual([1, 0]);
  });

  test.each([false, true])(
    "uses the copy that the VM has left; another program writes: %s",
    async (writes) => {
      const { alpha, beta, id } = await scattered();
      await alpha.migrate(id, beta);
      await beta.write(id, { block: 1, byte: 2 });
      await beta.parts.domains.vbds.sums.endFilling();
      const path = await alpha.pathOf(id);
      void afterGreeting(id, { from: beta, to: alpha }, () => writes && writeForeign(path, 2, 9));
      const readBytes = await readBy(() => beta.protect(id, alpha));
      expect(bytesAt(path, 0, 1, 2)).toEqual([1, 2, 1]);
      if (!writes) expect(readBytes).toBeLessThan(DATA_BYTES);
    },
  );

  test.each(["nobody", "alpha", "beta"] as const)(
    "goes on with that copy if it has sent nothing, and its first answer is lost; who writes meanwhile: %s",
    async (writer) => {
      const hosts = await scattered();
      const { alpha, beta, id } = hosts;
      await alpha.service.domains.halt(id);
      await alpha.migrate(id, beta);
      await beta.parts.domains.vbds.sums.endFilling();
      const broken = Promise.withResolvers<void>();
      alpha.process.steps.on = (step) => {
        if (step !== "destination-point-before-whole") return undefined;
        broken.resolve();
        throw new Error("the point breaks off");
      };
      await beta.service.replication.protect(id, { host: "alpha", name: "alpha", everyMs: 3_600_000 });
      await broken.promise;
      const jobs = [
        ...beta.parts.domains.jobs.list(["point"]),
        ...alpha.parts.domains.jobs.list(["reception"]),
      ];
      await Promise.all(jobs.map(({ finished }) => finished));
      const path = writer === "nobody" ? undefined : await hosts[writer].pathOf(id);
      await beta.stop();
      alpha.process.steps.on = () => undefined;
      if (path !== undefined) writeForeign(path, 2, 9);
      const readBytes = await readBy(async () => {
        await beta.start();
        await beta.service.domains.start(id);
        await beta.write(id, { block: 1, byte: 2 });
        await beta.point(id);
      });
      expect(bytesAt(await alpha.pathOf(id), 0, 1, 2)).toEqual([1, 2, writer === "beta" ? 9 : 1]);
      if (writer === "nobody") expect(readBytes).toBeLessThan(DATA_BYTES / 2);
    },
  );

  test("misses no write of a guest that its hypervisor starts while the other host is slow to answer", async () => {
    const { alpha, beta, id } = await scattered();
    const { domains } = beta.parts;
    await alpha.migrate(id, beta);
    await beta.service.domains.halt(id);
    let mend: Promise<Job> | undefined;
    const greeted = afterGreeting(id, { from: beta, to: alpha }, () => {
      mend = alpha.parts.domains.jobs.begin({ id }, "mend");
    });
    const begun = beta.service.replication.protect(id, { host: "alpha", name: "alpha", everyMs: 3_600_000 });
    await greeted;
    await expect.poll(() => alpha.parts.domains.jobs.list(["reception"])).toHaveLength(1);
    // Like `virsh start`, this ends no point.
    await domains.exclusive(id, async () => {
      await domains.boot(await domains.mine(id));
      await domains.store({ domain: { ...(await domains.mine(id)), state: "running" } });
    });
    await beta.write(id, { block: 1, byte: 2 });
    await domains.writesNow(await domains.mine(id));
    (await mend!).finish();
    await begun;
    await expect.poll(() => beta.tryPoint(id)).toEqual([]);
    expect(bytesAt(await alpha.pathOf(id), 0, 1)).toEqual([1, 2]);
  });
});

/** `meanwhile` runs while the disks are closed. */
type Gap = (host: RunningHost, id: string, meanwhile: () => void) => Promise<void>;

const whileOff =
  (between: (host: RunningHost) => Promise<unknown>): Gap =>
  async (host, id, meanwhile) => {
    await host.service.domains.halt(id, { isDrain: true });
    await between(host);
    meanwhile();
    await host.service.domains.start(id);
  };

const GAPS: Record<string, Gap> = {
  "a stop and start of the VM": whileOff(async () => undefined),
  "a reboot of its host": whileOff((host) => host.restart()),
};

describe.each(Object.keys(GAPS))("after %s", (gap) => {
  test("a point and a backup read only the changes, unless another program has written", async () => {
    const { alpha, beta, id } = await scattered();
    const path = await alpha.pathOf(id);
    await alpha.protect(id, beta);
    const { folder } = await alpha.backUp(id);
    const copies = [await beta.pathOf(id), join(folder, "root.raw")];

    await alpha.write(id, { block: 1, byte: 2 });
    await GAPS[gap]!(alpha, id, () => undefined);
    await alpha.write(id, { block: 2, byte: 3 });
    expect(await readBy(() => alpha.point(id))).toBeLessThan(DATA_BYTES / 2);
    expect(await alpha.backUp(id)).toMatchObject({ readBytes: 2 * BLOCK_SIZE_BYTES });
    for (const copy of copies) expect(bytesAt(copy, 1, 2)).toEqual([2, 3]);

    await GAPS[gap]!(alpha, id, () => writeForeign(path, 3, 9));
    await alpha.point(id);
    expect((await alpha.backUp(id)).whyWhole).toContain("modified by someone else");
    for (const copy of copies) expect(bytesAt(copy, 3)).toEqual([9]);
  });
});

test("the last point of a VM that is off spares a comparison even after a kill", async () => {
  const { alpha, beta, id } = await scattered();
  const path = await alpha.pathOf(id);
  const killed = whileOff((host) => host.kill().then(() => host.start()));
  await alpha.protect(id, beta);
  await killed(alpha, id, () => undefined);
  expect(await readBy(() => alpha.point(id))).toBeLessThan(DATA_BYTES / 2);
  await killed(alpha, id, () => writeForeign(path, 3, 9));
  await alpha.point(id);
  expect(bytesAt(await beta.pathOf(id), 3)).toEqual([9]);
});

test("backups of a VM that is off read nothing, unless another program has written", async () => {
  const { alpha } = await startHosts();
  const id = await alpha.create();
  await alpha.write(id, { block: 0, count: 8, byte: 1 });
  const image = join((await alpha.backUp(id)).folder, "root.raw");
  await alpha.write(id, { block: 1, byte: 2 });
  await alpha.service.domains.halt(id);
  expect(await alpha.backUp(id)).toMatchObject({ source: "off", readBytes: BLOCK_SIZE_BYTES });
  await alpha.restart();
  expect(await alpha.backUp(id)).toMatchObject({ readBytes: 0 });

  await alpha.stop();
  writeForeign(await alpha.pathOf(id), 3, 9);
  await alpha.start();
  expect(await alpha.backUp(id)).not.toHaveProperty("since");
  expect(await alpha.backUp(id)).toMatchObject({ readBytes: 0 });
  writeForeign(await alpha.pathOf(id), 4, 8);
  expect((await alpha.backUp(id)).whyWhole).toContain("modified by someone else");
  expect(bytesAt(image, 0, 1, 3, 4)).toEqual([1, 2, 9, 8]);
});

test("backups find the blocks between long holes", async () => {
  const { alpha } = await startHosts();
  const id = await alpha.create({ vbds: [{ name: "root", sizeBytes: 2 ** 35 }] });
  const blocks = [4.5, 17, 32].map((gib) => (gib * 2 ** 30) / BLOCK_SIZE_BYTES - 1);
  for (const byte of [1, 2]) {
    for (const block of blocks) await alpha.write(id, { block, byte });
    const { folder, readBytes } = await alpha.backUp(id);
    expect(readBytes).toBeLessThan(DATA_BYTES);
    expect(bytesAt(join(folder, "root.raw"), ...blocks)).toEqual([byte, byte, byte]);
  }
});

describe("across a restart of the daemon", () => {
  async function backedUp(): Promise<{ alpha: RunningHost; id: string; image: string; sets: string }> {
    const { alpha } = await startHosts();
    const id = await alpha.create();
    const image = join((await alpha.backUp(id)).folder, "root.raw");
    await alpha.write(id, { block: 1, byte: 2 });
    await alpha.stop();
    return { alpha, id, image, sets: alpha.parts.paths.lacksAtStop };
  }

  test("a backup reads only the changes", async () => {
    const { alpha, id } = await backedUp();
    await alpha.start();
    await alpha.write(id, { block: 2, byte: 3 });
    expect(await alpha.backUp(id)).toMatchObject({ readBytes: 2 * BLOCK_SIZE_BYTES });
  });

  test("a backup has the writes under a release that leaves the stored sets alone", async () => {
    const { alpha, id, image, sets } = await backedUp();
    copyFileSync(sets, `${sets}.left`);
    await alpha.start();
    await alpha.write(id, { block: 2, byte: 3 });
    await alpha.stop();
    copyFileSync(`${sets}.left`, sets);
    await alpha.start();
    await alpha.backUp(id);
    expect(bytesAt(image, 1, 2)).toEqual([2, 3]);
  });

  test("the sets of 0.5.0, which has no marks of backups, still serve the replica", async () => {
    const { alpha, beta, id } = await scattered();
    await alpha.protect(id, beta);
    await alpha.write(id, { block: 1, byte: 2 });
    await alpha.stop();
    const path = alpha.parts.paths.lacksAtStop;
    const [{ logs, disks, lacks }] = (
      parseCheckedJson(readFileSync(path, "utf8")) as { domains: [Record<string, unknown>] }
    ).domains;
    writeFileSync(path, checkedJson({ domains: [{ id, logs, disks, lacks }] }));
    await alpha.start();
    expect(await readBy(() => alpha.point(id))).toBeLessThan(DATA_BYTES / 2);
    expect(bytesAt(await beta.pathOf(id), 1)).toEqual([2]);
  });
});

describe("a comparison", () => {
  const SIZE_BYTES = 2 ** 40;
  const LAST = SIZE_BYTES / BLOCK_SIZE_BYTES - 1;

  /** Returns while a replica of 1 TiB is compared, at a rate at which that takes minutes. */
  async function comparing() {
    const hosts = await scattered(SIZE_BYTES);
    const { alpha, beta, id } = hosts;
    await alpha.protect(id, beta);
    await alpha.service.domains.halt(id, { isDrain: true });
    const limit = (bandwidth: { bytesPerSecond: number }[]) =>
      alpha.service.replication.protect(id, { host: "beta", name: "beta", everyMs: 3_600_000, bandwidth });
    await limit([{ bytesPerSecond: 40_960 }]);
    await alpha.parts.replication.catchUp(id);
    writeForeign(await alpha.pathOf(id), LAST, 9);
    await alpha.service.domains.start(id);
    const progress = () => alpha.parts.replication.look(id)[0]!.comparison;
    await expect.poll(() => progress()?.leftBytes, { interval: 5 }).toBeLessThan(SIZE_BYTES);
    return Object.assign(hosts, { limit, progress });
  }

  test("shows its reason, goes on after a lost link, and reads no holes", async () => {
    const { alpha, beta, id, limit, progress } = await comparing();
    const before = progress()!;
    expect(before).toMatchObject({ totalBytes: SIZE_BYTES, reason: expect.stringContaining("someone else") });
    alpha.cutLinks();
    await expect.poll(progress, { interval: 5 }).toBeUndefined();
    await alpha.write(id, { block: 1, byte: 2 });
    let resumed: ReturnType<typeof progress>;
    await expect.poll(() => (resumed = progress()), { interval: 5 }).toBeDefined();
    expect(resumed!.leftBytes).toBeLessThanOrEqual(before.leftBytes);
    const readBytes = await readBy(() => limit([]).then(() => alpha.point(id)));
    expect(readBytes).toBeLessThan(3 * DATA_BYTES);
    expect(bytesAt(await beta.pathOf(id), 0, 1, LAST)).toEqual([1, 2, 9]);
  });

  test("does not keep an adoption waiting", async () => {
    const { beta, id } = await comparing();
    await beta.adopt(id);
    expect(bytesAt(await beta.pathOf(id), 0, LAST)).toEqual([1, 0]);
  });
});

test("a migration that compares reads the data, and not the holes around it", async () => {
  const { alpha, beta, id } = await scattered();
  await alpha.migrate(id, beta);
  writeForeign(await alpha.pathOf(id), 300, 9);
  const readBytes = await readBy(async () => expect((await beta.migrate(id, alpha)).rung).toBe("hashes"));
  expect(readBytes).toBeLessThan(4 * DATA_BYTES);
  expect(bytesAt(await alpha.pathOf(id), 0, 300)).toEqual([1, 0]);
});
