/** Tests points between two hosts: what the copy has after each step, and what is sent. */

import { writeFileSync } from "node:fs";
import { afterEach, beforeEach, expect, test } from "vitest";
import { laterStates, newerCopies } from "../../../../node/api/replication/later-states.ts";
import { resizeVbd } from "../../../../node/data/domains/changes/resize-vbd.ts";
import { KeptPoints } from "../../../../node/data/replicas/kept-points.ts";
import { ID, type Snapshot, TwoHosts } from "./two-hosts.ts";

let hosts: TwoHosts;

beforeEach(async () => {
  hosts = new TwoHosts();
  await hosts.start();
  for (const block of [0, 1, 40]) for (const vbd of [0, 1]) await hosts.write(vbd, block, 10 + block);
});
afterEach(() => hosts.stop());

function expectEqual(): void {
  expect(hosts.beta.disks().map((disk, vbd) => disk.equals(hosts.alpha.disks()[vbd]!))).toEqual([true, true]);
}

/** Kills beta's daemon at this step of the next point, which then fails. */
async function killAt(wanted: string, nth = 1): Promise<void> {
  let left = nth;
  const killed = new Promise<void>((resolve) => {
    hosts.beta.steps.on = (step) => {
      if (step !== wanted || --left > 0) return undefined;
      resolve();
      return "kill";
    };
  });
  const sent = hosts.send();
  await killed;
  hosts.cutLink();
  await expect(sent).rejects.toThrow();
}

test("only what the guest has written since the last point is sent, and a cut holds its instant", async () => {
  expect(await hosts.send()).toBe(6);
  expectEqual();
  await hosts.write(0, 1, 99);
  const atCut = hosts.alpha.disks();
  // The guest overwrites the block after the cut was taken, and before it is read.
  let writing: Promise<void> | undefined;
  hosts.alpha.steps.on = (step) => {
    if (step === "source-point-sending") writing ??= hosts.write(0, 1, 100);
    return undefined;
  };
  expect(await hosts.send()).toBe(1);
  await writing;
  expect(hosts.beta.disks()).toEqual(atCut);
  expect(await hosts.send()).toBe(1);
  expectEqual();
});

test("the copy can go back to its last whole point after a kill at every step", async () => {
  const wholes = new Map<number, Buffer[]>();
  const snapshots: Snapshot[] = [];
  hosts.beta.steps.on = (step) => {
    snapshots.push(hosts.snapshot(step));
    return undefined;
  };
  for (let number = 1; number <= 2; number++) {
    await hosts.write(0, number, 20 + number);
    await hosts.write(1, 40, 30 + number);
    wholes.set(number, hosts.alpha.disks());
    await hosts.send();
  }
  snapshots.push(hosts.snapshot("journal"));
  const found = new Set<number>();
  for (const snapshot of snapshots) {
    await hosts.points.stop();
    await hosts.startBeta(snapshot);
    const whole = await new KeptPoints(hosts.beta.parts).goBackToWhole(ID);
    const number = whole?.point?.number;
    if (number === undefined) {
      // Only the first copy may be incomplete.
      expect(found).toEqual(new Set());
      continue;
    }
    found.add(number);
    expect(hosts.beta.disks(), snapshot.at).toEqual(wholes.get(number));
  }
  expect([...found]).toEqual([1, 2]);
  expect(snapshots.filter(({ at }) => at === "destination-point-arriving").length).toBeGreaterThan(3);
});

test.each(["destination-point-arriving", "destination-point-before-whole", "destination-point-whole"])(
  "the next point is right after the copy's host was killed at %s",
  async (step) => {
    await hosts.send();
    await hosts.write(0, 1, 50);
    await hosts.write(1, 1, 51);
    await killAt(step);
    await hosts.startBeta();
    // The guest restores one of the blocks that have arrived.
    await hosts.write(0, 1, 11);
    await hosts.send();
    expectEqual();
  },
);

test("the next point is right if the copy was going back when its host was killed", async () => {
  await hosts.send();
  await hosts.write(0, 1, 50);
  await killAt("destination-point-before-whole");
  await hosts.startBeta();
  // The first write gives the copy another state. The second one would say that it is whole again.
  let writes = 0;
  hosts.beta.steps.on = () => (++writes === 2 ? "kill" : undefined);
  void new KeptPoints(hosts.beta.parts).goBackToWhole(ID);
  await expect.poll(() => writes).toBe(2);
  await hosts.startBeta();
  await hosts.send();
  expectEqual();
});

test("a point that a lost link cuts short is continued: nothing that has arrived is sent again", async () => {
  await hosts.send();
  for (const vbd of [0, 1]) await hosts.write(vbd, 7, 70);
  let sent = 0;
  hosts.alpha.steps.on = (step) => {
    if (step === "source-point-sending" && ++sent === 2) hosts.cutLink();
    return undefined;
  };
  await expect(hosts.send()).rejects.toThrow();
  await hosts.write(0, 8, 80);
  expect(await hosts.send()).toBeLessThanOrEqual(3);
  expectEqual();
});

test.each(["after a whole point", "after a point was cut short", "after a kill"])(
  "a copy that another program has written to is compared, %s",
  async (when) => {
    await hosts.send();
    if (when === "after a kill") {
      await hosts.write(0, 7, 70);
      await killAt("destination-point-arriving");
      await hosts.startBeta();
    } else if (when !== "after a whole point") {
      await hosts.write(0, 7, 70);
      hosts.beta.steps.on = (step) => {
        if (step === "destination-point-arriving") hosts.cutLink();
        return undefined;
      };
      await expect(hosts.send()).rejects.toThrow();
      hosts.beta.steps.on = () => undefined;
      // Waits until the session has ended on beta, too.
      await hosts.points.stop();
    }
    const disk = hosts.beta.disks()[0]!;
    writeFileSync(hosts.beta.paths.vbdFile(ID, "root"), disk.fill(1, 0, 9000));
    await hosts.send();
    expectEqual();
  },
);

test("after a restart of the daemon, the blocks of this generation are compared, and only differing ones are sent", async () => {
  await hosts.send();
  await hosts.write(0, 9, 90);
  await hosts.openDisks();
  await hosts.write(1, 9, 91);
  expect(await hosts.send()).toBe(2);
  expectEqual();
});

test("a host that was set back to a backup does not rely on what it knew of the copy, whose later state stays", async () => {
  await hosts.send();
  const setBack = await hosts.backUpAlpha();
  await hosts.write(0, 9, 90);
  await hosts.send();
  const later = hosts.alpha.disks();
  await setBack();
  await hosts.send();
  expectEqual();
  await hosts.points.stop();
  expect(await hosts.points.list(ID)).toMatchObject([{ name: "3.2" }, { name: "3.2", isLaterState: true }]);
  expect(
    newerCopies({
      hostName: "beta",
      later: await laterStates({ ...hosts.beta.parts, dataDir: hosts.beta.paths.dataDir }),
    }),
  ).toMatchObject([
    { code: "COPY_NEWER", isUrgent: true, remedy: expect.stringContaining("sojourn backup web --point 3.2") },
  ]);
  await hosts.points.fromWhole(ID, () => hosts.points.goBackTo(ID, "3.2"));
  expect(hosts.beta.disks()).toEqual(later);
});

test("a disk that grows while the domain runs grows at the copy, too", async () => {
  await hosts.send();
  const { domains, metadata } = hosts.alpha;
  const sizeBytes = 2 * hosts.alpha.disks()[0]!.length;
  const record = (await metadata.domains.get(ID))!;
  await resizeVbd({ domains, metadata }, record, { vbd: "root", sizeBytes });
  await hosts.write(0, 100, 5);
  await hosts.send();
  expect(hosts.beta.disks()[0]).toHaveLength(sizeBytes);
  expectEqual();
  await hosts.write(0, 101, 6);
  expect(await hosts.send()).toBe(1);
  expectEqual();
});

test.each(["comparing", "sending"])(
  "a write is not lost if another reader collects it while a point is %s",
  async (phase) => {
    await hosts.send();
    await hosts.write(0, 1, 50);
    if (phase === "comparing") await hosts.openDisks();
    const other = hosts.copies.disks.writes.track();
    let writing: Promise<unknown> | undefined;
    const interfere = (): void => {
      writing ??= hosts.write(0, phase === "sending" ? 1 : 2, 51).then(() => other.take());
    };
    const { generation } = hosts.copies;
    const untrusted = generation.untrusted.bind(generation);
    // A comparison asks this just after it has read which blocks were written.
    generation.untrusted = () => {
      interfere();
      return untrusted();
    };
    hosts.alpha.steps.on = (step) => void (step === "source-point-sending" && interfere());
    await hosts.send();
    expect(await writing).toHaveLength(2);
    await hosts.send();
    expectEqual();
  },
);

test("a snapshot takes only spare space: without any, the point fails with its reason, and the guest writes on", async () => {
  await hosts.send();
  for (const vbd of [0, 1]) await hosts.write(vbd, 1, 50);
  hosts.alpha.limits.freeBytesMin = Number.MAX_SAFE_INTEGER;
  let byte = 50;
  const writes: Promise<void>[] = [];
  hosts.alpha.steps.on = () => void writes.push(hosts.write(1, 1, ++byte));
  await expect(hosts.send()).rejects.toThrow("alpha has no spare disk space");
  await Promise.all(writes);
  hosts.alpha.steps.on = () => undefined;
  await hosts.send();
  expect(hosts.beta.disks()[1]![4096]).toBe(byte);
  expectEqual();
});

test("even a small point leaves the reserve of the replica's host free", async () => {
  await hosts.send();
  const before = hosts.beta.disks();
  await hosts.write(0, 9, 90);
  hosts.beta.limits.freeBytesMin = Number.MAX_SAFE_INTEGER;
  await expect(hosts.send()).rejects.toMatchObject({ code: "DESTINATION_FULL" });
  expect(hosts.beta.disks()).toEqual(before);
  hosts.beta.limits.freeBytesMin = 1;
  await hosts.send();
  expectEqual();
});
