/** The guest uses its own disks during pre-copy, and each of its writes arrives (PROTOCOL.md §4.3). */

import { readFileSync } from "node:fs";
import { describe, expect, it, vi } from "vitest";
import type { HopReport, MigrateOptions } from "../../../../node/contract/api.ts";
import { leftOverOf } from "../../../../node/data/domains/copies/left-over.ts";
import type { FaultPoint } from "../../../../node/errors/fault-points.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { flipBit } from "../../../rot.ts";
import type { RunningHost } from "../data-hosts.ts";
import { type DirectHosts, startDirectHosts } from "../direct-hosts.ts";

const BLOCKS = 1792;
/** The disk would take nearly a minute. */
const SLOW = { bandwidthMaxBytesPerSecond: 128 << 10 };

async function filled(options?: Parameters<typeof startDirectHosts>[0]): Promise<DirectHosts> {
  const hosts = await startDirectHosts(options);
  hosts.write(0, BLOCKS);
  hosts.guest.drain();
  return hosts;
}

function at(host: RunningHost, point: FaultPoint, work: () => void): void {
  host.process.steps.on = (step) => void (step === point && work());
}

async function expectSame({ alpha, id }: DirectHosts, to: RunningHost): Promise<void> {
  expect((await to.disk(id)).equals(await alpha.disk(id))).toBe(true);
}

type Begun = { report: Promise<HopReport>; finish(): Promise<HopReport> };

/** Begins a slow migration, and resolves when `blocks` have been stored. */
async function begin(
  hosts: DirectHosts,
  to: RunningHost,
  { blocks = 16, ...options }: MigrateOptions & { blocks?: number } = {},
): Promise<Begun> {
  const { alpha, id } = hosts;
  const report = alpha.migrate(id, to, { ...SLOW, ...options });
  const stored = (): number => {
    const state = alpha.parts.migrations.outgoing(id)?.state;
    return state?.phase === "pre-copy" ? state.trip.sender.sentBlocks - state.trip.sender.inFlightBlocks : 0;
  };
  await Promise.race([report, expect.poll(stored, { timeout: 30_000 }).toBeGreaterThanOrEqual(blocks)]);
  const finish = async (): Promise<HopReport> => {
    await alpha.service.migrations.limitBandwidth(id, []);
    await report;
    await expectSame(hosts, to);
    return report;
  };
  return { report, finish };
}

describe.each(["qemu", "kernel"] as const)("with the tracker of %s", (tracker) => {
  it("writes during the reads, after each harvest and during the switch arrive", async () => {
    const hosts = await filled({ tracker });
    const { alpha, beta, id, guest } = hosts;
    const { finish } = await begin(hosts, beta);
    await expect.poll(() => guest.isDirect, { timeout: 10_000 }).toBe(true);
    let count = 0;
    // Each write goes to another block, most of which have been sent, and stays in flight until the next.
    guest.meanwhile = () => void (guest.isDirect && hosts.write(count++ % BLOCKS));
    alpha.process.steps.on = (step) => {
      if (step === "source-memory-copy") void alpha.write(id, { block: BLOCKS - 1, byte: 3 });
      if (step === "source-precopy") void guest.meanwhile();
      return undefined;
    };
    await hosts.attachment.harvest();
    await finish();
    expect(count).toBeGreaterThan(2);
  });

  it("a write that is in flight until the switch arrives", async () => {
    const hosts = await filled({ tracker });
    const { finish } = await begin(hosts, hosts.beta);
    await expect.poll(() => hosts.guest.isDirect, { timeout: 10_000 }).toBe(true);
    hosts.write(0);
    await hosts.attachment.harvest();
    await finish();
  });

  it("a short way back switches once, and sends each written block once", async () => {
    const hosts = await startDirectHosts({ tracker, hasArrived: true });
    hosts.write(4, 100);
    hosts.guest.drain();
    const report = await hosts.alpha.migrate(hosts.id, hosts.gamma);
    expect(report).toMatchObject({ rung: "bitmaps", comparedBytes: 0, blocksChanged: 100, blocksResent: 0 });
    expect(hosts.guest.windows).toBe(1);
    await expectSame(hosts, hosts.gamma);
  });
});

it("a way back reads no checksums, because it sends only written blocks", async () => {
  const hosts = await filled({ hasArrived: true });
  const { alpha, gamma, id } = hosts;
  const reads = vi.spyOn(alpha.parts.domains.vbds.sums, "read");
  const counts: number[] = [];
  at(alpha, "source-frozen", () => void counts.push(reads.mock.calls.length));
  await alpha.migrate(id, gamma);
  expect(counts).toEqual([0]);
});

it("a write during the first harvest is sent on the way back", async () => {
  const hosts = await startDirectHosts({ hasArrived: true });
  let block = 0;
  hosts.guest.meanwhile = () => hosts.write(block++, 1);
  await hosts.alpha.migrate(hosts.id, hosts.gamma);
  await expectSame(hosts, hosts.gamma);
});

it("a guest's writes that bypass the page cache arrive", async () => {
  const vbds = ["root", "data"].map((name) => ({ name, sizeBytes: 8 << 20 }));
  const hosts = await filled({ vbds });
  const { alpha, beta, id, guest } = hosts;
  const { finish } = await begin(hosts, beta);
  guest.write(1, 0, Buffer.alloc(200 * BLOCK_SIZE_BYTES, 5));
  guest.drain();
  await finish();
  expect((await beta.disk(id, "data")).equals(await alpha.disk(id, "data"))).toBe(true);
});

it("the guest is switched only for the memory", async () => {
  const hosts = await filled();
  const { alpha, beta, guest } = hosts;
  const { finish } = await begin(hosts, beta);
  expect(guest.windows).toBe(0);
  const ways: boolean[] = [];
  at(alpha, "source-memory-copy", () => void ways.push(guest.isDirect));
  await finish();
  expect([ways, guest.windows]).toEqual([[false], 1]);
});

it.each([{ writeSlowdownMax: 0.5 }, { withinSeconds: 1 }])(
  "a guest whose writes may be slowed is switched early: %o",
  async (options) => {
    const hosts = await filled();
    const { finish } = await begin(hosts, hosts.beta, options);
    await expect.poll(() => hosts.guest.isDirect, { timeout: 10_000 }).toBe(false);
    expect(hosts.alpha.parts.migrations.summary(hosts.id)?.phase).toBe("pre-copy");
    await finish();
  },
);

it("a migration fails if the tracker is lost, and the next one sends the untracked write", async () => {
  const hosts = await filled();
  const { finish } = await begin(hosts, hosts.beta);
  hosts.guest.loseTrackers();
  hosts.write(0);
  hosts.guest.drain();
  await expect(finish()).rejects.toThrow("the guest's last writes are not known");
  expect(await hosts.alpha.migrate(hosts.id, hosts.beta)).toMatchObject({ rung: "hashes" });
  await expectSame(hosts, hosts.beta);
});

it("a tracker that was lost before the migration costs a comparison, on the guest's own disks", async () => {
  const hosts = await filled({ hasArrived: true });
  hosts.guest.loseTrackers();
  const { finish } = await begin(hosts, hosts.gamma);
  expect(hosts.guest.isDirect).toBe(true);
  expect(await finish()).toMatchObject({ rung: "hashes" });
});

it("the guest stays on the export if the first switch finds that the kernel has missed writes", async () => {
  const hosts = await filled({ tracker: "kernel", hasArrived: true });
  const { guest } = hosts;
  // Like a device whose writes the kernel does not count, at every switch.
  vi.spyOn(guest, "written").mockRejectedValue(new Error("another program may have written"));
  const { finish } = await begin(hosts, hosts.gamma, { blocks: 128 });
  expect(await finish()).toMatchObject({ rung: "hashes" });
  expect(guest.windows).toBe(1);
});

it("a write to a block with a checksum is no damage, and a damaged block does not travel", async () => {
  const hosts = await startDirectHosts({ hasArrived: true });
  const { alpha, beta, id, guest } = hosts;
  await alpha.check(id);
  flipBit(await alpha.pathOf(id), 9 * BLOCK_SIZE_BYTES);
  at(alpha, "source-precopy", () => void (guest.isDirect && hosts.write(3)));
  await alpha.migrate(id, beta);
  const [left, arrived] = [await alpha.disk(id), await beta.disk(id)];
  const block = (disk: Buffer, index: number) =>
    disk.subarray(index * BLOCK_SIZE_BYTES, (index + 1) * BLOCK_SIZE_BYTES);
  expect(block(arrived, 3)).toEqual(block(left, 3));
  expect(block(arrived, 3)).not.toEqual(block(arrived, 2));
  expect(block(arrived, 9)).toEqual(Buffer.alloc(BLOCK_SIZE_BYTES, 1));
});

it("other replicas get points and backups are made meanwhile, and the next host knows what they lack", async () => {
  const hosts = await filled();
  const { alpha, beta, gamma, id } = hosts;
  const { finish } = await begin(hosts, beta);
  await expect(alpha.migrate(id, gamma)).rejects.toMatchObject({ code: "MIGRATION_BUSY" });
  hosts.write(0);
  await alpha.protect(id, gamma);
  const { folder } = await alpha.backUp(id);
  expect(readFileSync(`${folder}/root.raw`).equals(await alpha.disk(id))).toBe(true);
  await expect(alpha.parts.replication.copyAhead(id, { host: "beta", name: "beta" })).rejects.toThrow(
    "being migrated",
  );
  hosts.write(1);
  let obstacle: string | undefined;
  at(alpha, "source-memory-copy", () => {
    obstacle = alpha.parts.domains.jobs.obstacle({ id, host: "gamma" }, "point");
    void alpha.write(id, { block: 2, byte: 3 });
  });
  await finish();
  expect(obstacle).toBe("migration");
  expect(await beta.migrate(id, gamma)).toMatchObject({ rung: "bitmaps", blocksChanged: 2 });
  await expectSame(hosts, gamma);
});

it.each(["halt", "destroy"] as const)("%s ends the migration, and the VM stays", async (command) => {
  const hosts = await filled();
  const { alpha, beta, id } = hosts;
  const { report } = await begin(hosts, beta);
  await alpha.service.domains[command](id);
  await expect(report).rejects.toThrow("the VM is being stopped");
  expect(await alpha.migrate(id, beta)).toMatchObject({ wasOff: true });
  await expectSame(hosts, beta);
});

it("the switch ends a point that is being sent", async () => {
  const hosts = await filled();
  const { alpha, beta, id } = hosts;
  const { finish } = await begin(hosts, beta);
  const bandwidth = [{ bytesPerSecond: 1024 }];
  await alpha.service.replication.protect(id, { host: "gamma", name: "gamma", bandwidth });
  const points = (): number => alpha.parts.domains.jobs.list(["point"], id).length;
  await expect.poll(points).toBe(1);
  const counts: number[] = [];
  at(alpha, "source-memory-copy", () => void counts.push(points()));
  await finish();
  expect(counts).toEqual([0]);
});

describe("the blocks that have arrived are not sent again", () => {
  const QUICKER = { blocks: BLOCKS / 4, bandwidthMaxBytesPerSecond: 1 << 20 };
  const expectRest = ({ diskContentBytes }: HopReport): void =>
    expect(diskContentBytes).toBeLessThan(BLOCKS * 0.8 * BLOCK_SIZE_BYTES);

  it("after a cancel, and they are listed as left over", async () => {
    const hosts = await filled();
    const { alpha, beta, gamma, id } = hosts;
    for (const to of [gamma, beta]) {
      const { report } = await begin(hosts, to, QUICKER);
      await alpha.service.migrations.cancel(id);
      await expect(report).rejects.toMatchObject({ code: "MIGRATION_CANCELLED" });
    }
    const leftOver = async () => (await leftOverOf(gamma.parts)).flatMap(({ files }) => files);
    await expect.poll(leftOver, { timeout: 20_000 }).toMatchObject([{ path: await gamma.pathOf(id) }]);
    hosts.write(0);
    expectRest(await alpha.migrate(id, beta));
    await expectSame(hosts, beta);
  });

  it("after the source's daemon was killed", async () => {
    const hosts = await filled();
    const { alpha, beta, id } = hosts;
    const { report } = await begin(hosts, beta, QUICKER);
    report.catch(() => undefined);
    await alpha.kill();
    hosts.write(0);
    await hosts.startAlpha();
    expectRest(await alpha.migrate(id, beta));
    await expectSame(hosts, beta);
  });

  it("and the others are not compared", async () => {
    const hosts = await startDirectHosts({ vbds: [{ name: "root", sizeBytes: 32 << 20 }] });
    const { alpha, beta, id, guest } = hosts;
    hosts.write(0, 6000);
    // These regions have no holes, but hardly any data.
    guest.write(0, 24 << 20, Buffer.alloc(8 << 20).fill(1, 0, 10));
    guest.drain();
    const { report } = await begin(hosts, beta);
    await alpha.service.migrations.cancel(id);
    await expect(report).rejects.toMatchObject({ code: "MIGRATION_CANCELLED" });
    const { comparedBytes, blocksChanged } = await alpha.migrate(id, beta);
    // The first region and the last but one are read twice, and the last one once.
    expect(comparedBytes).toBe(20 << 20);
    expect(blocksChanged).toBeLessThan(6000);
    await expectSame(hosts, beta);
  });

  it("after the destination's daemon was restarted", async () => {
    const hosts = await filled();
    const { finish } = await begin(hosts, hosts.beta, QUICKER);
    await hosts.beta.stop();
    hosts.write(0);
    await hosts.beta.start();
    const { diskContentBytes } = await finish();
    expect(diskContentBytes).toBeLessThan(BLOCKS * 1.2 * BLOCK_SIZE_BYTES);
    expect(hosts.guest.windows).toBe(1);
  });
});
