/** Mishaps that nobody mends at once: a block goes bad, or a migration fails. Later steps meet what they have left. */

import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import type { Action } from "../action.ts";
import { spoiltBytesOf } from "../contents.ts";
import { filesOn, untilPoint } from "../copies.ts";
import { Dice } from "../dice.ts";
import { ROOT_DISK } from "../model.ts";
import { writeSilently } from "../rot.ts";
import { survey } from "../sound-copies.ts";
import { command, lineOf, OWNER, optionOf, step } from "../steps.ts";
import { isCheckable } from "./checks.ts";

/** Every migration of a running VM passes these fault points, after its pre-copy and before its handover. */
const BREAKS = ["source-memory-copy", "source-freezing", "source-frozen"];

/** `spoil a block` damages the host's raw disk, live or not, in a block that the VM and each replica have alike. */
const spoil: Action = {
  verb: "spoil",
  weight: (model) => (isCheckable(model) && model.vm.schedules.size > 0 ? 15 : 0),
  draw: ({ vm }, dice) =>
    step(dice.chance(0.7) ? OWNER : dice.pick([...vm.schedules.keys()]), "spoil a block"),
  isPossible: (model, { host }) =>
    isCheckable(model) &&
    model.bases === undefined &&
    model.vm.schedules.size > 0 &&
    (host === model.vm.owner || model.vm.schedules.has(host)),
  async run(operator, given) {
    const { model } = operator;
    const { owner, schedules } = model.vm;
    const { host } = given;
    const copies = await Promise.all([owner, ...schedules.keys()].map((each) => filesOn(operator, each)));
    const alike = [...(model.history.present.contents.get(ROOT_DISK) ?? []).entries()].filter(
      ([block, stamp]) => stamp !== 0 && copies.every((files) => files?.get(ROOT_DISK)?.[block] === stamp),
    );
    const disk = (await operator.show(host)).vbdFiles?.find(({ name }) => name === ROOT_DISK);
    if (alike.length === 0 || disk === undefined) return operator.note("there is nothing to damage");
    const [block, stamp] = new Dice(lineOf(given)).pick(alike);
    writeSilently(disk.path, block * BLOCK_SIZE_BYTES, spoiltBytesOf(stamp));
    operator.note(`block ${block} of ${disk.path} is spoilt`);
    model.spoilt = await survey(operator, {
      block,
      stamp,
      struckCopy: host === owner ? undefined : host,
      isSoundIn: new Map(),
      owner,
      isKnown: false,
      hasSoundCopy: true,
    });
  },
};

/** `break a migration to beta at source-frozen`: the VM runs on, and beta's replica has to stay usable. */
const breakMigration: Action = {
  verb: "break",
  weight: (model) => (model.isRunning && model.vm.schedules.size > 0 ? 6 : 0),
  draw: ({ vm }, dice) =>
    step(OWNER, `break a migration to ${dice.pick([...vm.schedules.keys()])} at ${dice.pick(BREAKS)}`),
  isPossible: (model, given) =>
    isCheckable(model) &&
    model.placement.allows(optionOf(given, "to")!) &&
    model.isRunning &&
    given.host === model.vm.owner &&
    model.vm.schedules.has(optionOf(given, "to")!),
  async run(operator, given) {
    const { model, site } = operator;
    const [to, point] = [optionOf(given, "to")!, optionOf(given, "at")!];
    await untilPoint(operator, to, 0);
    await site.call(given.host, "arm-fault", { point, action: "throw" });
    const hasMoved = await operator.succeeds(command(given.host, `migrate ${model.vm.name} ${to}`));
    operator.expect(!hasMoved, "broken", `the migration has not passed ${point}`);
    // A migration that was refused has left the fault armed.
    await site.call(given.host, "arm-fault", { point, action: "stall:1" });
  },
};

export const MISHAP_ACTIONS: readonly Action[] = [spoil, breakMigration];
