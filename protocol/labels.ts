/** The labels of hosts and VMs, the rules that use them, and the records in which they travel (LABELS.md). */

import type { BackupSchedule } from "./backup-schedule.ts";

/** The libp2p protocol on which two hosts compare their records, and the gossip topic for new ones. */
export const LABELS_PROTOCOL = "/sojourn/labels/1.0.0";

/** The most labels of one host or VM. A VM may require as many. */
export const LABELS_MAX = 16;
/** A label's key or value, or the name of a group. */
export const LABEL_WORD: RegExp = /^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$/;
export const LABEL_RULE = "up to 63 letters, digits, '.', '_' and '-', with a letter or digit first";
/** A drained host may fetch its VMs for this long. */
export const RETURN_WITHIN_MS: number = 30 * 24 * 60 * 60_000;

export type Labels = Readonly<Record<string, string>>;

/** `by`: the user who began it. `run`: the id of the rolling maintenance that began it, which alone may end it. */
export type Maintenance = { sinceMs: number; by: string; run?: string };

export type HostLabels = { labels: Labels; maintenance?: Maintenance };

/** The host that a VM has left for maintenance, and that may fetch it back. */
export type Home = {
  host: string;
  untilMs: number;
  /** The keys of the required labels that the home lacked already. They do not keep the VM from returning. */
  lacked?: readonly string[];
  /** The guest ran when it left. */
  wasRunning?: true;
  /** A drain of its present host has shut it down since. */
  wasDrained?: true;
  /** An operator moves the VM elsewhere, after the home's maintenance. The right ends when the VM arrives. */
  endsAtArrival?: true;
};

export type DomainLabels = {
  labels: Labels;
  /** The labels that the VM's host must have. */
  requires: Labels;
  /** VMs of one group run on different hosts if they can. */
  group?: string;
  home?: Home;
  /** The home that the VM had when a rolling maintenance moved it. It is the home again when the VM is back. */
  earlierHome?: Home;
  /**
   * `none`: a user has ended the schedule, so `backup --all` leaves the VM out. `unset`: `backup --all --off` has ended
   * it. A record without this field ends nothing, because a host of 0.6.0 drops the field.
   */
  backup?: BackupSchedule | "none" | "unset";
};

/** Dates a change of a VM's labels: the VM's generation, and the time by the clock of its host. */
export type Revision = { generation: number; atMs: number };

/** `host` signs the record. `seq` is the time by its clock, and rises with each record on the same subject. */
type Signed = { host: string; seq: number };
export type HostLabelRecord = Signed & { ofHost: HostLabels };
export type DomainLabelRecord = Signed & { domain: string; revision: Revision; ofDomain: DomainLabels };
export type LabelRecord = HostLabelRecord | DomainLabelRecord;

/** Returns the labels as `key=value`, sorted. */
export function labelTexts(labels: Labels): string[] {
  return Object.entries(labels)
    .map(([key, value]) => `${key}=${value}`)
    .sort();
}

/** Returns those of the `wanted` labels that are missing or have another value, as `key=value`. */
export function lackedLabels(labels: Labels, wanted: Labels): string[] {
  return labelTexts(
    Object.fromEntries(Object.entries(wanted).filter(([key, value]) => labels[key] !== value)),
  );
}

export function hasLabels(labels: Labels, wanted: Labels): boolean {
  return Object.entries(wanted).every(([key, value]) => labels[key] === value);
}

/** Says why a host with these labels must not run the VM; undefined if it may. */
export function labelObstacle(labels: Labels, requires: Labels): string | undefined {
  if (hasLabels(labels, requires)) return undefined;
  return `it lacks the label ${lackedLabels(labels, requires).join(" and ")}, which the VM requires`;
}

export function homesOf({ home, earlierHome }: DomainLabels): Home[] {
  return [home, earlierHome].filter((each) => each !== undefined);
}

export function withHomes(
  { home: _, earlierHome: __, ...labels }: DomainLabels,
  homes: readonly Home[],
): DomainLabels {
  const [home, earlierHome] = homes;
  return { ...labels, ...(home && { home }), ...(earlierHome && { earlierHome }) };
}

export function homeAt(labels: DomainLabels, host: string): Home | undefined {
  return homesOf(labels).find((home) => home.host === host);
}

/** Returns the labels that a migration's destination must have. The way home is exempt from a rule that was broken there. */
export function requiredAt(labels: DomainLabels, host: string): Labels {
  const home = homeAt(labels, host);
  if (home === undefined) return labels.requires;
  const { lacked = Object.keys(labels.requires) } = home;
  return Object.fromEntries(Object.entries(labels.requires).filter(([key]) => !lacked.includes(key)));
}

export function compareRevisions(a: Revision, b: Revision): number {
  return a.generation - b.generation || a.atMs - b.atMs;
}

export function newestOf(records: readonly DomainLabelRecord[]): DomainLabelRecord | undefined {
  return records.toSorted((a, b) => compareRevisions(b.revision, a.revision))[0];
}

/**
 * Returns the record that a VM's owner continues: the newest of its own and those of former owners. A former owner
 * cannot speak for a generation after its last one. `handovers`: the VM's ownership history.
 */
export function inheritedRecord(
  records: readonly DomainLabelRecord[],
  { self, handovers }: { self: string; handovers: readonly { from: string; generation: number }[] },
): DomainLabelRecord | undefined {
  const wasOwner = ({ host, revision }: DomainLabelRecord): boolean =>
    handovers.some(({ from, generation }) => from === host && generation > revision.generation);
  return newestOf(records.filter((record) => record.host === self || wasOwner(record)));
}
