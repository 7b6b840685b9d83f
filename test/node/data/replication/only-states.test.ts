/** No step deletes a state of a VM's disks that exists nowhere else. */

import { chmodSync, existsSync, readFileSync, rmSync, statSync, utimesSync, writeFileSync } from "node:fs";
import { describe, expect, test } from "vitest";
import { laterStates, newerCopies } from "../../../../node/api/replication/later-states.ts";
import { disown } from "../../../../node/control/recovery/repair.ts";
import { resizeVbd } from "../../../../node/data/domains/changes/resize-vbd.ts";
import { noteEnd } from "../../../../node/data/domains/guests/guest-end.ts";
import { noteStart } from "../../../../node/data/domains/guests/guest-start.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { type RunningHost, startHosts } from "../data-hosts.ts";

/** Returns the first byte of the first disk in each state that the host lists, by the state's name. */
async function statesOn({ parts }: RunningHost, id: string): Promise<Record<string, number>> {
  const { points, setAside = [] } = await parts.points.held(id);
  const bytes: Record<string, number> = {};
  for (const { name: point } of [...points, ...setAside]) {
    const request = { point, onEnd: async () => undefined };
    const pin = (await parts.points.pinSetAside(id, request)) ?? (await parts.points.pin(id, request));
    const [store, block] = [pin.open(pin.vbds[0]!), Buffer.alloc(BLOCK_SIZE_BYTES)];
    await store.read(0, block, "bulk");
    await store.close();
    await pin.release();
    bytes[point] = block[0]!;
  }
  return bytes;
}

/** Beta gets these many points of alpha's VM. The first byte of point 1.N is N. */
async function replicated(count: number, keep = count) {
  const hosts = await startHosts();
  const { alpha, beta } = hosts;
  const id = await alpha.create();
  for (let byte = 1; byte <= count; byte++) {
    await alpha.write(id, { block: 0, byte });
    await (byte === 1 ? alpha.protect(id, beta, { keep }) : alpha.point(id));
  }
  return Object.assign(hosts, { id });
}

describe("an adoption", () => {
  test.each([
    { count: 3, word: {}, byte: 3, states: { "1.3": 3, "1.2": 2, "1.1": 1 } },
    { count: 3, word: { point: "1.2" }, byte: 2, states: { "1.3": 3, "1.2": 2, "1.1": 1 } },
    { count: 2, word: { point: "1.1" }, byte: 1, states: { "1.2": 2 } },
    { count: 3, word: { dropPoints: true }, byte: 3, states: {} },
    { count: 1, word: {}, byte: 1, states: {} },
  ])("with $word sets $states aside", async ({ count, word, byte, states }) => {
    const { alpha, beta, id } = await replicated(count);
    await alpha.stop();
    await beta.adopt(id, word);
    expect((await beta.disk(id))[0]).toBe(byte);
    await beta.write(id, { block: 0, byte: 99 });
    expect(await statesOn(beta, id)).toEqual(states);
  });

  test("without room for the other points is refused, until the operator gives them up", async () => {
    const { alpha, beta, id } = await replicated(2);
    await alpha.stop();
    beta.process.limits.freeBytesMin = Number.MAX_SAFE_INTEGER;
    const remedy = expect.stringContaining("--adopt --drop-points");
    await expect(beta.adopt(id)).rejects.toMatchObject({ code: "POINTS_KEPT", remedy });
    expect(await statesOn(beta, id)).toEqual({ "1.2": 2, "1.1": 1 });
    await beta.adopt(id, { dropPoints: true });
  });

  test("copies nothing more if a failover has set the points aside ahead", async () => {
    const { alpha, beta, id } = await replicated(2);
    await alpha.stop();
    await beta.service.recovery.setPointsAside(id);
    beta.process.limits.freeBytesMin = Number.MAX_SAFE_INTEGER;
    expect(await beta.service.recovery.pointsObstacle(id)).toBeUndefined();
    await beta.adopt(id);
    await beta.write(id, { block: 0, byte: 99 });
    expect(await statesOn(beta, id)).toEqual({ "1.2": 2, "1.1": 1 });
  });
});

test("a renamed disk sets the points aside", async () => {
  const { alpha, beta, id } = await replicated(2, 5);
  await alpha.service.domains.halt(id);
  await alpha.point(id);
  await alpha.service.domains.change({ domain: id, renamedVbds: [{ from: "root", to: "system" }] });
  await alpha.point(id);
  expect(await statesOn(beta, id)).toMatchObject({ "1.2": 2, "1.1": 1 });
  expect(readFileSync(await beta.pathOf(id, "system"))[0]).toBe(2);
});

test("a renamed disk sets the only point aside if `keep` was raised since", async () => {
  const { alpha, beta, id } = await replicated(1);
  await alpha.service.replication.protect(id, { host: "beta", name: "beta", keep: 3 });
  await expect.poll(async () => (await beta.parts.metadata.terms.get(id))?.schedules[0]?.keep).toBe(3);
  await alpha.service.replication.unprotect(id, "beta");
  await alpha.write(id, { block: 0, byte: 2 });
  await alpha.service.domains.halt(id);
  await alpha.service.domains.change({ domain: id, renamedVbds: [{ from: "root", to: "system" }] });
  await alpha.protect(id, beta, { keep: 3 });
  await alpha.point(id);
  expect(Object.values(await statesOn(beta, id))).toEqual([2, 1]);
});

/** Beta has the VM's old copy, whose first byte is 1. On alpha it is 2, and the disk has another name. */
async function renamedAway() {
  const { alpha, beta } = await startHosts();
  const id = await beta.create();
  await beta.write(id, { block: 0, byte: 1 });
  await beta.migrate(id, alpha);
  await alpha.write(id, { block: 0, byte: 2 });
  await alpha.service.domains.halt(id);
  await alpha.service.domains.change({ domain: id, renamedVbds: [{ from: "root", to: "system" }] });
  const protect = (keep: number) =>
    alpha.service.replication.protect(id, { host: "beta", name: "beta", everyMs: 60_000, keep });
  return { alpha, beta, id, protect };
}

test("a renamed disk sets an old copy aside, although its host learns `keep` only with the first point", async () => {
  const { alpha, beta, id, protect } = await renamedAway();
  await protect(3);
  await alpha.point(id);
  expect(Object.values(await statesOn(beta, id))).toEqual([2, 1]);
});

test("without room for that old copy the point is refused, and `--keep 1` leads out", async () => {
  const { alpha, beta, id, protect } = await renamedAway();
  beta.parts.room.availableBytes = async () => 0;
  await protect(3);
  expect(await alpha.tryPoint(id)).toEqual([expect.stringContaining("--keep 1")]);
  await protect(1);
  await expect.poll(() => alpha.tryPoint(id), { timeout: 10_000 }).toEqual([]);
  expect(Object.values(await statesOn(beta, id))).toEqual([2]);
});

test("a larger `keep` holds for set-aside points before the next point has arrived", async () => {
  const { alpha, beta, id } = await replicated(2);
  await alpha.service.domains.halt(id);
  await alpha.service.domains.change({ domain: id, renamedVbds: [{ from: "root", to: "system" }] });
  await alpha.service.domains.start(id);
  for (const byte of [3, 4]) {
    await alpha.write(id, { block: 0, byte });
    await alpha.point(id);
  }
  const before = await statesOn(beta, id);
  expect(Object.values(before).slice(0, 3)).toEqual([4, 3, 2]);
  await alpha.service.replication.protect(id, { host: "beta", name: "beta", keep: 3 });
  await expect.poll(async () => (await beta.parts.metadata.terms.get(id))?.schedules[0]?.keep).toBe(3);
  await alpha.stop();
  await beta.adopt(id);
  expect(await statesOn(beta, id)).toEqual(before);
});

describe.each(["stopped", "crashed"])(
  "a host with a new key keeps the last writes of a VM that had %s",
  (end) => {
    test.each(["a migration", "a point"])("when %s comes from the adopter", async (what) => {
      const { alpha, beta } = await startHosts();
      const id = await beta.create();
      await beta.write(id, { block: 0, byte: 1 });
      await beta.migrate(id, alpha);
      await alpha.write(id, { block: 0, byte: 2 });
      if (end === "stopped") await alpha.service.domains.halt(id);
      await alpha.stop();
      await alpha.hypervisor.destroy(id);
      const { metadata } = alpha.parts;
      await disown(metadata, (await metadata.domains.get(id))!, { host: "alpha", reason: "a new key" });
      await beta.adopt(id, { heard: 3 });
      await alpha.start();
      expect(await alpha.service.domains.leftOver()).toEqual([]);
      await (what === "a point" ? beta.protect(id, alpha) : beta.migrate(id, alpha));
      expect((await alpha.disk(id))[0]).toBe(1);
      expect(await statesOn(alpha, id)).toMatchObject({ "2.end": 2 });
    });
  },
);

describe("after an older image was copied over a stopped VM's disk,", () => {
  const putBack = async (host: RunningHost, id: string) =>
    writeFileSync(await host.pathOf(id), Buffer.alloc(1), { flag: "r+" });

  test.each(["nothing else", "a start", "a restart of the daemon", "a move to a third host"])(
    "the replica's point stays through %s",
    async (what) => {
      const { alpha, beta, gamma, id } = await replicated(1);
      await alpha.service.domains.halt(id);
      await alpha.point(id);
      const [last] = Object.keys(await statesOn(beta, id));
      await putBack(alpha, id);
      if (what === "a start") await alpha.service.domains.start(id);
      if (what === "a restart of the daemon") {
        // `plan` opens the disks like this.
        await alpha.parts.domains.writesNow(await alpha.parts.domains.mine(id));
        await alpha.restart();
      }
      const owner = what === "a move to a third host" ? gamma : alpha;
      if (owner === gamma) await alpha.migrate(id, gamma);
      await owner.point(id);
      await owner.point(id);
      const { [last!]: kept, ...others } = await statesOn(beta, id);
      expect([kept, Object.values(others)]).toEqual([1, [0]]);
    },
  );

  test("`status` names the kept point, and is not urgent: it may have been `fsck`", async () => {
    const { alpha, beta, id } = await replicated(1);
    await alpha.service.domains.halt(id);
    await putBack(alpha, id);
    await alpha.point(id);
    const later = await laterStates({ ...beta.parts, dataDir: beta.parts.paths.dataDir });
    expect(newerCopies({ hostName: "beta", later })).toMatchObject([{ code: "COPY_NEWER", isUrgent: false }]);
  });

  test.each([
    ["guest", "overwritten"],
    ["guest", "left alone"],
    ["guest", "resized"],
    ["host", "overwritten"],
    ["host", "left alone"],
    ["host", "resized"],
    ["host", "resized and overwritten"],
    ["host", "overwritten and resized"],
  ])(
    "after a crash of the %s, the point stays only if the disk was overwritten: it was %s",
    async (what, steps) => {
      const { alpha, beta, id } = await replicated(1);
      // A last point would open and close the disks, after which their identities show the write.
      await alpha.service.replication.unprotect(id, "beta");
      await alpha.write(id, { block: 1, byte: 5 });
      if (what === "host") await alpha.kill();
      alpha.hypervisor.guests.clear();
      await (what === "host" ? alpha.start() : noteEnd(id, alpha.parts));
      for (const step of steps.split(" and ")) {
        if (step === "overwritten") await putBack(alpha, id);
        const sizeBytes = 2 * (await alpha.disk(id)).length;
        if (step === "resized")
          await resizeVbd(alpha.parts, await alpha.parts.domains.mine(id), { vbd: "root", sizeBytes });
      }
      await alpha.service.domains.start(id);
      await alpha.write(id, { block: 0, byte: 7 });
      await alpha.protect(id, beta);
      await alpha.point(id);
      expect(Object.values(await statesOn(beta, id))).toEqual(steps.includes("overwritten") ? [7, 1] : [7]);
    },
  );

  test("the way back sets the former host's copy aside", async () => {
    const { alpha, beta } = await startHosts();
    const id = await beta.create();
    await beta.write(id, { block: 0, byte: 1 });
    await beta.migrate(id, alpha);
    await alpha.service.domains.halt(id);
    await putBack(alpha, id);
    await alpha.migrate(id, beta);
    expect([(await beta.disk(id))[0], await statesOn(beta, id)]).toEqual([0, { "1.end": 1 }]);
  });

  test("no point is kept if the contents are the same", async () => {
    const { alpha, beta, id } = await replicated(1);
    await alpha.service.domains.halt(id);
    await alpha.point(id);
    utimesSync(await alpha.pathOf(id), 1, 1);
    await alpha.point(id);
    expect(await statesOn(beta, id)).toEqual({ "1.3": 1 });
  });
});

test("a former host keeps its copy if an adoption has lost that generation", async () => {
  const asked: number[] = [];
  const isPointLost = async (_id: string, { point }: { point: { generation: number } }) =>
    asked.push(point.generation) > 0;
  const { alpha, beta, gamma } = await startHosts({ control: { isPointLost } });
  const id = await alpha.create();
  await alpha.migrate(id, beta);
  await beta.write(id, { block: 0, byte: 2 });
  await beta.migrate(id, gamma);
  await gamma.stop();
  await alpha.adopt(id, { heard: 3 });
  await alpha.migrate(id, beta);
  expect([asked, await statesOn(beta, id)]).toEqual([[2], { "2.end": 2 }]);
});

test("`stop` leaves a guest running whose disk's file is deleted", async () => {
  const { alpha } = await startHosts();
  const id = await alpha.create();
  await alpha.write(id, { block: 0, byte: 7 });
  rmSync(await alpha.pathOf(id));
  await expect(alpha.service.domains.halt(id)).rejects.toMatchObject({ code: "VBD_REPLACED" });
  const { folder } = await alpha.backUp(id);
  expect(readFileSync(`${folder}/root.raw`)[0]).toBe(7);
});

describe("a guest that ends by itself", () => {
  async function written() {
    const { alpha } = await startHosts();
    const id = await alpha.create();
    await alpha.write(id, { block: 0, byte: 7 });
    const { domains } = alpha.parts;
    const ends = async (): Promise<void> => {
      await domains.hypervisor((await domains.mine(id)).hypervisor).shutdown(id);
      await noteEnd(id, { ...alpha.parts, changed: () => undefined });
    };
    const closed = (): Promise<void> => noteStart(id, alpha.parts);
    return { alpha, id, path: await alpha.pathOf(id), ends, closed };
  }

  test("gets its deleted disk back, with its last writes and its permissions", async () => {
    const { alpha, id, path, ends, closed } = await written();
    chmodSync(path, 0o640);
    rmSync(path);
    await alpha.write(id, { block: 1, byte: 8 });
    await ends();
    await closed();
    await alpha.parts.domains.start(id);
    const disk = await alpha.disk(id);
    expect([disk[0], disk[BLOCK_SIZE_BYTES], statSync(path).mode & 0o777]).toEqual([7, 8, 0o640]);
  });

  test("leaves a file deleted that is deleted after its end", async () => {
    const { path, ends, closed } = await written();
    await ends();
    rmSync(path);
    await closed();
    expect(existsSync(path)).toBe(false);
  });
});
