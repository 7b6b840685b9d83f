/** Counts the bytes that this host relays. The count of each calendar month (UTC) is kept across restarts. */

import { z } from "zod";
import { JsonFile } from "../../system/json-file.ts";
import type { Log } from "../../system/log.ts";
import type { Quota } from "./requests.ts";

/** A crash loses at most this many counted bytes, or the last `SAVE_SOON_MS`. Gossip alone rarely causes a save. */
const UNSAVED_BYTES_MAX = 1 << 20;
const SAVE_SOON_MS = 2_000;
/** Several months are kept, so that a clock which is wrong for a while does not reset the count. */
const MONTHS_MAX = 12;

/** In a cluster with networks, this share of the monthly limit is kept for their frames. */
const FRAMES_SHARE = 0.1;

const Stored = z.object({ bytesByMonth: z.record(z.string(), z.number().min(0)) });

export type Traffic = "control" | "data";

export type RelayUsageDeps = { file: string; log: Log; wallMs(): number };

export class RelayUsage {
  /** The bytes since the daemon's start. */
  readonly totals: Record<Traffic, number> = { control: 0, data: 0 };
  readonly #deps: RelayUsageDeps;
  readonly #bytesMax: number;
  readonly #file: JsonFile<z.infer<typeof Stored>>;
  /** The month that was counted last is the last entry. */
  #months = new Map<string, number>();
  #hasNetworks = (): boolean => false;
  #unsavedBytes = 0;
  #timer: NodeJS.Timeout | undefined;

  constructor(deps: RelayUsageDeps, bytesPerMonthMax: number | undefined) {
    this.#deps = deps;
    const { file, log } = deps;
    this.#file = new JsonFile(file, {
      schema: Stored,
      empty: { bytesByMonth: {} },
      onDamage: (error) =>
        log.warn("the count of relayed bytes cannot be read, and begins at 0", { file, error }),
    });
    this.#bytesMax = bytesPerMonthMax ?? Number.POSITIVE_INFINITY;
  }

  async load(): Promise<void> {
    this.#months = new Map(Object.entries(this.#file.read().bytesByMonth));
  }

  get monthBytes(): number {
    return this.#months.get(this.#month()) ?? 0;
  }

  /** How many more bytes of data this host may relay in this month. */
  get leftBytes(): number {
    return Math.max(0, this.#bytesMax - this.monthBytes);
  }

  /** The last bytes of the month, which disks and memory may not use: a VM needs its LAN more than its replica. */
  get keptBytes(): number {
    return Number.isFinite(this.#bytesMax) && this.#hasNetworks()
      ? Math.floor(this.#bytesMax * FRAMES_SHARE)
      : 0;
  }

  /** Undefined without a monthly limit. */
  get quota(): Quota | undefined {
    if (!Number.isFinite(this.#bytesMax)) return undefined;
    return {
      monthBytes: this.monthBytes,
      bytesMax: this.#bytesMax,
      diskBytesMax: this.#bytesMax - this.keptBytes,
    };
  }

  keepForFramesIf(hasNetworks: () => boolean): void {
    this.#hasNetworks = hasNetworks;
  }

  add(traffic: Traffic, bytes: number): void {
    if (bytes === 0) return;
    const [month, before] = [this.#month(), this.monthBytes];
    this.totals[traffic] += bytes;
    this.#months.delete(month);
    this.#months.set(month, before + bytes);
    this.#unsavedBytes += bytes;
    const isLimitReached = before < this.#bytesMax && this.leftBytes === 0;
    if (isLimitReached) {
      const fields = { month, bytesPerMonthMax: this.#bytesMax };
      this.#deps.log.warn("this host relays only control messages for the rest of the month", fields);
      void this.save();
    } else if (this.#unsavedBytes >= UNSAVED_BYTES_MAX) {
      this.#timer ??= setTimeout(() => void this.save(), SAVE_SOON_MS).unref();
    }
  }

  /** Writes the counts, if they have changed. Never rejects. */
  async save(): Promise<void> {
    const { file, log } = this.#deps;
    clearTimeout(this.#timer);
    this.#timer = undefined;
    const bytes = this.#unsavedBytes;
    if (bytes === 0) return this.#file.idle();
    this.#unsavedBytes = 0;
    const bytesByMonth = Object.fromEntries([...this.#months].slice(-MONTHS_MAX));
    try {
      await this.#file.change(() => ({ bytesByMonth }));
    } catch (error) {
      this.#unsavedBytes += bytes;
      log.warn("the count of relayed bytes could not be saved", { file, error });
    }
  }

  #month(): string {
    return new Date(this.#deps.wallMs()).toISOString().slice(0, "2000-01".length);
  }
}
