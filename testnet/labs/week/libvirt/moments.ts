/**
 * Carries a step out in the middle of Sojourn's work: `owner: virsh blockresize web vda +256K during point`. A fault
 * point or a waiting script holds the work until the step is over. The work may then fail, but must not give a wrong result.
 */

import { existsSync, mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { eventually, Fault } from "../fault.ts";
import { readImages } from "../saved-files.ts";
import { stallAt } from "../stalls.ts";
import { command, type Step } from "../steps.ts";
import { checkExport } from "./actions/backups.ts";
import { POINT_WITHIN_MS } from "./checks.ts";
import { type Model, NAME } from "./model.ts";
import type { Operator } from "./operator.ts";

export const DURING = "during";

export type Moment = {
  isPossible(model: Model): boolean;
  /** Starts the work, and resolves when it is held or has failed. The returned function lets it end, and checks it. */
  hold(operator: Operator): Promise<() => Promise<void>>;
};

/** Splits "… during point" into the step and the moment's name. */
export function splitMoment({ host, words }: Step): { step: Step; moment: string | undefined } {
  if (words.at(-2) !== DURING) return { step: { host, words }, moment: undefined };
  return { step: { host, words: words.slice(0, -2) }, moment: words.at(-1) };
}

/** Waits until the command is held, or has ended. */
async function untilHeld(typed: Promise<unknown>, isHeld: () => boolean): Promise<void> {
  let hasEnded = false;
  // The caller awaits the command later, and gets its error then.
  void typed.catch(() => undefined).then(() => (hasEnded = true));
  await eventually(async () => {
    if (!hasEnded && !isHeld()) throw new Fault("hangs", "the command neither begins its work nor ends");
  }, POINT_WITHIN_MS);
}

const point: Moment = {
  isPossible: (model) => model.receivers.length > 0 && model.job === undefined,
  async hold(operator) {
    const { model, guest } = operator;
    const { owner } = model;
    const { isReached, release } = await stallAt(operator.site, model.owner, "source-point-sending");
    // A point without blocks does not reach the fault point.
    await guest.write();
    await eventually(async () => {
      if (isReached()) return;
      const { protection } = await operator.show(owner);
      throw new Fault("no-point", `no recovery point begins; ${owner} says ${JSON.stringify(protection)}`);
    }, POINT_WITHIN_MS);
    return async () => {
      await release();
      await eventually(async () => {
        const { protection = [] } = model.hasOwner ? await operator.show(owner) : {};
        const isSent = protection.some(
          ({ hostName, leftBytes }) => hostName !== model.down && leftBytes !== undefined,
        );
        if (isSent)
          throw new Fault("hangs", `the recovery point does not end: ${JSON.stringify(protection)}`);
      }, POINT_WITHIN_MS);
    };
  },
};

const backup: Moment = {
  isPossible: () => true,
  async hold(operator) {
    const { site, model } = operator;
    const { history, disks } = model;
    const state = history.present;
    const folder = site.path(`streamed${model.nextNumber()}`);
    mkdirSync(folder);
    const script = [
      `cd ${folder}; touch begun`,
      "until [ -e over ] || [ ! -e begun ]; do sleep 0.1; done",
      'qemu-img convert -f raw "$URI" "$VBD.$FORMAT"',
    ].join("; ");
    const typed = operator.type({ host: model.owner, words: ["sojourn", "backup", NAME, "--run", script] });
    await untilHeld(typed, () => existsSync(join(folder, "begun")));
    return async () => {
      writeFileSync(join(folder, "over"), "");
      if ((await typed).code !== 0) return;
      const files = disks.map(({ name, format }) => ({ name, path: join(folder, `${name}.${format}`) }));
      history.expect("the streamed backup", readImages(files.filter(({ path }) => existsSync(path))), [
        state,
      ]);
    };
  },
};

const exporting: Moment = {
  isPossible: () => true,
  async hold(operator) {
    const { model } = operator;
    const [file, before] = [`export${model.nextNumber()}`, model.history.present];
    const { isReached, release } = await stallAt(operator.site, model.owner, "source-point-exporting");
    const typed = operator.type(command(model.owner, `export ${NAME} ${file}`));
    await untilHeld(typed, isReached);
    return async () => {
      await release();
      if ((await typed).code === 0) checkExport(operator, file, before);
    };
  },
};

const migration: Moment = {
  isPossible: (model) => model.job === undefined && !model.placement.hasRule,
  async hold(operator) {
    const { model, guest } = operator;
    const to = model.others[0]!;
    const { isReached, release } = await stallAt(operator.site, model.owner, "source-memory-copy");
    await guest.write();
    const typed = operator.type(command(model.owner, `migrate ${NAME} ${to}`));
    await untilHeld(typed, isReached);
    return async () => {
      await release();
      if ((await typed).code === 0) model.movedTo(to);
      // A failed `migrate` returns before the destination has cleaned up. Until then, that host refuses a `protect`.
      for (const host of model.up)
        await eventually(async () => {
          const { migration } = await operator.show(host);
          operator.expect(
            migration === undefined,
            "hangs",
            `on ${host}, the migration stays ${migration?.phase}`,
          );
        });
    };
  },
};

/** All of them need a VM that runs. */
export const MOMENTS: Readonly<Record<string, Moment>> = { point, backup, export: exporting, migration };
