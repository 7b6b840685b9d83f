/**
 * Sends the memory stream of a returning domain from one host to another in this process. The parts in between are the real
 * ones: they leave out what the destination has kept, and put it in again.
 */

import { randomBytes } from "node:crypto";
import { writeFileSync } from "node:fs";
import { encrypt } from "../../../../node/data/domains/copies/memory-cipher.ts";
import { IncomingStream } from "../../../../node/data/migration/destination/incoming-stream.ts";
import { KeptPages } from "../../../../node/data/migration/destination/kept-pages.ts";
import type { PackFrame } from "../../../../node/data/migration/session.ts";
import { KeptTags } from "../../../../node/data/migration/source/memory/kept-tags.ts";
import { MemoryPages } from "../../../../node/data/migration/source/memory/memory-pages.ts";
import { MemoryRelay } from "../../../../node/data/migration/source/memory/memory-relay.ts";
import { codec } from "../../../../node/data/transfer/codec.ts";
import { lengthOf } from "../../../../node/data/transfer/outbox.ts";
import type { PackOptions } from "../../../../node/data/transfer/packing/packer.ts";
import { RateLimiter } from "../../../../node/data/transfer/rate-limiter.ts";
import type { IncomingMemory, OutgoingMemory } from "../../../../node/hypervisors/hypervisor.ts";
import type { ExtentFinder } from "../../../../node/hypervisors/memory-extents.ts";
import { WasmExtents } from "../../../../node/test-guest/stream-extents.ts";
import type { Channel } from "../../../../node/transport/network.ts";
import type { Frame } from "../../../../protocol/wire.ts";
import { MemoryHub } from "../../transport/memory-network.ts";

export const limiter = new RateLimiter({ nowMs: () => 0, wallMs: () => 0 }, []);

/** The key to the files that `keptIn` and `send` read. */
export const KEY = randomBytes(32);

/** Returns the bytes that a file of kept memory has at this address. */
export function encrypted(memory: Uint8Array, address = 0): Buffer {
  const copy = Buffer.from(memory);
  encrypt(KEY, address, copy);
  return copy;
}

export function keepIn(file: string, memory: Uint8Array): void {
  writeFileSync(file, encrypted(memory));
}

export function outgoing(pieces: readonly Uint8Array[]): OutgoingMemory {
  async function* stream(): AsyncGenerator<Uint8Array> {
    yield* pieces;
  }
  const none = async (): Promise<undefined> => undefined;
  return {
    stream: stream(),
    onPass: () => undefined,
    ended: async () => 0,
    freeze: none,
    thaw: none,
    cancel: none,
  };
}

function hypervisor(lengthWanted: number): { memory: IncomingMemory; taken: Buffer[]; whole: Promise<void> } {
  const taken: Buffer[] = [];
  const whole = Promise.withResolvers<void>();
  let length = 0;
  const write = async (data: Uint8Array): Promise<void> => {
    taken.push(Buffer.from(data));
    length += data.length;
    if (length >= lengthWanted) whole.resolve();
  };
  const none = async (): Promise<undefined> => undefined;
  return { memory: { write, loaded: none, discard: none }, taken, whole: whole.promise };
}

/** Returns the pages that a host has kept in `file`, once it has told the first tags. */
export async function keptIn(
  file: string,
  tags: KeptTags,
  arrives = (_pages: number): boolean => true,
): Promise<KeptPages> {
  const kept = new KeptPages(
    async () => ({ path: file, key: KEY }),
    (message) => arrives(message.pages.length) && tags.add(message),
  );
  kept.tell(tags.ask().key);
  await kept.told;
  return kept;
}

let links = 0;
export async function link(hub: MemoryHub): Promise<{ here: Channel; there: Channel }> {
  const protocol = `/r/${++links}`;
  const there = Promise.withResolvers<Channel>();
  await hub.at("b")!.handle(protocol, (channel) => there.resolve(channel));
  const connection = await hub.at("a")!.dial(hub.at("b")!.addresses()[0]!);
  return { here: await connection.open(protocol), there: await there.promise };
}

type Way = {
  loseLinkAfter?: number;
  /** Runs when the source has the first tags. */
  damage?: (kept: KeptPages) => unknown;
  losesLaterTags?: boolean;
  /** How many pages the file has, if all are in the stream. The source then never outruns their tags. */
  keptPages?: number;
  finder?: ExtentFinder;
  /** Returns what is sent instead of a frame. */
  pack?: PackFrame;
  wantsChanges?: (resentBytes: number) => boolean;
};

/** Sends pages again as differences from what was sent before. */
export async function packLong(frame: Frame, { stream }: PackOptions): Promise<Frame> {
  const packed = await stream!.pack(Buffer.concat(frame), { level: 3, isLong: true });
  return codec.encode(packed)[0]!;
}

/** Sends the stream from one host to another that has kept `file`. Returns what arrived, and how much was sent. */
export async function send(
  pieces: readonly Buffer[],
  file: string,
  {
    loseLinkAfter,
    damage,
    losesLaterTags = false,
    keptPages = 0,
    finder = new WasmExtents(),
    pack = async (frame) => frame,
    wantsChanges = () => false,
  }: Way = {},
): Promise<{ arrived: Buffer; sentBytes: number; pagesLeftOut: number }> {
  const hub = new MemoryHub();
  for (const name of ["a", "b"]) await hub.join(name).start();
  const tags = new KeptTags();
  let [isLost, taggedPages, tagged] = [false, 0, Promise.withResolvers<void>()];
  const kept = await keptIn(file, tags, (pages) => {
    taggedPages += pages;
    tagged.resolve();
    tagged = Promise.withResolvers();
    return !isLost;
  });
  isLost = losesLaterTags;
  await damage?.(kept);
  const { memory, taken, whole } = hypervisor(pieces.reduce((sum, piece) => sum + piece.length, 0));
  const pages = new MemoryPages(finder, { tags, file: undefined, wantsChanges });
  const relay = new MemoryRelay(outgoing(pieces), {
    onLost: () => undefined,
    limiter,
    pages,
    onSent: (_bytes, leftOut) => {
      pagesLeftOut += leftOut;
    },
  });
  const stream = new IncomingStream(
    { attempt: 1, memory },
    {
      onTaken: (offset) => relay.forget(offset),
      kept: {
        completed: (message) => kept.completed(message),
        reached: (page) => kept.reached(page),
        lacking: (offset) => relay.sendAgain(offset),
      },
    },
  );
  let [sentBytes, pagesLeftOut] = [0, 0];
  const begin = async (): Promise<Channel> => {
    const { here, there } = await link(hub);
    void relay.sendOn(here, stream.taken, {
      pack: async (whole, packing) => {
        const frame = await pack(whole, packing);
        sentBytes += lengthOf(frame);
        while (taggedPages < Math.min(keptPages, pagesLeftOut + 256)) await tagged.promise;
        if (loseLinkAfter !== undefined && sentBytes > loseLinkAfter) {
          loseLinkAfter = undefined;
          here.abort(new Error("cut"));
        }
        return frame;
      },
    });
    void stream.read(there.frames()).catch(() => begin());
    return here;
  };
  await begin();
  await relay.produce();
  await whole;
  relay.stop();
  kept.close();
  return { arrived: Buffer.concat(taken), sentBytes, pagesLeftOut };
}
