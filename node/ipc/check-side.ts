/** The calls by which the control process checks stored copies. `domain` is always a VM's id. */

import type { CheckProgress, CopyCheck, Resolution, ResolvedConflicts } from "../contract/schemas/checks.ts";

/** The hosts that have a VM or a copy of it, as far as this host knows. `hosts` includes the owner. */
export type Holders = {
  owner?: string | undefined;
  hosts: readonly string[];
  /** Those of `hosts` that get recovery points, even if none is complete yet. Only the owner knows them. */
  scheduled?: readonly string[];
};

/** The blocks of a VM that are in doubt on this host (CHECKS.md §24.9). */
export type DoubtedBlocks = {
  /** The warning that each command prints when it copies or boots the disks. */
  note: string;
  /** How much of it this host has in a version that differs from its checksums. */
  damagedBytes: number;
  /** Each block has the checksums of its two versions. */
  blocks: readonly { disk: string; offset: number; liveSum: number; otherSum: number }[];
};

export type CheckSide = {
  /** Returns undefined if no block is in doubt. */
  doubted(domain: string): Promise<DoubtedBlocks | undefined>;
  /** Lists this host's copies, of one VM or of all, with what their last checks have found. */
  list(domain?: string): Promise<CopyCheck[]>;
  /** Checks the VM's copies on all hosts, or just on its owner and `only`. Pass `id` to `progress` and `leave`. */
  everywhere(id: string, domain: { id: string; name: string }, only?: string): Promise<CopyCheck[]>;
  progress(id: string): Promise<CheckProgress | undefined>;
  /** Stops waiting for the check. The hosts continue it in the background, rate-limited. */
  leave(id: string): Promise<void>;
  /** Resolves the conflicts that a check found. `put-back` throws DOMAIN_STATE unless the VM is off. */
  resolve(domain: string, how: Resolution): Promise<ResolvedConflicts>;
};
