/**
 * Knows why a host may read the whole disk: by "When disks are compared" in docs/guides/replication.md, or to
 * make a new copy. A reason stays with a copy until that has been brought up to date.
 */

import { HOSTS } from "./model.ts";
import { optionOf, type Step, verbOf } from "./steps.ts";

/** The events of one step and of its checks. */
export type Happenings = {
  /** The step, and each command that was typed. */
  steps: readonly (Step & { hasFailed: boolean })[];
  /** The hosts that had the VM, in this order. */
  owners: readonly string[];
  /** The hosts that had a schedule before or after the step. */
  replicas: readonly string[];
  /** Reasons that no single step shows, by the host whose copy they concern. */
  troubles: ReadonlyMap<string, string>;
  /** When each replica's newest recovery point was taken. */
  pointsAtMs: ReadonlyMap<string, number>;
  /** A schedule may have made a backup on the VM's host. */
  hasScheduledRun?: boolean;
  endMs: number;
};

type Row = { step: RegExp; reason: string; concerns: "its host" | "all" };

/** A reason that concerns the VM's host concerns all copies. */
const TABLE: readonly Row[] = [
  { step: /^lose .* with /, reason: "a loss of power", concerns: "all" },
  { step: /^lose /, reason: "a loss of power", concerns: "its host" },
  { step: / with crash$/, reason: "a killed guest", concerns: "all" },
  { step: /^(break|burn) /, reason: "a transfer that broke off", concerns: "all" },
  { step: /^(tamper|reuse) /, reason: "another program's write", concerns: "its host" },
  { step: /^(rot|spoil) /, reason: "another program's write", concerns: "all" },
  { step: /^sojourn (resize |set .* --disk )/, reason: "a resize, or other disks", concerns: "all" },
  { step: /^(sojourn )?restore (?!.* --as )/, reason: "a restore", concerns: "all" },
  { step: /^sojourn recover .*--adopt/, reason: "an adoption", concerns: "all" },
  {
    step: /^(replace |sojourn (import |purge |destroy .*--purge$))/,
    reason: "a new copy",
    concerns: "its host",
  },
];
/** These make a new copy of the whole disk, or hand it to a program. */
const COPYING = /^sojourn (export |restore |backup .* --run )/;
const MOVING = /^sojourn (migrate|drain|undrain) (?!.*--dry-run)/;
/** A host tracks the changes since this many backups. */
const BACKUPS_TRACKED = 8;

export class ReadReasons {
  /** The hosts whose copy may have to be compared, or made. */
  readonly #unknown = new Map(HOSTS.map((host) => [host, { reason: "a new copy", sinceMs: 0 }]));
  /** The last backups, each with the host that knows the changes since. */
  #backups: { host: string | undefined; folder: string }[] = [];

  /** Notes a step. Returns the reason of each host that may have read the whole disk in it. */
  after(happened: Happenings): Map<string, string> {
    const { steps, owners, replicas, pointsAtMs, endMs } = happened;
    const news = newReasons(happened);
    for (const [host, reason] of news) this.#unknown.set(host, { reason, sinceMs: endMs });
    this.#forgetBackups(owners.length > 1 ? HOSTS : [...news.keys()]);
    // The disks that the VM leaves behind are known, whatever has happened to them before.
    if (!news.has(owners[0]!)) this.#unknown.delete(owners[0]!);

    const reasons = new Map(news);
    const hasMoveFailed = steps.some(({ words, hasFailed }) => hasFailed && MOVING.test(words.join(" ")));
    for (const host of hasMoveFailed ? HOSTS : [...owners, ...replicas]) {
      const { reason } = this.#unknown.get(host) ?? {};
      if (reason !== undefined) for (const reader of [host, ...owners]) reasons.set(reader, reason);
    }
    for (const step of steps) {
      if (COPYING.test(step.words.join(" "))) for (const host of HOSTS) reasons.set(host, "a new copy");
      // A hard link changes the times of a backup's images.
      if (verbOf(step) === "keep") this.#forgetBackups(HOSTS);
      if (!this.#noteBackup(step)) reasons.set(step.host, "a backup whose changes are not known");
    }

    // The week does not see each run, and each one takes the place of a tracked backup.
    if (happened.hasScheduledRun) {
      for (const host of owners) if (!reasons.has(host)) reasons.set(host, "a scheduled backup");
      this.#forgetBackups(owners);
    }

    // A backup may have come before the step's reason.
    this.#forgetBackups(owners.length > 1 ? HOSTS : [...this.#unknown.keys()]);
    // Only the VM and a replica keep a record of backups.
    this.#forgetBackups(HOSTS.filter((host) => host !== owners[0] && !pointsAtMs.get(host)));
    for (const [host, { sinceMs }] of this.#unknown) {
      const isRenewed = owners.includes(host) || (pointsAtMs.get(host) ?? 0) > sinceMs;
      if (isRenewed && !news.has(host)) this.#unknown.delete(host);
    }
    return reasons;
  }

  #forgetBackups(hosts: readonly string[]): void {
    for (const backup of this.#backups) if (hosts.includes(backup.host ?? "")) backup.host = undefined;
  }

  /** Returns false for a backup that may read all. */
  #noteBackup(step: Happenings["steps"][number]): boolean {
    if (verbOf(step) !== "sojourn backup") return true;
    const { host, words, hasFailed } = step;
    const folder = optionOf(step, "--to") ?? "";
    const isOfPresent = !words.includes("--point");
    const isKnown = isOfPresent && this.#backups.findLast((each) => each.folder === folder)?.host === host;
    const next = { host: isOfPresent && !hasFailed ? host : undefined, folder };
    this.#backups = [...this.#backups, next].slice(-BACKUPS_TRACKED);
    return isKnown;
  }
}

function newReasons({ steps, owners, troubles }: Happenings): Map<string, string> {
  const reasons = new Map(troubles);
  for (const { host, words } of steps) {
    const row = TABLE.find(({ step }) => step.test(words.join(" ")));
    if (row !== undefined)
      for (const each of row.concerns === "all" ? HOSTS : [host]) reasons.set(each, row.reason);
  }
  const ofVm = reasons.get(owners[0]!);
  return ofVm === undefined ? reasons : new Map(HOSTS.map((host) => [host, ofVm]));
}
