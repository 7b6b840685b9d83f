/** Points of a guest that uses its disks directly (POINTS.md §22.12). The simulation of points has the rules' mutants. */

import { closeSync, openSync, writeSync } from "node:fs";
import { expect, it } from "vitest";
import { type Log, NO_LOG } from "../../../../node/system/log.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { type DirectHosts, startDirectHosts } from "../direct-hosts.ts";

async function expectEqual({ alpha, beta, id }: DirectHosts): Promise<void> {
  expect((await beta.disk(id)).equals(await alpha.disk(id))).toBe(true);
}

/** Returns a list that says for each message of blocks whether the guest had its disks when it arrived. */
function watchArrivals({ beta, guest }: DirectHosts): boolean[] {
  const arrivals: boolean[] = [];
  beta.process.steps.on = (step) =>
    void (step === "destination-point-arriving" && arrivals.push(guest.isDirect));
  return arrivals;
}

it.each([
  { tracker: "qemu", windows: 1 },
  { tracker: "kernel", windows: 2 },
] as const)(
  "no block crosses the link in NBD mode, or twice without a write: $tracker",
  async ({ tracker, windows }) => {
    const hosts = await startDirectHosts({ tracker });
    const { alpha, beta, id, guest, write } = hosts;
    write(0, 512);
    guest.drain();
    hosts.leaveAtMost(8);
    alpha.process.steps.on = (step) => void (step === "source-point-sending" && guest.isDirect && write(3));
    const arrivals = watchArrivals(hosts);
    await alpha.protect(id, beta);
    await expectEqual(hosts);
    // Two messages in the pass, and one from the spool.
    expect(arrivals).toEqual([true, true, true]);
    expect(guest.windows).toBe(windows);
  },
);

it("a point of an unchanged guest needs no NBD mode, and misses no write that comes meanwhile", async () => {
  const hosts = await startDirectHosts();
  const { alpha, beta, id, guest, attachment, write } = hosts;
  const { replication } = alpha.parts;
  const point = async (): Promise<number> => {
    const before = guest.windows;
    await alpha.point(id);
    await expectEqual(hosts);
    return guest.windows - before;
  };
  const newest = (): number => replication.look(id)[0]!.point!.number;
  write(0, 4);
  await alpha.protect(id, beta);
  const first = newest();
  expect([await point(), await point(), newest()]).toEqual([0, 0, first + 2]);
  write(1);
  expect([await point(), await point()]).toEqual([1, 0]);

  // The write comes after the point's first harvest. The second time, another reader's harvest takes its mark.
  const open = attachment.openPassReader!.bind(attachment);
  for (const isHarvested of [false, true]) {
    attachment.openPassReader = async () => {
      const reader = (await open())!;
      const isUnwritten = reader.isUnwritten.bind(reader);
      reader.isUnwritten = async () => {
        write(isHarvested ? 6 : 7);
        if (isHarvested) await attachment.harvest();
        return isUnwritten();
      };
      return reader;
    };
    expect(await point()).toBe(1);
  }

  attachment.openPassReader = open;
  guest.loseTrackers();
  write(9);
  expect(await point()).toBeGreaterThan(0);
});

it("sends the rest from the snapshot if the spool cannot be written", async () => {
  const hosts = await startDirectHosts();
  const { alpha, beta, id } = hosts;
  hosts.write(0, 4);
  alpha.parts.paths.asideFile = () => `${alpha.parts.paths.vbds}/missing/spool`;
  const arrivals = watchArrivals(hosts);
  await alpha.protect(id, beta);
  await expectEqual(hosts);
  expect(arrivals).toEqual([false]);
});

it("sends the whole point in NBD mode if the harvest fails", async () => {
  const hosts = await startDirectHosts();
  hosts.write(0, 4);
  hosts.guest.harvest = () => Promise.reject(new Error("another program uses QEMU's NBD server"));
  await hosts.alpha.protect(hosts.id, hosts.beta);
  await expectEqual(hosts);
});

it("loses no block to a harvest that is half done when the point begins", async () => {
  const { alpha, gamma, id, guest, attachment, write } = await startDirectHosts({ hasArrived: true });
  const open = attachment.openPassReader!.bind(attachment);
  attachment.openPassReader = async () => {
    const reader = await open();
    write(5);
    guest.drain();
    const read = Promise.withResolvers<void>();
    guest.meanwhile = () => void setImmediate(read.resolve);
    void attachment.harvest();
    await read.promise;
    return reader;
  };
  await alpha.protect(id, gamma);
  expect((await gamma.disk(id)).equals(await alpha.disk(id))).toBe(true);
});

it("a comparison takes no write in flight for damage, and still finds real damage", async () => {
  const raised: unknown[] = [];
  const log: Log = {
    ...NO_LOG,
    error: (text, facts) => void (text.includes("checksums") && raised.push(facts)),
  };
  const { alpha, gamma, id, attachment, write } = await startDirectHosts({ hasArrived: true, log });
  const spoil = (path: string, block: number): void => {
    const fd = openSync(path, "r+");
    writeSync(fd, "rot", block * BLOCK_SIZE_BYTES);
    closeSync(fd);
  };
  await alpha.check(id);
  // This makes the point compare.
  spoil(await gamma.pathOf(id), 0);
  spoil(await alpha.pathOf(id), 9);
  write(5);
  await alpha.protect(id, gamma);
  expect(raised[0]).toMatchObject({ blocks: 1 });
  expect((await gamma.disk(id))[9 * BLOCK_SIZE_BYTES]).toBe(1);
  await expect.poll(() => attachment.isNative).toBe(true);
});
