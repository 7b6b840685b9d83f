/**
 * Uses the memory that this host has kept since the VM last ran here: tells the source which pages it has, and fills in
 * the pages that the source then leaves out of the memory stream. Each page is checked by its digest when it is used.
 */

import { DIGESTS_PER_MESSAGE_MAX } from "../../../../protocol/limits.ts";
import type { DestinationMessage, SourceMessage } from "../../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES as PAGE_BYTES } from "../../../../protocol/units.ts";
import { crashIfOurs } from "../machine-driver.ts";
import type { Session } from "../session.ts";
import { KnownBlocks } from "./known-blocks.ts";

export type ShortMemory = Extract<SourceMessage, { type: "memory-short" }>;

/**
 * The source may start to send memory once it has the digests of this many pages (64 MiB). The other digests arrive
 * faster than a slow link carries the memory.
 */
const HEAD_START_PAGES = 1 << 14;

export class KeptPages {
  readonly #file: () => Promise<string | undefined>;
  #pages: KnownBlocks | undefined;
  #told: Promise<void> = Promise.resolve();
  #telling: Promise<void> = Promise.resolve();
  /** Counts the source's requests and the calls of `close`. A running `#tell` stops when this number changes. */
  #turn = 0;

  /** `file`: returns the path of the file with the memory; undefined if there is none, or the source may not use it. */
  constructor(file: () => Promise<string | undefined>) {
    this.#file = file;
  }

  /** Resolves when the source has been told enough digests to begin with the memory. */
  get told(): Promise<void> {
    return this.#told;
  }

  /** Reads the file, and sends the digests of its pages to the source. A later call ends an earlier one. */
  tell(session: Pick<Session<SourceMessage>, "send" | "drained">): void {
    const told = Promise.withResolvers<void>();
    this.#told = told.promise;
    const closed = this.close();
    const turn = this.#turn;
    this.#telling = this.#telling
      .then(() => closed)
      .then(() => this.#tell(session, { turn, hasHeadStart: () => told.resolve() }))
      // Ignore other errors: if the file cannot be read, the source sends all pages.
      .catch(crashIfOurs)
      .finally(() => told.resolve());
  }

  /** Returns the message's data with the left-out pages filled in; undefined if a page is not found. */
  async completed({ places, digests, data }: ShortMemory): Promise<Uint8Array | undefined> {
    const found = (await this.#pages?.find(digests)) ?? [];
    const parts: Uint8Array[] = [];
    let [end, used] = [0, 0];
    for (const [index, place] of places.entries()) {
      const page = found[index];
      if (page === undefined) return undefined;
      parts.push(data.subarray(used, used + place - end), page);
      used += place - end;
      end = place + PAGE_BYTES;
    }
    return Buffer.concat([...parts, data.subarray(used)]);
  }

  async close(): Promise<void> {
    this.#turn += 1;
    const pages = this.#pages;
    this.#pages = undefined;
    await pages?.close();
  }

  async #tell(
    session: Pick<Session<SourceMessage>, "send" | "drained">,
    { turn, hasHeadStart }: { turn: number; hasHeadStart: () => void },
  ): Promise<void> {
    const path = turn === this.#turn ? await this.#file() : undefined;
    if (path === undefined || turn !== this.#turn) return;
    const pages = new KnownBlocks();
    this.#pages = pages;
    const disk = await pages.open(path);
    if (disk === undefined) return;
    let waiting: Uint8Array[] = [];
    let count = 0;
    const send = (): Promise<void> => {
      if (waiting.length > 0) {
        session.send({ type: "known-pages", digests: Buffer.concat(waiting) } satisfies DestinationMessage);
      }
      waiting = [];
      return session.drained();
    };
    await pages.learn(disk, async (digests) => {
      if (waiting.length + digests.length > DIGESTS_PER_MESSAGE_MAX) await send();
      waiting.push(...digests);
      count += digests.length;
      if (count >= HEAD_START_PAGES) hasHeadStart();
    });
    await send();
  }
}
