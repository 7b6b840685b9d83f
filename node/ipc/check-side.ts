/** The calls by which the control process checks stored copies. `domain` is always a VM's id. */

import type { CheckProgress, CopyCheck, Resolution, ResolvedConflicts } from "../contract/schemas/checks.ts";

/** The hosts that have a VM or a copy of it, as far as this host knows. `hosts` includes the owner. */
export type Holders = { owner?: string | undefined; hosts: readonly string[] };

export type CheckSide = {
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
