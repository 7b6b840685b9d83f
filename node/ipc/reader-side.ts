/**
 * The data process's methods for backups and test boots ("trials" in identifiers). Both read a snapshot of a VM's
 * disks.
 */

import type { Layer } from "../../protocol/layers.ts";
import type { Reserve } from "../../storage/files/free-space.ts";
import type { TrialSchedule } from "../../storage/metadata/trial-record.ts";

/**
 * The recovery point (snapshot) that a backup or test boot reads. `point` is its name, such as `7.412`; `name` is the
 * VM's.
 */
export type ReadPoint = {
  domain: string;
  name: string;
  point: string;
  atMs: number;
  /** Another program has, or may have, changed the point's disks. */
  warning?: string;
};

/**
 * A request for a backup. `id`: the backup's id, which the caller chooses. `domain`: the VM's id. `since` and
 * `sinceAtMs`: the name and time of an earlier backup's point.
 */
export type BackupRequest = {
  id: string;
  domain: string;
  point?: string;
  since?: string;
  sinceAtMs?: number;
  /** Fail unless the guest's file systems were frozen, or the VM is off. */
  quiesce?: boolean;
};

export type ServedPoint = ReadPoint & {
  /** `copy`: this host's copy of another host's VM. `running`, `off`: this host's own VM. */
  source: "copy" | "running" | "off";
  /**
   * The base point of an incremental backup. Absent for a full one: no base was asked for, or the changes are unknown.
   */
  since?: string;
  /** Why the changes since the requested base are unknown. */
  whyWhole?: string;
  /** Whether the guest's file systems were frozen. Absent for a VM that is off. */
  isFrozen?: boolean;
  /** Why a running guest's were not. */
  notFrozen?: string;
  /** The generation in which the point was taken. */
  generation: number;
  /** The space that a backup has to leave free on this host's file systems. */
  reserves: readonly Reserve[];
  settings: { hypervisor: string; memoryBytes: number; config: string };
  socketPath: string;
  vbds: readonly { name: string; format: "raw" | "qcow2"; sizeBytes: number; changedBytes: number }[];
  /** The layers that `settings` name, each once. They are served under their file names. */
  layers?: readonly (Layer & { file: string; isBase: boolean; below?: string })[];
};

export interface BackupSide {
  /** Serves the disks over NBD. After this, call `outcome`. */
  begin(request: BackupRequest): Promise<ServedPoint>;
  /** Resolves when the backup is over: with undefined after `end`, or with the reason why it was cut short. */
  outcome(id: string): Promise<string | undefined>;
  /** Ends the backup. Does nothing if there is no such backup. */
  end(id: string): Promise<void>;
}

export type TrialRequest = {
  id: string;
  domain: string;
  point?: string;
  /** The test boot passes and ends when the guest's console shows this text. */
  expect?: string;
  forMs?: number;
  /** The bridge that the guest's network cards join. */
  bridge?: string;
};

export type BegunTrial = ReadPoint & { consoleSocket?: string };

/**
 * How a test boot ended. `booted`: the expected text came. `failed`: it did not, or the guest crashed. `ended`: the
 * test boot is over without an expected text. `cut-short`: this host had to end it, which says nothing about the copy.
 */
export type TrialOutcome = {
  verdict: "booted" | "failed" | "ended" | "cut-short";
  reason: string;
  ms: number;
};

export interface TrialSide {
  /** Boots a temporary guest from this host's replica. After this, call `news` until it has the outcome. */
  begin(request: TrialRequest): Promise<BegunTrial>;
  /**
   * Waits for new text on the guest's console. A result with `outcome` is the last: the guest and its files are gone.
   */
  news(id: string): Promise<{ text: string; outcome?: TrialOutcome }>;
  /** Ends the test boot. Does nothing if there is no such test boot. */
  end(id: string): Promise<void>;
  /** Schedules regular test boots of this host's replica of the VM. Without `schedule`, stops doing so. */
  schedule(domain: string, schedule?: TrialSchedule): Promise<void>;
}
