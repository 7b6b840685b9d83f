/**
 * architecture.md rule 11: each destructive step meets a target that is foreign, in use, or cannot be examined. The
 * target keeps its bytes. The same step on a sound target changes or deletes it.
 */

import { spawn } from "node:child_process";
import { hash, randomBytes } from "node:crypto";
import {
  closeSync,
  existsSync,
  mkdirSync,
  openSync,
  readdirSync,
  readFileSync,
  renameSync,
  rmSync,
  statSync,
  writeFileSync,
} from "node:fs";
import { join } from "node:path";
import { describe, expect, onTestFinished, test } from "vitest";
import { foreignPaths } from "../../../../../../node/api/status/foreign-paths.ts";
import { putBack } from "../../../../../../node/data/check/conflicts.ts";
import { Doubts } from "../../../../../../node/data/check/doubts.ts";
import { BLOCK_SIZE_BYTES } from "../../../../../../protocol/units.ts";
import { sumOf } from "../../../../../../storage/sums/block-sum.ts";
import { domainRecord } from "../../../../../contract/metadata-records.ts";
import { flipBit } from "../../../../../rot.ts";
import { type DataHosts, type RunningHost, startHosts } from "../../../data-hosts.ts";

const BLOCKS = 128;
const SIZE_BYTES = BLOCKS * BLOCK_SIZE_BYTES;

/** The VM `id` was created on alpha. `path` is the target, at first the user's file on alpha. */
type Scene = Pick<DataHosts, "alpha" | "beta" | "gamma"> & { id: string; path: string };

/** Brings the scene to the moment before the step, and returns the step. */
type Step = (scene: Scene) => Promise<() => Promise<unknown>>;

async function newScene({ isOwn = false } = {}): Promise<Scene> {
  const { alpha, beta, gamma, folder } = await startHosts();
  const path = join(folder, "users.img");
  writeFileSync(path, randomBytes(SIZE_BYTES));
  const id = await alpha.create({
    vbds: [{ name: "root", ...(isOwn ? { sizeBytes: SIZE_BYTES } : { path }) }],
  });
  await alpha.write(id, { block: 1, byte: 1 });
  return { alpha, beta, gamma, id, path: await alpha.pathOf(id) };
}

async function leave({ alpha, beta, id }: Scene): Promise<void> {
  await alpha.migrate(id, beta);
  await alpha.parts.domains.vbds.sums.endFilling();
  await beta.write(id, { block: 2, byte: 2 });
}

async function replicate(scene: Scene): Promise<void> {
  await leave(scene);
  await scene.beta.protect(scene.id, scene.alpha, { keep: 3 });
}

/** Kills alpha when the blocks of a point are in its replica, but the point is not complete. */
async function interrupt(scene: Scene, count: number): Promise<void> {
  const { alpha, beta, id } = scene;
  await replicate(scene);
  await beta.write(id, { block: 0, byte: 3, count });
  const reached = Promise.withResolvers<void>();
  alpha.process.steps.on = (step) => {
    if (step !== "destination-point-before-whole") return undefined;
    reached.resolve();
    return "kill";
  };
  const sent = beta.tryPoint(id);
  await reached.promise;
  await alpha.kill();
  await beta.stop();
  await sent;
  await alpha.start();
}

/** Restores the VM's first point, and kills alpha just after the commit. `isFixed`: as onto a device. */
async function interruptRestore(
  { alpha, beta, id }: Scene,
  { isFixed }: { isFixed: boolean },
): Promise<void> {
  await alpha.protect(id, beta);
  await alpha.write(id, { block: 2, byte: 2 });
  await alpha.service.replication.unprotect(id, beta.name);
  await alpha.service.domains.halt(id);
  const { restores } = alpha.service;
  await restores.open("run", { host: beta.name, domain: id, point: "1.1" });
  await restores.plan("run", { domain: id });
  await restores.fetch("run");
  const reached = Promise.withResolvers<void>();
  alpha.process.steps.on = (step) => {
    if (step !== "restore-committed") return undefined;
    reached.resolve();
    return "kill";
  };
  void restores.commit("run");
  await reached.promise;
  await alpha.kill();
  const folder = join(alpha.parts.paths.dataDir, "restores");
  const note = join(folder, readdirSync(folder)[0]!);
  const pending = JSON.parse(readFileSync(note, "utf8"));
  if (!isFixed) return;
  const moves = pending.moves.map((move: object) => ({ ...move, isFixed }));
  writeFileSync(
    note,
    JSON.stringify({ ...pending, moves, switching: { ...pending.switching, renames: [] } }),
  );
}

/** Tells alpha that beta has adopted the VM. */
async function fence({ alpha, beta, id }: Scene): Promise<void> {
  const [asked, theirs] = [await alpha.service.recovery.testify(id), await beta.service.recovery.testify(id)];
  await alpha.service.recovery.carryOut(id, { asked, theirs, description: undefined });
}

/** The steps that write to a user's file, or rename it. */
const WRITES: Record<string, Step> = {
  "a first point": async (scene) => {
    await leave(scene);
    return () => scene.beta.protect(scene.id, scene.alpha);
  },
  "a later point": async (scene) => {
    await replicate(scene);
    await scene.beta.write(scene.id, { block: 3, byte: 3 });
    return () => scene.beta.point(scene.id);
  },
  "the way back": async (scene) => {
    await leave(scene);
    return () => scene.beta.migrate(scene.id, scene.alpha);
  },
  "the way back of a disk that has grown": async (scene) => {
    await leave(scene);
    await scene.beta.service.domains.resize(scene.id, { vbd: "root", sizeBytes: 2 * SIZE_BYTES });
    return () => scene.beta.migrate(scene.id, scene.alpha);
  },
  "a rollback": async (scene) => {
    await interrupt(scene, 8);
    return () => scene.alpha.parts.points.fromWhole(scene.id, async () => undefined);
  },
  "an adoption": async (scene) => {
    await replicate(scene);
    await scene.beta.stop();
    return async () => {
      await scene.alpha.adopt(scene.id, { point: "2.1" });
      await scene.alpha.write(scene.id, { block: 4, byte: 4 });
    };
  },
  "an adoption of an older point": async (scene) => {
    await replicate(scene);
    await scene.beta.write(scene.id, { block: 3, byte: 3 });
    await scene.beta.point(scene.id);
    await scene.beta.stop();
    return () => scene.alpha.adopt(scene.id, { point: "2.1" });
  },
  "a mend of a replica": async (scene) => {
    await replicate(scene);
    await scene.alpha.check(scene.id);
    flipBit(scene.path, 9 * BLOCK_SIZE_BYTES);
    return () => scene.alpha.check(scene.id);
  },
  "--put-back": async ({ alpha, id, path }) => {
    const record = await alpha.service.domains.halt(id);
    return () => {
      const liveSum = sumOf(readFileSync(path).subarray(0, BLOCK_SIZE_BYTES));
      const blocks = [{ block: 0, contents: Buffer.alloc(BLOCK_SIZE_BYTES, 9), liveSum }];
      return putBack({ ...alpha.parts, doubts: new Doubts(alpha.parts) }, record, { disk: "root", blocks });
    };
  },
  "a resumed restore in place": async (scene) => {
    await interruptRestore(scene, { isFixed: true });
    return async () => {
      await scene.alpha.start();
      for (const { finished } of scene.alpha.parts.domains.jobs.list(["switch"], scene.id)) await finished;
    };
  },
  "a resumed restore that renames": async (scene) => {
    await interruptRestore(scene, { isFixed: false });
    return () => scene.alpha.start();
  },
  "a point after a takeover": async (scene) => {
    const { alpha, beta, id } = scene;
    await alpha.protect(id, beta);
    await alpha.kill();
    alpha.hypervisor.guests.clear();
    await beta.adopt(id);
    await beta.write(id, { block: 2, byte: 2 });
    return async () => {
      await alpha.start();
      await fence(scene);
      await beta.protect(id, alpha);
    };
  },
};

/** The steps that delete a file of Sojourn's. In the data folder, no file is foreign. */
const DELETIONS: Record<string, Step> = {
  "destroy --purge of a VM": async ({ alpha, id }) => {
    await alpha.service.domains.halt(id);
    return () => alpha.service.domains.purge(id);
  },
  "destroy --purge of an old copy": async (scene) => {
    await leave(scene);
    return () => scene.alpha.service.domains.purge(scene.id);
  },
  "purge of a removed disk": async ({ alpha, id }) => {
    const record = await alpha.service.domains.halt(id);
    await alpha.parts.metadata.journal.commit({ domain: { ...record, vbds: [] } });
    return () => alpha.service.domains.removeLeftOver(id);
  },
  "purge of a fenced disk": async (scene) => {
    const { alpha, beta, id } = scene;
    await alpha.protect(id, beta);
    await alpha.service.replication.unprotect(id, beta.name);
    await beta.adopt(id);
    await fence(scene);
    scene.path = (await scene.alpha.service.domains.leftOver())[0]!.path;
    return () => scene.alpha.service.domains.removeLeftOver(scene.id);
  },
  "purge of a replaced state": async (scene) => {
    await interruptRestore(scene, { isFixed: false });
    await scene.alpha.start();
    scene.path = join((await scene.alpha.service.domains.leftOver())[0]!.path, "root.raw");
    return () => scene.alpha.service.domains.removeLeftOver(scene.id);
  },
  "purge of points that were set aside": async (scene) => {
    const { alpha, beta, id } = scene;
    await replicate(scene);
    await beta.write(id, { block: 3, byte: 3 });
    await beta.point(id);
    await beta.migrate(id, alpha);
    scene.path = join((await alpha.parts.points.shelves(id))[0]!.folder, "root.raw");
    return () => alpha.service.domains.removeLeftOver(id);
  },
};

/** `path` gets a new file, with the contents that `change` makes of the present ones. */
function replace(path: string, change: (bytes: Buffer) => Buffer): void {
  writeFileSync(`${path}.new`, change(readFileSync(path)));
  renameSync(`${path}.new`, path);
}

const IN_USE: Record<string, (scene: Scene) => unknown> = {
  "that a process writes to": ({ path }) => {
    const file = openSync(path, "r+");
    const writer = spawn("cat", { stdio: ["pipe", file, "ignore"] });
    onTestFinished(() => void writer.kill());
    closeSync(file);
  },
};

const FOREIGN: Record<string, (scene: Scene) => unknown> = {
  "with other data": ({ path }) => writeFileSync(path, randomBytes(SIZE_BYTES)),
  "whose notes cannot be read": async ({ alpha, id }) => {
    const notes = alpha.parts.paths.fileNotes(id);
    const wasUp = alpha.isUp;
    await alpha.stop();
    rmSync(notes);
    mkdirSync(notes);
    if (wasUp) await alpha.start();
  },
};

async function giveToOtherVm({ alpha, path }: Scene): Promise<void> {
  const disk = { name: "root", sizeBytes: SIZE_BYTES };
  await alpha.parts.metadata.journal.commit({
    domain: domainRecord({ id: "db", name: "db", owner: "elsewhere", vbds: [disk] }),
    vbds: [{ ...disk, domain: "db", path, exportToken: "t" }],
  });
}

function stateOf(path: string): string {
  return existsSync(path) ? `${statSync(path).ino} ${hash("sha256", readFileSync(path))}` : "deleted";
}

/** Runs the step after `meddle`, and returns whether the target has stayed as it was. */
async function survives(scene: Scene, step: Step, meddle?: (scene: Scene) => unknown): Promise<boolean> {
  const run = await step(scene);
  await meddle?.(scene);
  const before = stateOf(scene.path);
  // A step may be refused, or go on with another file.
  await (meddle === undefined ? run() : run().catch(() => undefined));
  return stateOf(scene.path) === before;
}

describe.each(Object.entries(WRITES))("%s", (_, step) => {
  test("changes a sound file", async () => {
    expect(await survives(await newScene(), step)).toBe(false);
  });

  test.each(Object.entries({ ...FOREIGN, ...IN_USE }))("spares a file %s", async (_, meddle) => {
    expect(await survives(await newScene(), step, meddle)).toBe(true);
  });
});

describe.each(Object.entries(DELETIONS))("%s", (_, step) => {
  test("deletes an unused file", async () => {
    expect(await survives(await newScene({ isOwn: true }), step)).toBe(false);
  });

  test.each(Object.entries({ ...IN_USE, "of another VM": giveToOtherVm }))(
    "spares a file %s",
    async (_, meddle) => {
      expect(await survives(await newScene({ isOwn: true }), step, meddle)).toBe(true);
    },
  );
});

async function reportOn(host: RunningHost, id: string): Promise<string[]> {
  const record = (await host.parts.metadata.domains.get(id))!;
  const [report] = await host.service.status.reportAll([{ record, generations: [] }]);
  const domains = [{ name: record.name, ...(report?.foreignPaths && { foreignPaths: report.foreignPaths }) }];
  return foreignPaths({ domains, hostName: host.name }).map(({ says }) => says);
}

test("the VM comes back to a new file if its old path has other data, and `status` says so", async () => {
  const scene = await newScene();
  const { alpha, beta, id, path } = scene;
  await leave(scene);
  writeFileSync(path, randomBytes(SIZE_BYTES));
  await alpha.check(id);
  expect(await reportOn(alpha, id)).toEqual([
    expect.stringMatching(/users.img .*other data.*leaves it alone/),
  ]);
  await beta.migrate(id, alpha);
  expect(await alpha.pathOf(id)).toBe(alpha.parts.paths.vbdFile(id, "root"));
  expect((await alpha.disk(id)).equals(await beta.disk(id))).toBe(true);
  expect(await reportOn(alpha, id)).toEqual([expect.stringMatching(/users.img .*has forgotten that path/)]);
});

test("a replica whose path leads to its file again can be adopted", async () => {
  const scene = await newScene();
  const { alpha, beta, id, path } = scene;
  await replicate(scene);
  await beta.stop();
  renameSync(path, `${path}.away`);
  writeFileSync(path, randomBytes(SIZE_BYTES));
  await alpha.check(id);
  await expect(alpha.adopt(id)).rejects.toMatchObject({ code: "FILE_UNUSABLE" });
  renameSync(`${path}.away`, path);
  await alpha.adopt(id);
  expect((await alpha.disk(id)).equals(await beta.disk(id))).toBe(true);
  expect(await reportOn(alpha, id)).toEqual([]);
});

test("the way back spares a clone that has taken the file's place, and the disk of another VM", async () => {
  for (const meddle of [({ path }: Scene) => replace(path, (bytes) => bytes), giveToOtherVm])
    expect(await survives(await newScene(), WRITES["the way back"]!, meddle)).toBe(true);
});

test("a point that has overwritten every block is rolled back", async () => {
  const scene = await newScene();
  await interrupt(scene, BLOCKS);
  await scene.alpha.adopt(scene.id);
  expect((await scene.alpha.disk(scene.id))[2 * BLOCK_SIZE_BYTES]).toBe(2);
});

describe.each(["the way back", "a later point", "a rollback"])(
  "without notes, as version 0.5.0 leaves it, %s",
  (name) => {
    const step: Step = async (scene) => {
      const run = await WRITES[name]!(scene);
      await scene.alpha.stop();
      rmSync(scene.alpha.parts.paths.fileNotes(scene.id));
      await scene.alpha.start();
      return run;
    };

    test("uses a sound file", async () => {
      expect(await survives(await newScene(), step)).toBe(false);
    });

    test("spares other data", async () => {
      expect(await survives(await newScene(), step, FOREIGN["with other data"])).toBe(true);
    });
  },
);
