/** The data process's methods for restores. The caller chooses each restore's id. */

import type { BandwidthRule } from "../contract/api.ts";

/** The backup or recovery point that a restore reads. `domain` and `name`: the VM that it was made of. */
export type RestoredState = {
  domain: string;
  name: string;
  point: string;
  atMs: number;
  /** The VM's generation at that time, if a backup folder names it. */
  generation?: number;
  settings: { hypervisor: string; memoryBytes: number; config: string };
  /** `isPadded`: a qcow2 image is followed by zeroes up to `sizeBytes`. */
  vbds: readonly { name: string; format: "raw" | "qcow2"; sizeBytes: number; isPadded: boolean }[];
  /** The file names of the layers that the source has. */
  layers?: readonly string[];
  /** Warnings about the restored state, for the user. */
  notes: readonly string[];
};

/** A backup folder, which the command offers at the socket of `listen`; or a recovery point that a host keeps. */
export type RestoreOrigin =
  "folder" | { host: string; domain: string; point: string; bandwidth?: readonly BandwidthRule[] };

/**
 * One of this host's VMs by its id, or a new VM. `isClone`: the VM that the state was made of still exists.
 * `isSuccessor`: the new VM takes that one's place.
 */
export type RestoreTarget = { domain: string } | { name: string; isClone: boolean; isSuccessor?: boolean };

/** What a restore is going to do. `losses`: what the VM will no longer have. `config`: its settings afterwards. */
export type RestorePlan = { config: string; losses: readonly string[]; notes: readonly string[] };

/** The result of a restore. `replaced`: the backup folder with the VM's state from before. */
export type RestoreOutcome = {
  domain: string;
  replaced?: string;
  unkept?: readonly string[];
  notes: readonly string[];
};

/** The methods of one restore, in the order of their calls. No VM changes before `commit`. */
export type RestoreSide = {
  /** For a restore from a folder: returns the socket at which the command has to offer it. */
  listen(id: string): Promise<string>;
  open(id: string, origin: RestoreOrigin): Promise<RestoredState>;
  /** Throws RESTORE_REFUSED, MIGRATION_BUSY, HYPERVISOR_BAD_SPEC. */
  plan(id: string, target: RestoreTarget): Promise<RestorePlan>;
  /** Copies the disks to new files. The VM may run meanwhile. */
  fetch(id: string): Promise<void>;
  progress(id: string): Promise<{ doneBytes: number; totalBytes: number }>;
  /** Gives the VM the new files and settings, all at once. The VM must be off. Throws RESTORE_UNFINISHED. */
  commit(id: string): Promise<RestoreOutcome>;
  /** Ends the restore, and deletes its files unless it was committed. Does nothing if there is no such restore. */
  end(id: string): Promise<void>;
};
