/**
 * Reads the old copies against their sums during pre-copy, and asks the source for the damaged blocks (CHECKS.md §24.6).
 * The migration never waits for it.
 */

import { setTimeout as pause } from "node:timers/promises";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import type { DestinationMessage, VbdIndex } from "../../../../protocol/messages.ts";
import { scan } from "../../../../storage/sums/scan.ts";
import type { Log } from "../../../system/log.ts";
import { pullsOf } from "./block-reception.ts";
import type { TrustedCopy } from "./destination-deps.ts";

/** The ratio of the scan's idle time to its work time. The pauses leave disk bandwidth for arriving blocks. */
const REST_FACTOR = 3;
/** Delay before the scan starts, so that it does not slow a very short pre-copy. */
const BEGIN_AFTER_MS = 250;

export class CopyScan {
  readonly #log: Log;
  readonly #send: (message: DestinationMessage) => void;
  readonly #stopping = new AbortController();
  readonly #told = new Map<VbdIndex, BlockBitmap>();
  #copies: readonly TrustedCopy[] = [];
  #isComplete = false;

  constructor(log: Log, send: (message: DestinationMessage) => void) {
    this.#log = log;
    this.#send = send;
  }

  /** True if every trusted block was read, and no damaged one is left. */
  get isSound(): boolean {
    return this.#copies.every(({ sums }) => this.#isComplete && sums.damaged.population === 0);
  }

  begin(copies: readonly TrustedCopy[]): void {
    this.#copies = copies;
    for (const copy of copies) this.#tell(copy);
    this.#scan().catch((error: unknown) => {
      if (!this.#stopping.signal.aborted) this.#log.warn("an old copy could not be checked", { error });
    });
  }

  /** Resends the unanswered requests, which may have been lost with the connection. */
  repeat(): void {
    this.#told.clear();
    for (const copy of this.#copies) this.#tell(copy);
  }

  /** Stops the scan. Call this before the memory transfer, which needs the CPU. */
  stop(): void {
    this.#stopping.abort();
  }

  async #scan(): Promise<void> {
    const { signal } = this.#stopping;
    await pause(BEGIN_AFTER_MS, undefined, { signal, ref: false });
    for (const copy of this.#copies.filter(({ sums }) => sums.unknown.population < sums.blockCount)) {
      let beganMs = performance.now();
      const onPiece = async (): Promise<void> => {
        this.#tell(copy);
        await pause(REST_FACTOR * (performance.now() - beganMs), undefined, { signal, ref: false });
        beganMs = performance.now();
      };
      await scan(copy.path, copy.sums, { onPiece, signal });
    }
    this.#isComplete = true;
  }

  #tell({ vbd, path, sums }: TrustedCopy): void {
    if (sums.damaged.population === 0) return;
    const blocks = sums.damaged.clone();
    blocks.subtract(this.#told.get(vbd) ?? new BlockBitmap(sums.blockCount));
    if (!this.#told.has(vbd))
      this.#log.warn("a copy has damaged blocks, which the source is asked for", { path });
    this.#told.set(vbd, sums.damaged.clone());
    for (const runs of pullsOf([...blocks.runs()])) this.#send({ type: "damaged", vbd, runs });
  }
}
