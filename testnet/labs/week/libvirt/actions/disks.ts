/**
 * The operator changes the VM's disks with `virsh`, or replaces their files. A command of `virsh` may fail. If it exits
 * with 0, it has done what it says.
 */

import { BLOCK_SIZE_BYTES } from "../../../../../protocol/units.ts";
import type { Dice } from "../../dice.ts";
import { OWNER, optionOf, type Step, step } from "../../steps.ts";
import { listDisks, makeImage, newImage, newStamps } from "../images.ts";
import { type Format, type Model, NAME, ROOT_DISK } from "../model.ts";
import { type Action, ANY_MOMENT, type Operator, SAVING } from "../operator.ts";

const FORMATS: readonly Format[] = ["raw", "qcow2"];
const FURTHER_DISKS = ["sda", "sdb"];

function anyDisk({ disks }: Model, dice: Dice): string {
  return dice.pick([ROOT_DISK, ...disks.map(({ name }) => name)]);
}

/** Whether the guest runs with the disk of `virsh COMMAND web DISK`, and libvirt has no job. */
function isDiskFree(model: Model, { words }: Step): boolean {
  return model.isRunning && model.job === undefined && model.disk(words[3]) !== undefined;
}

async function expectFile(operator: Operator, disk: string, path: string): Promise<void> {
  const found = (await listDisks(operator)).find(({ name }) => name === disk)?.path;
  operator.expect(found === path, "not-done", `${disk} should be ${path} now, and is ${found}`);
}

/** Without `--pivot`, the copy follows the guest's writes until a `virsh blockjob` ends it. */
const blockcopy: Action = {
  verb: "virsh blockcopy",
  weight: () => 7,
  draw(model, dice) {
    const format = dice.chance(0.25) ? `--format ${dice.pick(FORMATS)}` : "";
    return step(
      OWNER,
      `virsh blockcopy ${NAME} ${anyDisk(model, dice)} ${format} ${dice.chance(0.7) ? "--pivot" : ""}`,
    );
  },
  isPossible: isDiskFree,
  moments: ANY_MOMENT,
  async run(operator, typed) {
    const { model } = operator;
    const disk = model.disk(typed.words[3])!;
    const { path } = newImage(model, (optionOf(typed, "--format") as Format | undefined) ?? disk.format);
    const output = await operator.virsh("blockcopy", [
      ...typed.words.slice(3),
      "--dest",
      path,
      "--transient-job",
      "--wait",
    ]);
    if (output.code !== 0) await operator.virsh("blockjob", [disk.name, "--abort"]);
    else if (typed.words.includes("--pivot")) await expectFile(operator, disk.name, path);
    else model.job = { type: "copy", disk: disk.name };
    return output;
  },
};

const blockjob: Action = {
  verb: "virsh blockjob",
  weight: () => 30,
  draw: (_, dice) => step(OWNER, `virsh blockjob ${NAME} ${dice.pick(["--pivot", "--pivot", "--abort"])}`),
  isPossible: ({ job }) => job?.type === "copy",
  moments: SAVING,
  async run(operator, { words }) {
    const { model } = operator;
    const { disk } = model.job as { disk: string };
    const output = await operator.virsh("blockjob", [disk, words[3]!]);
    if (output.code !== 0) await operator.virsh("blockjob", [disk, "--abort"], { mustWork: true });
    model.job = undefined;
    return output;
  },
};

/** An external snapshot of all disks. */
const snapshot: Action = {
  verb: "virsh snapshot-create-as",
  weight: () => 6,
  draw: (_, dice) =>
    step(OWNER, `virsh snapshot-create-as ${NAME} --disk-only ${dice.chance(0.7) ? "--no-metadata" : ""}`),
  isPossible: (model) => model.hasOwner && model.job === undefined,
  moments: ANY_MOMENT,
  async run(operator, { words }) {
    const { model } = operator;
    const overlays = model.disks.map(({ name }) => ({ name, path: newImage(model, "qcow2").path }));
    const specs = overlays.flatMap(({ name, path }) => ["--diskspec", `${name},file=${path}`]);
    const output = await operator.virsh("snapshot-create-as", [
      `s${model.nextNumber()}`,
      "--atomic",
      ...words.slice(3),
      ...specs,
    ]);
    if (output.code !== 0) return output;
    for (const { name, path } of overlays) {
      await expectFile(operator, name, path);
      model.overlays.set(path, { base: model.disk(name)!, stamps: model.contents.get(name)! });
    }
    return output;
  },
};

/** Merges an overlay and its backing file. Only a snapshot's overlay is committed, because VMs share base images. */
function merge(command: "blockcommit" | "blockpull"): Action {
  const isCommit = command === "blockcommit";
  return {
    verb: `virsh ${command}`,
    weight: () => (isCommit ? 20 : 3),
    draw: (model, dice) =>
      step(
        OWNER,
        `virsh ${command} ${NAME} ${anyDisk(model, dice)} --wait ${isCommit ? "--shallow --active --pivot" : ""}`,
      ),
    isPossible(model, typed) {
      const disk = model.disk(typed.words[3]);
      return isDiskFree(model, typed) && disk!.hasBacking && (!isCommit || model.overlays.has(disk!.path));
    },
    moments: ANY_MOMENT,
    async run(operator, typed) {
      const output = await operator.type(typed);
      if (output.code !== 0) await operator.virsh("blockjob", [typed.words[3]!, "--abort"]);
      return output;
    },
  };
}

const blockresize: Action = {
  verb: "virsh blockresize",
  weight: () => 5,
  draw: (model, dice) =>
    step(OWNER, `virsh blockresize ${NAME} ${anyDisk(model, dice)} +${dice.pick([256, 2048])}K`),
  isPossible: isDiskFree,
  moments: ANY_MOMENT,
  async run(operator, { words: [, , , disk = "", growth = ""] }) {
    const { model } = operator;
    const old = model.contents.get(disk)!;
    const stamps = new Uint32Array(old.length + (Number.parseInt(growth, 10) * 1024) / BLOCK_SIZE_BYTES);
    stamps.set(old);
    const sinceMs = Date.now();
    const output = await operator.virsh("blockresize", [disk, `${stamps.length * BLOCK_SIZE_BYTES}B`]);
    if (output.code === 0) model.changed(disk, stamps, sinceMs);
    return output;
  },
};

/** The new disk has data already. */
const attach: Action = {
  verb: "virsh attach-disk",
  weight: () => 6,
  draw: (_, dice) =>
    step(OWNER, `virsh attach-disk ${NAME} ${dice.pick(FURTHER_DISKS)} ${dice.pick(FORMATS)}`),
  isPossible: (model, { words }) => model.hasOwner && model.disk(words[3]) === undefined,
  moments: ANY_MOMENT,
  async run(operator, { words: [, , , disk = "", format = ""] }) {
    const { model } = operator;
    const stamps = newStamps(model);
    const { path } = await makeImage(operator, format as Format, stamps);
    const sinceMs = Date.now();
    const output = await operator.virsh("attach-disk", [path, disk, "--subdriver", format, "--persistent"]);
    if (output.code === 0) model.changed(disk, stamps, sinceMs);
    return output;
  },
};

const detach: Action = {
  verb: "virsh detach-disk",
  weight: () => 10,
  draw: (_, dice) => step(OWNER, `virsh detach-disk ${NAME} ${dice.pick(FURTHER_DISKS)} --persistent`),
  isPossible: (model, { words }) =>
    model.hasOwner && model.job === undefined && model.disk(words[3]) !== undefined,
  moments: ANY_MOMENT,
  async run(operator, typed) {
    const sinceMs = Date.now();
    const output = await operator.type(typed);
    if (output.code === 0) operator.model.changed(typed.words[3]!, undefined, sinceMs);
    return output;
  },
};

/** The hosts have no cgroups, so only the definition takes a weight. */
const blkiotune: Action = {
  verb: "virsh blkiotune",
  weight: () => 2,
  draw: () => step(OWNER, `virsh blkiotune ${NAME} --weight 500 --config`),
  isPossible: (model) => model.hasOwner,
  moments: SAVING,
  run: (operator, typed) => operator.type(typed, { mustWork: true }),
};

/**
 * A script powers the VM off, puts a file with the `same` or `other` contents in a disk's place, and starts the VM again.
 * `mv` gives the path a new inode, and `cp` keeps the old one.
 */
const replace: Action = {
  verb: "replace",
  weight: () => 7,
  draw: (model, dice) =>
    step(
      OWNER,
      `replace ${anyDisk(model, dice)} with ${dice.pick(["same", "other"])} by ${dice.pick(["mv", "mv", "cp"])}`,
    ),
  isPossible: (model, { words }) => model.hasOwner && model.disk(words[1])?.hasBacking === false,
  moments: SAVING,
  async run(operator, typed) {
    const { model } = operator;
    const { name, path, format } = model.disk(typed.words[1])!;
    const old = model.contents.get(name)!;
    const stamps = optionOf(typed, "with") === "same" ? old : newStamps(model, old.length);
    const image = await makeImage(operator, format, stamps);
    if (model.isRunning) await operator.virsh("destroy", [], { mustWork: true });
    const sinceMs = Date.now();
    await operator.type(step(model.owner, `${optionOf(typed, "by")} ${image.path} ${path}`), {
      mustWork: true,
    });
    model.changed(name, stamps, sinceMs);
    model.job = undefined;
    model.checkpoint = undefined;
    return model.isRunning ? operator.virsh("start", [], { mustWork: true }) : undefined;
  },
};

export const DISK_ACTIONS: readonly Action[] = [
  blockcopy,
  blockjob,
  snapshot,
  merge("blockcommit"),
  merge("blockpull"),
  blockresize,
  attach,
  detach,
  blkiotune,
  replace,
];
