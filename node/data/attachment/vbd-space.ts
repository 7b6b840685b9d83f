/**
 * Decides whether a Xen guest may use the files of its disks without our exports. On our exports, a write to a full
 * file system waits for space; without them, it fails. So each file must have all of its disk space before the guest
 * leaves our exports. A disk on a device always has its space.
 */

import type { Generation } from "../../../protocol/units.ts";
import { type AllocationProblem, allocateInFull } from "../../../storage/files/full-allocation.ts";
import { usedPath } from "../../../storage/files/held-file.ts";
import type { Log } from "../../system/log.ts";
import { formatSize } from "../../system/sizes.ts";
import type { NbdAttachment, NbdVbd } from "./nbd-attachment.ts";

/** When the daemon ends, it waits at most this long for disk space to be allocated. */
const LAST_ALLOCATION_MS_MAX = 5000;

export type VbdSpaceOptions = { vbds: readonly NbdVbd[]; generation: Generation; log: Log };

export class VbdSpace {
  readonly #options: VbdSpaceOptions;
  #obstacle: string | undefined;

  constructor(options: VbdSpaceOptions) {
    this.#options = options;
  }

  /** Why the guest has to stay on our exports, and how to change that; undefined if nothing keeps it there. */
  get obstacle(): string | undefined {
    return this.#obstacle;
  }

  /**
   * Allocates all disk space of every disk's file, and returns true if that worked. From then on, our exports free no
   * space of the files, even if the guest discards blocks. Stops early, with false, once `mayGoOn` returns false.
   */
  async take(window: Pick<NbdAttachment, "keepSpace">, mayGoOn: () => boolean): Promise<boolean> {
    const { vbds, generation, log } = this.#options;
    await window.keepSpace(true);
    let problem: AllocationProblem | undefined;
    try {
      const files = vbds.map((vbd) => ({ ...vbd, path: usedPath(vbd) }));
      problem = await allocateInFull(files, mayGoOn);
    } catch (error) {
      await window.keepSpace(false);
      throw error;
    }
    if (problem !== undefined) await window.keepSpace(false);
    if (problem?.kind === "interrupted") return false;
    const isNew = (problem !== undefined) !== (this.#obstacle !== undefined);
    this.#obstacle = problem && textOf(problem);
    if (isNew && problem !== undefined)
      log.warn("a VM's disk I/O keeps going through the daemon", { generation, reason: this.#obstacle });
    return problem === undefined;
  }
}

/** Returns a `mayGoOn` for `VbdSpace.take` that allows a few seconds, for a daemon that is about to end. */
export function atTheEnd(): () => boolean {
  const deadline = performance.now() + LAST_ALLOCATION_MS_MAX;
  return () => performance.now() < deadline;
}

function textOf(problem: Exclude<AllocationProblem, { kind: "interrupted" }>): string {
  const { path } = problem;
  const remedy = "use a device for this disk, such as a logical volume";
  if (problem.kind === "no-promise")
    return `the file system of ${path} cannot reserve space for the guest's writes: ${remedy}`;
  const [missing, free] = [formatSize(problem.missingBytes), formatSize(problem.freeBytes)];
  return `the guest may still write ${missing} to the file system of ${path}, which has only ${free}: free space there, or ${remedy}`;
}
