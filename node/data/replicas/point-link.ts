/**
 * Exchanges the messages about a recovery point with another host (POINTS.md §22). Each point has a connection of its
 * own.
 */

import type { PointKeeperMessage, PointSenderMessage } from "../../../protocol/points/messages.ts";
import { createPointCodec } from "../../../protocol/points/wire.ts";
import type { Decoder } from "../../../protocol/wire.ts";
import { recycle } from "../../../storage/blocks/bulk-buffers.ts";
import { crc32 } from "../../../storage/sums/block-sum.ts";
import type { Channel } from "../../transport/network.ts";
import { unpack } from "../transfer/packing/zstd.ts";

export const pointCodec = createPointCodec({ crc32 });

/** Sends a message. */
export async function say(channel: Channel, message: PointSenderMessage | PointKeeperMessage): Promise<void> {
  for (const frame of pointCodec.encode(message)) await channel.send(frame);
}

/** Returns the messages that the VM's host sends, unpacked. */
export async function* senderMessages(
  channel: Channel,
  decoder: Decoder<PointSenderMessage>,
): AsyncGenerator<Exclude<PointSenderMessage, { type: "packed" }>> {
  for await (const frame of channel.frames()) {
    const message = decoder.decode(frame);
    const plain = message?.type === "packed" ? decoder.decode(await unpack(message)) : message;
    if (plain !== message) recycle(frame);
    if (plain?.type === "packed")
      throw new Error("the other host sent an invalid message: it is compressed twice");
    if (plain !== undefined) yield plain;
  }
}
