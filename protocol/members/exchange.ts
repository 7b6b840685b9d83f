/**
 * Synchronises a set of items between two hosts (anti-entropy). A channel is for one kind of item: statements about
 * members, the cluster's secrets, or placements (which host has which VM). Each item can be checked by itself, and its
 * id (16 bytes) is derived from its contents.
 *
 *    asker                                   answerer
 *      │ summary: hash of all ids               │
 *      │ ─────────────────────────────────────▶ │
 *      │ ◀───────────────────────── same, or ids│
 *      │ items that the other lacks             │
 *      │ want: ids that the asker lacks         │
 *      │ ─────────────────────────────────────▶ │
 *      │ ◀───────────────────────── items, end  │
 *
 * New items are also sent at once, without such an exchange. New statements travel by gossip, in an `items` frame.
 * New secrets are sent directly to each host, in an `items` frame on a channel that ends afterwards.
 *
 * While both sets are equal, an exchange costs one round trip. Ids are sent in full: a cluster of a thousand hosts has
 * a few thousand, 16 bytes each.
 */

import { ByteReader, ByteWriter, badField, unhex } from "../bytes.ts";
import { hexOf } from "./statement.ts";

export const ITEM_ID_SIZE = 16;
const SUMMARY_SIZE = 32;
const ITEM_SIZE_MAX = 64 << 10;
/** One frame has at most this many ids. No set of items has more. */
export const IDS_MAX = 32_768;
/** Items are sent in frames of about this many bytes. */
const ITEMS_FRAME_SIZE = 256 << 10;

export type ExchangeFrame =
  | { readonly type: "summary"; readonly summary: Uint8Array }
  | { readonly type: "same" }
  | { readonly type: "ids"; readonly ids: readonly string[] }
  | { readonly type: "want"; readonly ids: readonly string[] }
  | { readonly type: "items"; readonly items: readonly Uint8Array[] }
  | { readonly type: "end" };

const TYPE = { summary: 1, same: 2, ids: 3, want: 4, items: 5, end: 6 } as const satisfies Record<
  ExchangeFrame["type"],
  number
>;

export function encodeExchange(frame: ExchangeFrame): Uint8Array {
  const to = new ByteWriter();
  to.u8(TYPE[frame.type]);
  switch (frame.type) {
    case "summary":
      to.octets(frame.summary);
      break;
    case "ids":
    case "want":
      for (const id of frame.ids) to.octets(unhex(id));
      break;
    case "items":
      for (const item of frame.items) {
        to.varint(item.length);
        to.octets(item);
      }
      break;
    case "same":
    case "end":
      break;
  }
  return to.finish();
}

/** Decodes a frame; throws ProtocolError if it is not valid. Items are views of `bytes`, not copies. */
export function decodeExchange(bytes: Uint8Array): ExchangeFrame {
  const from = new ByteReader(bytes);
  const number = from.u8();
  const frame = decodeRest(from, number);
  from.end("exchange");
  return frame;
}

function decodeRest(from: ByteReader, number: number): ExchangeFrame {
  switch (number) {
    case TYPE.summary:
      return { type: "summary", summary: from.octets(SUMMARY_SIZE) };
    case TYPE.same:
      return { type: "same" };
    case TYPE.ids:
      return { type: "ids", ids: readIds(from) };
    case TYPE.want:
      return { type: "want", ids: readIds(from) };
    case TYPE.items: {
      const items: Uint8Array[] = [];
      while (from.remaining > 0) items.push(from.octets(from.varint("exchange.item", ITEM_SIZE_MAX)));
      return { type: "items", items };
    }
    case TYPE.end:
      return { type: "end" };
    default:
      throw badField("exchange.type", `unknown value ${number}`);
  }
}

/** Compares two sets of item ids, and returns the ids that each side lacks. */
export function compareIds(
  ours: readonly string[],
  theirs: readonly string[],
): { weLack: string[]; theyLack: string[] } {
  const ourSet = new Set(ours);
  const theirSet = new Set(theirs);
  return {
    weLack: [...theirSet].filter((id) => !ourSet.has(id)),
    theyLack: ours.filter((id) => !theirSet.has(id)),
  };
}

/** Returns the bytes over which the hash in `summary` is computed: all ids in ascending order. */
export function encodeSummaryFields(ids: readonly string[]): Uint8Array {
  const to = new ByteWriter(ids.length * ITEM_ID_SIZE);
  for (const id of [...ids].sort()) to.octets(unhex(id));
  return to.finish();
}

/** Splits `items` into frames of bounded size and keeps their order. */
export function* itemFrames(
  items: Iterable<Uint8Array>,
  { sizeMax = ITEMS_FRAME_SIZE }: { sizeMax?: number } = {},
): Generator<ExchangeFrame> {
  let batch: Uint8Array[] = [];
  let sizeBytes = 0;
  for (const item of items) {
    if (batch.length > 0 && sizeBytes + item.length > sizeMax) {
      yield { type: "items", items: batch };
      batch = [];
      sizeBytes = 0;
    }
    batch.push(item);
    sizeBytes += item.length;
  }
  if (batch.length > 0) yield { type: "items", items: batch };
}

function readIds(from: ByteReader): string[] {
  const count = from.remaining / ITEM_ID_SIZE;
  if (count > IDS_MAX) throw badField("exchange.ids", `the list has over ${IDS_MAX} ids`);
  const ids: string[] = [];
  while (from.remaining > 0) ids.push(hexOf(from.octets(ITEM_ID_SIZE)));
  return ids;
}
