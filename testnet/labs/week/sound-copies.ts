/** Follows a spoilt block through later steps: known damage replaces no sound copy in silence, and stays reported. */

import { existsSync, readdirSync, readFileSync, statSync } from "node:fs";
import { join } from "node:path";
import { bytesOf, soundStampOf } from "./contents.ts";
import { filesOn } from "./copies.ts";
import { eventually } from "./fault.ts";
import { HOSTS, ROOT_DISK, type SpoiltBlock } from "./model.ts";
import type { Operator } from "./operator.ts";
import { damageWants } from "./report-checks.ts";
import { readBackup } from "./saved-files.ts";
import { BACKUP_DISK } from "./site.ts";
import { type Step, verbOf } from "./steps.ts";

/** With one of these words, a step gives up a copy or a state. */
const LOSSES = ["everything", "rebuild", "reuse", "tamper", "restore", "purge", "--purge", "--drop-points"];
/** The ballast of a full disk is larger, and no copy of a disk is. */
const FILE_BYTES_MAX = 16 << 20;

/** `typed`: the step, and the remedies that it has followed. `printed`: the output of these. */
export async function checkSoundCopies(
  operator: Operator,
  { typed, printed }: { typed: readonly Step[]; printed: string },
): Promise<void> {
  const { model } = operator;
  const before = model.spoilt;
  if (before === undefined) return;
  const { block, stamp, isKnown } = before;
  const { owner } = model.vm;
  // A daemon may delete files while they are listed.
  const after = await eventually(() => survey(operator, before));
  model.spoilt = after;
  const isNeeded = model.history.present.contents.get(ROOT_DISK)?.[block] === stamp;
  if (!isNeeded || typed.some(({ words }) => words.some((word) => LOSSES.includes(word)))) return;

  // A check names the damage, but that is no licence to copy it.
  const isNamed = verbOf(typed[0]!) !== "sojourn check" && /in doubt|damaged/.test(printed);
  for (const [place, isSound] of after.isSoundIn) {
    if (isSound || before.isSoundIn.get(place) !== true) continue;
    const isLive = place === owner && place === before.owner;
    const message = `${isLive ? "the live disk on " : ""}${place} had a sound block ${block}, and has the damaged one now`;
    operator.expect(!isLive && (!isKnown || isNamed), "damage-spread", message);
  }
  const isLastLost = isKnown && before.hasSoundCopy && !after.hasSoundCopy;
  operator.expect(!isLastLost, "damage-spread", `the last sound copy of block ${block} is gone`);

  if (!model.hasOwner || !(isKnown || before.struckCopy === owner)) return;
  await eventually(async () => {
    model.spoilt = await survey(operator, before);
    const isHidden = model.spoilt.isSoundIn.get(owner) === false && !model.spoilt.isKnown;
    operator.expect(
      !isHidden,
      "damage-missed",
      `block ${block} of the VM is damaged, and ${owner} does not say so`,
    );
  });
}

/** Looks at all copies. A host that is down keeps its last entry. */
export async function survey(operator: Operator, last: SpoiltBlock): Promise<SpoiltBlock> {
  const { model, site } = operator;
  const { owner } = model.vm;
  const isSoundIn = new Map([...last.isSoundIn].filter(([place]) => model.away.includes(place)));
  const enter = (place: string, stamps: Uint32Array | undefined): void => {
    const found = stamps?.[last.block] ?? 0;
    if (soundStampOf(found) === last.stamp) isSoundIn.set(place, found === last.stamp);
  };
  for (const host of model.up) enter(host, (await filesOn(operator, host))?.get(ROOT_DISK));
  for (const folder of model.backups.keys())
    enter(folder, readBackup(site.path(folder)).contents.get(ROOT_DISK));
  const bytes = bytesOf(Uint32Array.of(last.stamp));
  const hasSoundCopy =
    [...isSoundIn.values()].includes(true) ||
    [...HOSTS, BACKUP_DISK].some((disk) => hasBytes(site.path(disk), bytes));
  const isKnown = model.hasOwner ? (await damageWants(operator, owner)).length > 0 : last.isKnown;
  return { ...last, isSoundIn, owner, isKnown, hasSoundCopy };
}

function hasBytes(folder: string, bytes: Buffer): boolean {
  return readdirSync(folder, { recursive: true, withFileTypes: true })
    .filter((entry) => entry.isFile())
    .map((entry) => join(entry.parentPath, entry.name))
    .some(
      (path) =>
        existsSync(path) && statSync(path).size <= FILE_BYTES_MAX && readFileSync(path).includes(bytes),
    );
}
