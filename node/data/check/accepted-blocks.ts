/**
 * Gives this host's copy the live bytes of the blocks that the operator has accepted, if nothing proved the copy's own
 * (CHECKS.md §24.3). Those count as damage now, and must not pass for sound until the next point, or in the older ones.
 */

import { SerialQueue, untilAborted } from "../../../storage/queues.ts";
import type { DataDeps } from "../deps.ts";
import type { Reach } from "./check-runs.ts";
import { blocksIn, type KeptFile, readKept } from "./kept-blocks.ts";
import { ReplicaCheck, type ReplicaCheckDeps } from "./replica-check.ts";
import { unrecordedPass } from "./stored-copy.ts";

type Deps = ReplicaCheckDeps & DataDeps<"log"> & { reach(domain: string): Reach };

/** How long `--accept` waits. A mend has to wait for an arriving point, which may take hours. */
const WAIT_MS = 5_000;

export class AcceptedBlocks {
  readonly #deps: Deps;
  readonly #stopping: AbortSignal;
  readonly #queue = new SerialQueue();

  constructor(deps: Deps, stopping: AbortSignal) {
    this.#deps = deps;
    this.#stopping = stopping;
  }

  /** Begins the mend of an `unverified` file's blocks. Call this before the file's conflict ends. */
  async begin(domain: string, file: KeptFile): Promise<void> {
    const { metadata, paths, self, log } = this.#deps;
    const record = await metadata.domains.get(domain);
    if (record === undefined || record.owner === self) return;
    // Ignore the error: the file cannot be read, and the next point brings the blocks all the same.
    const bytes = await readKept(paths, domain, file.name).catch(() => undefined);
    const blocks = bytes && blocksIn(file, bytes);
    if (blocks === undefined) return;
    void this.#queue.run(async () => {
      const pass = unrecordedPass(this.#deps.reach(domain), this.#stopping);
      await new ReplicaCheck(this.#deps, record, pass, { compares: false })
        .takeAccepted(file.disk, blocks)
        .catch((error: unknown) => log.info("accepted blocks wait for the next point", { domain, error }));
      await pass.links.close();
    });
  }

  /** Waits a moment for the mends that have begun. */
  async settle(): Promise<void> {
    // Ignore the timeout: they go on.
    await untilAborted(this.idle(), AbortSignal.timeout(WAIT_MS)).catch(() => undefined);
  }

  idle(): Promise<void> {
    return this.#queue.idle();
  }
}
