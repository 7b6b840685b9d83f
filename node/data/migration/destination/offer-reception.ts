/**
 * Answers the source's offers. In an offer, the source names blocks by their digests instead of sending them. This
 * host looks for the blocks on its own disks, and asks the source only for those that it did not find. The state
 * machine then gets one message with all blocks of the offer, as if the source had sent them all.
 */

import { ProtocolError, toError } from "../../../../protocol/errors.ts";
import { DIGEST_SIZE_BYTES } from "../../../../protocol/limits.ts";
import type { DestinationMessage, SourceMessage } from "../../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES, type BlockRun, byteRangeOf } from "../../../../protocol/units.ts";
import { SerialQueue } from "../../../../storage/queues.ts";
import { blocksIn, runsOf } from "../../transfer/block-runs.ts";
import { KnownBlocks } from "./known-blocks.ts";

type BlocksMessage = Extract<SourceMessage, { type: "blocks" }>;
type OfferMessage = Extract<SourceMessage, { type: "offer" }>;
type LackingMessage = Extract<DestinationMessage, { type: "lacking" }>;

/**
 * At most this many offers may be open at once. An honest source has fewer, because it waits for answers before it
 * sends more.
 */
const OPEN_MAX = 1024;
/**
 * Blocks that this host found on its own disks by their digests wait in memory until the source has sent the rest of
 * the same batch. When they take more memory than this, the search stops.
 */
const FOUND_BYTES_MAX = 32 << 20;

/** The disks on which this host looks for offered blocks. */
export type KnownDisks = {
  /**
   * This host's copies of the arriving disks. If the source offers a block that is equal to one that has arrived
   * before, the block is found here.
   */
  own: readonly string[];
  /** Disks whose contents the source may find out: see `known-disks.ts`. */
  others: readonly string[];
};

type Open = { offer: OfferMessage; found: readonly (Uint8Array | undefined)[] };

export class OfferReception {
  readonly #disks: () => Promise<KnownDisks>;
  readonly #vbdSizesBytes: readonly number[];
  readonly #open = new Map<number, Open>();
  #foundBytes = 0;
  #known: Promise<{ blocks: KnownBlocks; own: readonly OwnDisk[] }> | undefined;
  readonly #queue = new SerialQueue();
  /** The number of offers whose blocks are being looked for now. */
  #coming = 0;
  /** The number of the present session (connection with the source). An offer from an earlier session is dropped. */
  #session = 0;

  constructor(disks: () => Promise<KnownDisks>, vbdSizesBytes: readonly number[]) {
    this.#disks = disks;
    this.#vbdSizesBytes = vbdSizesBytes;
  }

  /**
   * Looks for the offered blocks, one offer at a time. If some were not found, returns the message that asks the
   * source for them. If all were found, returns a message with all of these blocks, as if the source had sent it.
   * Undefined if the session has ended meanwhile.
   */
  offered(offer: OfferMessage): Promise<LackingMessage | BlocksMessage | undefined> {
    if (this.#open.size + this.#coming >= OPEN_MAX || this.#open.has(offer.ticket))
      throw wrong("too many block offers are open, or one was sent twice");
    const session = this.#session;
    this.#coming += 1;
    return this.#queue.run(async () => {
      const isOver = (): boolean => session !== this.#session;
      // Skip the search if the session is over: after `close`, it would open the disks again.
      const found = isOver() ? [] : await this.#find(offer).catch(toError);
      this.#coming -= 1;
      if (isOver()) return undefined;
      if (found instanceof Error) throw found;
      const places = [...found.keys()].filter((place) => found[place] === undefined);
      if (places.length === 0) return this.#whole({ offer, found }, new Map());
      this.#open.set(offer.ticket, { offer, found });
      this.#foundBytes += bytesOf(found);
      return { type: "lacking", ticket: offer.ticket, places: runsOf(places) } as const;
    });
  }

  /**
   * Call this with each message that contains blocks. If the message has the missing blocks of an offer, returns a
   * new message with all blocks of that offer. Returns any other message as it is.
   */
  completed(message: BlocksMessage): BlocksMessage {
    const open = this.#open.get(message.ticket);
    if (open === undefined) return message;
    this.#open.delete(message.ticket);
    this.#foundBytes -= bytesOf(open.found);
    const arrived = new Map<number, Uint8Array | undefined>();
    let from = 0;
    for (const block of blocksIn(message.runs)) {
      const { length } = byteRangeOf({ start: block, count: 1 }, this.#vbdSizesBytes[message.vbd]!);
      arrived.set(block, message.data.subarray(from, from + length));
      from += length;
    }
    for (const block of blocksIn(message.zeroes)) arrived.set(block, undefined);
    void this.#note(open, arrived);
    return this.#whole(open, arrived);
  }

  /** Call this when the session ends: the source offers the blocks again in the next one. */
  forget(): void {
    this.#session += 1;
    this.#open.clear();
    this.#foundBytes = 0;
  }

  /** Frees the table and closes the disks. */
  async close(): Promise<void> {
    this.forget();
    const known = this.#known;
    this.#known = undefined;
    await (await known)?.blocks.close();
  }

  async #find(offer: OfferMessage): Promise<(Uint8Array | undefined)[]> {
    const count = offer.digests.length / DIGEST_SIZE_BYTES;
    if (this.#foundBytes > FOUND_BYTES_MAX) return new Array(count).fill(undefined);
    this.#known ??= this.#begin();
    const { blocks } = await this.#known;
    const found = await blocks.find(offer.digests);
    // The table has only whole blocks. So an incomplete last block of a disk counts as not found.
    const lastBlock = Math.floor(this.#vbdSizesBytes[offer.vbd]! / BLOCK_SIZE_BYTES);
    return blocksIn(offer.runs).map((block, place) => (block < lastBlock ? found[place] : undefined));
  }

  /**
   * Opens the disks on which blocks are looked for. The disks in `others` are read completely, in the background
   * while blocks arrive.
   */
  async #begin(): Promise<{ blocks: KnownBlocks; own: readonly OwnDisk[] }> {
    const blocks = new KnownBlocks();
    // If it cannot be found out which disks may be used, use none. The source then sends every block. That is slower,
    // but no reason to end the migration.
    const { own, others } = await this.#disks().catch(() => ({ own: [], others: [] }));
    const opened = await Promise.all(own.map((path) => blocks.open(path)));
    void learnAll(blocks, others);
    return { blocks, own: opened };
  }

  /** Records where the blocks that the source has just sent are stored, because it may offer equal blocks later. */
  async #note({ offer }: Open, arrived: ReadonlyMap<number, Uint8Array | undefined>): Promise<void> {
    const known = await this.#known;
    const disk = known?.own[offer.vbd];
    if (known === undefined || disk === undefined) return;
    for (const [place, block] of blocksIn(offer.runs).entries()) {
      const digest = offer.digests.subarray(place * DIGEST_SIZE_BYTES, (place + 1) * DIGEST_SIZE_BYTES);
      if (arrived.get(block) !== undefined) known.blocks.add(digest, disk, block);
    }
  }

  /**
   * Returns one message with all blocks of the offer: those that were found here, and those that have arrived. Throws
   * ProtocolError if the source has sent other blocks than those that were not found.
   */
  #whole({ offer, found }: Open, arrived: ReadonlyMap<number, Uint8Array | undefined>): BlocksMessage {
    const { ticket, purpose, vbd } = offer;
    const lacking = found.filter((block) => block === undefined).length;
    const data: Uint8Array[] = [];
    const filled: number[] = [];
    const zeroes = blocksIn(offer.zeroes);
    for (const [place, block] of blocksIn(offer.runs).entries()) {
      const content = found[place] ?? arrived.get(block);
      if (found[place] === undefined && !arrived.has(block))
        throw wrong("the source sent other blocks than the destination has requested");
      if (content === undefined) zeroes.push(block);
      else filled.push(block);
      if (content !== undefined) data.push(content);
    }
    if (arrived.size !== lacking)
      throw wrong("the source sent more blocks than the destination has requested");
    const sorted = (blocks: readonly number[]): BlockRun[] => runsOf(blocks.toSorted((a, b) => a - b));
    const head = { type: "blocks", ticket, purpose, vbd } as const;
    return { ...head, runs: runsOf(filled), zeroes: sorted(zeroes), data: Buffer.concat(data) };
  }
}

type OwnDisk = Awaited<ReturnType<KnownBlocks["open"]>>;

async function learnAll(blocks: KnownBlocks, paths: readonly string[]): Promise<void> {
  for (const path of paths) {
    const disk = await blocks.open(path);
    // Ignore the error: if a disk cannot be read, its blocks are not found here, and the source sends them.
    if (disk !== undefined) await blocks.learn(disk).catch(() => undefined);
  }
}

function bytesOf(found: readonly (Uint8Array | undefined)[]): number {
  return found.reduce((sum, block) => sum + (block?.length ?? 0), 0);
}

function wrong(reason: string): ProtocolError {
  return new ProtocolError({ code: "PROTOCOL_BAD_FIELD", field: "offer", reason });
}
