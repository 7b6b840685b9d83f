/**
 * Sends the memory stream of a returning domain from one host to another in this process. The parts in between are the real
 * ones: they leave out what the destination has kept, and put it in again.
 */

import { IncomingStream } from "../../../../node/data/migration/destination/incoming-stream.ts";
import { KeptPages } from "../../../../node/data/migration/destination/kept-pages.ts";
import type { PackFrame } from "../../../../node/data/migration/session.ts";
import { KnownPages, MemoryPages } from "../../../../node/data/migration/source/memory-pages.ts";
import { MemoryRelay } from "../../../../node/data/migration/source/memory-relay.ts";
import { codec } from "../../../../node/data/transfer/codec.ts";
import { lengthOf } from "../../../../node/data/transfer/outbox.ts";
import type { PackOptions } from "../../../../node/data/transfer/packing/packer.ts";
import { RateLimiter } from "../../../../node/data/transfer/rate-limiter.ts";
import type { IncomingMemory, OutgoingMemory } from "../../../../node/hypervisors/hypervisor.ts";
import type { ExtentFinder } from "../../../../node/hypervisors/memory-extents.ts";
import { WasmExtents } from "../../../../node/test-guest/stream-extents.ts";
import type { Channel } from "../../../../node/transport/network.ts";
import { DIGEST_SIZE_BYTES } from "../../../../protocol/limits.ts";
import type { DestinationMessage } from "../../../../protocol/messages.ts";
import type { Frame } from "../../../../protocol/wire.ts";
import { MemoryHub } from "../../transport/memory-network.ts";

export const limiter = new RateLimiter({ nowMs: () => 0, wallMs: () => 0 }, []);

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

/** Returns the pages that a host has kept in `file`, and tells the digests of at least `pagesMin` to `known`. */
async function keptIn(file: string, known: KnownPages, pagesMin: number): Promise<KeptPages> {
  const kept = new KeptPages(async () => file);
  const enough = Promise.withResolvers<void>();
  let left = pagesMin;
  const send = (message: DestinationMessage): void => {
    if (message.type !== "known-pages") return;
    known.add(message.digests);
    left -= message.digests.length / DIGEST_SIZE_BYTES;
    if (left <= 0) enough.resolve();
  };
  kept.tell({ send: (message) => send(message as DestinationMessage), drained: async () => undefined });
  await kept.told;
  if (left > 0) await enough.promise;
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
  damage?: () => void;
  finder?: ExtentFinder;
  /** The source waits until it knows so many pages of the destination. Otherwise it may begin when it knows a part. */
  knownPagesMin?: number;
  /** Returns what is sent instead of a frame. */
  pack?: PackFrame;
  takesLongChunks?: boolean;
  wantsChanges?: (resentBytes: number) => boolean;
};

/** Sends pages again as differences from what was sent before. */
export async function packLong(frame: Frame, { stream }: PackOptions): Promise<Frame> {
  const { packed } = await stream!.pack(Buffer.concat(frame), { level: 3, isLong: true });
  return codec.encode(packed)[0]!;
}

/** Sends the stream from one host to another that has kept `file`. Returns what arrived, and how much was sent. */
export async function send(
  pieces: readonly Buffer[],
  file: string,
  {
    loseLinkAfter,
    damage,
    finder = new WasmExtents(),
    knownPagesMin = 0,
    pack = async (frame) => frame,
    wantsChanges = () => false,
    takesLongChunks = false,
  }: Way = {},
): Promise<{ arrived: Buffer; sentBytes: number; pagesLeftOut: number }> {
  const hub = new MemoryHub();
  for (const name of ["a", "b"]) await hub.join(name).start();
  const known = new KnownPages();
  const kept = await keptIn(file, known, knownPagesMin);
  damage?.();
  const { memory, taken, whole } = hypervisor(pieces.reduce((sum, piece) => sum + piece.length, 0));
  const pages = new MemoryPages(finder, { known, file: undefined, wantsChanges });
  const relay = new MemoryRelay(outgoing(pieces), {
    onLost: () => undefined,
    limiter,
    pages,
    takesLongChunks: () => takesLongChunks,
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
        lacking: (offset) => relay.sendAgain(offset),
      },
    },
  );
  let [sentBytes, pagesLeftOut] = [0, 0];
  const begin = async (): Promise<Channel> => {
    const { here, there } = await link(hub);
    void relay.sendOn(here, stream.taken, async (whole, packing) => {
      const frame = await pack(whole, packing);
      sentBytes += lengthOf(frame);
      if (loseLinkAfter !== undefined && sentBytes > loseLinkAfter) {
        loseLinkAfter = undefined;
        here.abort(new Error("cut"));
      }
      return frame;
    });
    void stream.read(there.frames()).catch(() => begin());
    return here;
  };
  await begin();
  await relay.produce();
  await whole;
  relay.stop();
  await kept.close();
  return { arrived: Buffer.concat(taken), sentBytes, pagesLeftOut };
}
