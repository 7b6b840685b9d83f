/**
 * The sums of one VM's disks, open for writing. Store the record that `atRest`, `arriving` or `live` returns in the same
 * batch as the records that it refers to. Sums that are not sealed in this way become unknown.
 */

import { statSync } from "node:fs";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { PointRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import type { SealedState, SumsRecord } from "../../../../storage/metadata/sums-record.ts";
import { SumFile } from "../../../../storage/sums/sum-file.ts";
import type { HostPaths } from "../../../config/host-paths.ts";

export type OpenSums = {
  name: string;
  exportToken: string;
  sums: SumFile;
  /** The disk's state when the sums were opened; undefined if no seal can apply to it. */
  state: SealedState | undefined;
  /** True for a closed file that is no longer than its checksums cover. Blocks added to it are then zero. */
  growsByZeroes: boolean;
};

type Deps = { paths: Pick<HostPaths, "sums">; metadata: Pick<Metadata, "journal"> };

export class DiskSums {
  readonly #deps: Deps;
  readonly #domain: string;
  readonly #disks: Map<string, OpenSums>;
  #isClosed = false;

  constructor(deps: Deps, { domain, disks }: { domain: string; disks: readonly OpenSums[] }) {
    this.#deps = deps;
    this.#domain = domain;
    this.#disks = new Map(disks.map((disk) => [disk.name, disk]));
  }

  /** Returns the disk's sums, in its present size. `isNew`: its file or volume has just been created. */
  of({ name, exportToken, path, sizeBytes }: VbdRecord, { isNew = false } = {}): SumFile {
    const open = this.#disks.get(name);
    if (!isNew && open?.exportToken === exportToken && open.sums.sizeBytes <= sizeBytes) {
      open.sums.grow(sizeBytes, { isZero: open.growsByZeroes });
      return open.sums;
    }
    void open?.sums.close();
    const isZero = isNew && statSync(path).isFile();
    const sums = SumFile.create(this.#deps.paths.sums(this.#domain, name), { sizeBytes, isZero });
    this.#disks.set(name, { name, exportToken, sums, state: undefined, growsByZeroes: false });
    if (this.#isClosed) void sums.close();
    return sums;
  }

  /** Seals the checksums of closed disks. `vbds` must have the identities of the closed and synced files. */
  atRest(vbds: readonly VbdRecord[]): Promise<SumsRecord | undefined> {
    return this.#sealed(({ name, exportToken }) =>
      restingState(vbds.find((vbd) => vbd.name === name && vbd.exportToken === exportToken)?.identity),
    );
  }

  /** Seals the checksums while a recovery point arrives. They survive a crash only for disks with an undo log. */
  arriving({ state, labelledAt }: PointRecord): Promise<SumsRecord | undefined> {
    return this.#sealed(() => ({ kind: "arriving", state, labelledAt }));
  }

  live(generation: number): Promise<SumsRecord | undefined> {
    return this.#sealed(() => ({ kind: "live", generation }));
  }

  /** Stores changed sums of disks that are still in the state in which they were opened. */
  async store(): Promise<void> {
    const sums = await this.#sealed(({ state }) => state);
    if (sums !== undefined) await this.#deps.metadata.journal.commit({ sums });
  }

  /** From now on, nothing is written or sealed. Idempotent. */
  async close(): Promise<void> {
    this.#isClosed = true;
    await Promise.all([...this.#disks.values()].map(({ sums }) => sums.close()));
  }

  async #sealed(stateOf: (disk: OpenSums) => SealedState | undefined): Promise<SumsRecord | undefined> {
    const sealing = [...this.#disks.values()].map(async (disk) => {
      const { name, exportToken, sums } = disk;
      const state = stateOf(disk);
      return state === undefined || this.#isClosed
        ? []
        : [{ name, exportToken, state, seal: await sums.seal() }];
    });
    const disks = (await Promise.all(sealing)).flat();
    return this.#isClosed ? undefined : { domain: this.#domain, disks };
  }
}

export function restingState(identity: VbdRecord["identity"]): SealedState | undefined {
  return identity && { kind: "rest", seed: String(identity.seed) };
}
