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
  /** `isPadded`: a qcow2 image is followed by zeroes up to `sizeBytes`. `isLeftOut`: the source has only its size. */
  vbds: readonly {
    name: string;
    format: "raw" | "qcow2";
    sizeBytes: number;
    isPadded: boolean;
    isLeftOut?: true;
  }[];
  /** The file names of the layers that the source has. */
  layers?: readonly string[];
  /** Warnings about the restored state, for the user. */
  notes: readonly string[];
};

/** The source of a restore: a backup folder that the CLI serves on the `listen` socket, or a recovery point. */
export type RestoreOrigin =
  "folder" | { host: string; domain: string; point: string; bandwidth?: readonly BandwidthRule[] };

/**
 * The target of a restore: a local VM by id, or a new VM. `isClone`: the original VM still exists. `isSuccessor`: the
 * new VM replaces the original.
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
  /** Returns the socket on which the CLI must serve the backup folder. Only for a restore from a folder. */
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
