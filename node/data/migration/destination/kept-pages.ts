/**
 * Uses the memory that this host has kept since the VM last ran here: tells the source the tags of its pages, and fills in
 * the pages that the source then leaves out of the memory stream (PROTOCOL.md §2.9).
 */

import { setTimeout as pause } from "node:timers/promises";
import { LONG_CHUNK_SIZE_MAX } from "../../../../protocol/limits.ts";
import type { SourceMessage } from "../../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES as PAGE_BYTES } from "../../../../protocol/units.ts";
import { crc32 } from "../../../../storage/sums/block-sum.ts";
import type { KeptFile } from "../../domains/copies/kept-memory.ts";
import { crashIfOurs } from "../machine-driver.ts";
import { taggerFor } from "../page-tag.ts";
import { KeptReader } from "./kept-reader.ts";
import { KeptWindow, type PageTags } from "./kept-window.ts";

export type KeptMemoryMessage = Extract<SourceMessage, { type: "memory-kept" }>;

/** The memory stream waits at most this long for the first tags. A page whose tag is late is sent whole. */
const HEAD_START_MS = 1_000;

type Reading = { window?: KeptWindow | undefined; wake?(): void };

export class KeptPages {
  readonly #file: () => Promise<KeptFile | undefined>;
  readonly #send: (message: PageTags) => void;
  /** Belongs to the source's last request; undefined after `close`. */
  #reading: Reading | undefined;
  #told: Promise<void> = Promise.resolve();
  #scratch: Buffer | undefined;

  /** `file`: returns the file with the memory; undefined if there is none, or the source may not use it. */
  constructor(file: () => Promise<KeptFile | undefined>, send: (message: PageTags) => void) {
    this.#file = file;
    this.#send = send;
  }

  /** Resolves when the source has enough tags to begin with the memory. */
  get told(): Promise<void> {
    return this.#told;
  }

  /** Sends the tags of the file's pages to the source, as the stream advances. A later call ends an earlier one. */
  tell(key: Uint8Array): void {
    this.close();
    const reading: Reading = {};
    this.#reading = reading;
    const filled = Promise.withResolvers<void>();
    this.#told = Promise.race([filled.promise, pause(HEAD_START_MS, undefined, { ref: false })]);
    this.#read(reading, { key: Buffer.from(key), isFilled: filled.resolve })
      // Ignore other errors: if the file cannot be read, the source sends all pages.
      .catch(crashIfOurs)
      .finally(filled.resolve);
  }

  /** The source leaves out no more pages before this one. */
  reached(page: number): void {
    this.#reading?.window?.reached(page);
    this.#reading?.wake?.();
  }

  /**
   * Returns the message's data with the left-out pages filled in; undefined if a page is not found, or is another one.
   * The next call overwrites the result.
   */
  completed({ pages, sum, data }: KeptMemoryMessage): Uint8Array | undefined {
    this.#scratch ??= Buffer.allocUnsafeSlow(LONG_CHUNK_SIZE_MAX);
    const whole = this.#scratch.subarray(0, data.length + pages.length * PAGE_BYTES);
    let [end, used] = [0, 0];
    for (const { place, number } of pages) {
      const page = this.#reading?.window?.page(number);
      if (page === undefined) return undefined;
      whole.set(data.subarray(used, used + place - end), end);
      whole.set(page, place);
      used += place - end;
      end = place + PAGE_BYTES;
    }
    whole.set(data.subarray(used), end);
    return crc32(whole) === sum ? whole : undefined;
  }

  /** Frees the pages. The file is closed when its last read has ended. */
  close(): void {
    const reading = this.#reading;
    this.#reading = undefined;
    reading?.wake?.();
  }

  async #read(reading: Reading, { key, isFilled }: { key: Uint8Array; isFilled(): void }): Promise<void> {
    const kept = await this.#file();
    if (kept === undefined) return;
    const file = await KeptReader.open(kept);
    try {
      const window = new KeptWindow(file, taggerFor(key));
      reading.window = window;
      while (this.#reading === reading) {
        if (window.wantsMore) {
          const tags = await window.readMore();
          if (tags !== undefined && this.#reading === reading) this.#send(tags);
          continue;
        }
        isFilled();
        await new Promise<void>((resolve) => {
          reading.wake = resolve;
        });
      }
    } finally {
      reading.window?.free();
      reading.window = undefined;
      await file.close();
    }
  }
}
