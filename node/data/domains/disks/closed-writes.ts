/**
 * Keeps a VM's `WritesSince` while its disks are closed, so that replicas and backups still get only the changes after a
 * stop and a start. It counts only for the same disks, and only while their files are unchanged (POINTS.md §22.11).
 */

import { isDeepStrictEqual } from "node:util";
import type { DomainRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import { NOT_FOLLOWED, WritesSince } from "../../attachment/writes-since.ts";
import { changeOf, identifiedDurably } from "./vbd-identity.ts";

export type Stay = Pick<DomainRecord, "id" | "generation">;

export type Closed = {
  since: WritesSince;
  /** See `disksOf`. */
  disks: string;
  /**
   * The files as they were closed. Absent if the daemon has stopped while the guest ran: then only opening the disks
   * shows whether writes were missed.
   */
  identities?: readonly VbdRecord["identity"][] | undefined;
};

/** Identifies a generation and its disks. A disk that is restored or replaced gets a new token. */
export function disksOf({ generation }: Pick<Stay, "generation">, vbds: readonly VbdRecord[]): string {
  return JSON.stringify([
    generation,
    vbds.map(({ name, sizeBytes, exportToken }) => [name, sizeBytes, exportToken]),
  ]);
}

/** Each method takes the VM's present disk records, in the VM's order. */
export class ClosedWrites {
  readonly #closed = new Map<string, Closed>();

  get domains(): string[] {
    return [...this.#closed.keys()];
  }

  keep(id: string, closed: Closed): void {
    this.#closed.set(id, closed);
  }

  forget(id: string): void {
    this.#closed.delete(id);
  }

  /** Returns what is kept of the VM, unless its disks have changed. */
  async unchanged(stay: Stay, vbds: readonly VbdRecord[]): Promise<Closed | undefined> {
    const closed = this.#closed.get(stay.id);
    return closed && (await untrustedReasonOf(closed, stay, vbds)) === undefined ? closed : undefined;
  }

  /**
   * Returns the collector for disks that are being opened. `isManaged`: libvirt may have started the guest already, and
   * changed the files' owner. Opening the disks then judges them by their stored identities.
   */
  async reopen(
    stay: Stay,
    vbds: readonly VbdRecord[],
    { isManaged }: { isManaged: boolean },
  ): Promise<WritesSince> {
    const closed = this.#closed.get(stay.id);
    this.#closed.delete(stay.id);
    if (closed === undefined) return new WritesSince();
    const stored = vbds.map(({ identity }) => identity);
    const isJudged = isManaged && stored.every(Boolean) && isDeepStrictEqual(closed.identities, stored);
    const untrustedReason = await untrustedReasonOf(
      isJudged ? { ...closed, identities: undefined } : closed,
      stay,
      vbds,
    );
    return untrustedReason === undefined ? closed.since : new WritesSince(untrustedReason);
  }

  /**
   * Returns the collector for a reader of a VM that is off; a new one if the files have changed. Leaves the stored
   * identities alone, so a start or a recovery point still notices that change. The caller holds the VM's lock.
   */
  async atRest(stay: Stay, vbds: readonly VbdRecord[]): Promise<WritesSince> {
    const closed = this.#closed.get(stay.id);
    const untrustedReason =
      closed?.identities === undefined ? NOT_FOLLOWED : await untrustedReasonOf(closed, stay, vbds);
    if (untrustedReason === undefined) return closed!.since;
    const identities = (await Promise.all(vbds.map(identifiedDurably))).map(({ identity }) => identity);
    const since = new WritesSince(untrustedReason);
    this.keep(stay.id, { since, disks: disksOf(stay, vbds), identities });
    return since;
  }
}

/** Why the disks may have changed since they were closed; undefined if they have not. */
async function untrustedReasonOf(
  { disks, identities }: Closed,
  stay: Stay,
  vbds: readonly VbdRecord[],
): Promise<string | undefined> {
  if (disks !== disksOf(stay, vbds))
    return "the VM has moved, or its disks were restored, resized or replaced";
  if (identities === undefined) return undefined;
  for (const [index, { identity: _stored, ...vbd }] of vbds.entries()) {
    const identity = identities[index];
    const change = await changeOf({ ...vbd, ...(identity && { identity }) }).catch(() => "it cannot be read");
    if (change !== undefined) return `the disk ${vbd.name} may have changed: ${change}`;
  }
  return undefined;
}
