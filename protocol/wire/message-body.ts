/** Says how the fields of one message type are written and read. */

import type { FieldReader, FieldWriter } from "./fields.ts";

/** Any decoded message. `type` is its key in a `MessageBodies` table, which says how it is written and read. */
export type TypedMessage = { readonly type: string };

export type MessageBody<M extends TypedMessage> = {
  /**
   * The number of the message type on the wire. Numbers are never reused; that of a retired message stays in its
   * table as a comment.
   */
  readonly number: number;
  /**
   * How many complete sets of bitmaps, one bitmap per disk, the message may carry. A message with bitmaps may be split
   * over several frames; any other message must fit one frame.
   */
  readonly bitmapSets?: number;
  /** The message carries blocks or memory. Its checksum may then be a sparse one (`sparse-sum.ts`). */
  readonly isBulk?: true;
  /** Writes the fields of a message. If it returns bytes, they are sent after the fields, without a copy. */
  write(message: M, to: FieldWriter): Uint8Array | undefined;
  read(from: FieldReader): M;
};

/** The encoder and decoder of each message type. A missing type is a compile error. */
export type MessageBodies<M extends TypedMessage> = {
  readonly [Type in M["type"]]: MessageBody<Extract<M, { type: Type }>>;
};
